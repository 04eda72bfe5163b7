"""The text columns of a sequence classifier, which are the same for `--text` and `--task`.

`cross-encoder/ms-marco-MiniLM-L6-v2` has one output, so it may score pairs. In the table
`query,passage,label`, it must not get the queries alone, and the order of a pair is the user's.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.core.data.labeled.cells import are_nested, count_text_chars, resemble_texts
from mlscale.core.data.labeled.column_names import (
    LABEL_COLUMNS,
    PAIR_PART_COLUMNS,
    TEXT_COLUMNS,
    is_metadata,
    is_named,
)
from mlscale.core.data.labeled.column_tables import ColumnTable
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.errors import UserError
from mlscale.core.system.shell import quote_argument
from mlscale.quant.calibration.dataset_reader import DatasetReader
from mlscale.quant.calibration.text import is_table_file
from mlscale.quant.formatting import format_name_list, sanitize_for_display
from mlscale.quant.loading.checkpoint import Checkpoint

PAIR_LABEL_PATTERN = re.compile(r"entail|duplicate|paraphrase|equivalent|relevant", re.IGNORECASE)
"""The classes of models that were trained on MNLI, QQP, PAWS, MRPC or MS MARCO."""


def may_take_pairs(checkpoint: Checkpoint) -> bool:
    """Return whether a classifier is a reranker, has one score, or has the classes of pairs."""
    config = getattr(checkpoint.model, "config", None)  # an ONNX file has only a config.json
    labels = getattr(config, "id2label", None) or (checkpoint.config or {}).get("id2label") or {}
    outputs: list[Any] = getattr(checkpoint.model, "get_outputs", list)()
    return (
        any(output.shape[1:] == [1] for output in outputs[:1])
        or bool(checkpoint.sentence_model and checkpoint.sentence_model.is_reranker)
        or len(labels) == 1
        or any(PAIR_LABEL_PATTERN.search(str(label)) for label in labels.values())
    )


def check_pair(opened: ColumnTable, texts: Sequence[str], named: ColumnSelection) -> None:
    """Raise a `UserError` if only one of several text columns was detected."""
    names = opened.table.names
    selection, _ = named.drop_missing(names, opened.table.name)
    if len(texts) != 1 or selection.text:
        return
    cells = selection.group_by_column(names, opened.sample)
    others = [
        name
        for name, values in cells.items()
        if name not in texts
        and not is_named(name, (*LABEL_COLUMNS, selection.label or ""))
        and not is_metadata(name)
        and count_text_chars(values)
        and not are_nested(values)
        and (is_named(name, (*PAIR_PART_COLUMNS, *TEXT_COLUMNS)) or resemble_texts(values))
    ]
    if others:
        columns = sorted([*texts, *others], key=list(names).index)
        pair = ",".join(name for name in columns if name in (texts[0], others[0]))
        raise UserError(
            f"{opened.table.name} has several text columns ({format_name_list(columns)}), and the "
            "model may take pairs",
            f"name a pair in the model's order, e.g. --text-column "
            f"{quote_argument(sanitize_for_display(pair, 160))}, or name one column",
        )


def select_classifier_columns(
    text: str, checkpoint: Checkpoint, selection: ColumnSelection
) -> tuple[ColumnSelection, list[str]]:
    """Return a selection that reads from `--text` the columns that `--task` would, and warnings.

    Raises:
        UserError: The table cannot be read, or the user has to name a pair.
    """
    if not text or not Path(text).exists():
        return selection, []
    reader = DatasetReader(Path(text), selection)
    if not is_table_file(reader.shards[0]):
        return selection, []
    with reader.open(reader.shards[0]) as opened:
        texts = opened.find_texts(is_labeled=True)
        if len(texts) < 2 and opened.find_records():  # a conversation is rendered as a whole
            return selection, []
        if may_take_pairs(checkpoint):
            check_pair(opened, texts, selection)
        if texts == opened.find_texts():
            return selection, []
        return replace(selection, preferred=texts), opened.warn_about_texts(texts, is_labeled=True)
