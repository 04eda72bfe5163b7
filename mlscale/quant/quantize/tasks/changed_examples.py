"""The examples of a task whose prediction or transcript changes with quantization.

They are the user's data. Only this file of the run directory has them, and neither the export, the
result nor the report, which people share.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from mlscale.core.system.safe_text import format_csv_row

CHANGED_EXAMPLES_FILE = "changed_examples.csv"


class ChangedExample(NamedTuple):
    """An input on which the two models disagree.

    Attributes:
        inputs: The text, the two texts of a pair, or the name of a file.
        expected: The answer that the data gives, if any.
        original: The answer of the original model.
        quantized: The answer of the quantized model.
    """

    inputs: Sequence[str]
    expected: str
    original: str
    quantized: str


def format_changed_examples(examples: Sequence[ChangedExample]) -> str:
    """Return the examples as CSV, in which a spreadsheet evaluates no text as a formula."""
    has_pairs = any(len(example.inputs) > 1 for example in examples)
    input_columns = ("input", "pair") if has_pairs else ("input",)
    rows: list[Sequence[str]] = [(*input_columns, "expected", "original", "quantized")]
    for inputs, *answers in examples:
        rows.append((*(*inputs, "")[: len(input_columns)], *answers))
    return "".join(map(format_csv_row, rows))
