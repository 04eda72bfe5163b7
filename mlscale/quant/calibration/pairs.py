"""Pairs of texts from a table: sources and targets, or the sentence pairs of a classifier.

Shape letters: N tokens.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from mlscale.core.data.labeled.columns import TEXT_COLUMNS, ColumnSelection, match_column
from mlscale.core.data.source import hash_texts
from mlscale.quant.calibration.columns import DETECTED_COLUMNS, LEGACY_TEXT_NAMES
from mlscale.quant.calibration.dataset_reader import DatasetReader, name_text_roles
from mlscale.quant.calibration.decoder_targets import attach_decoder_targets
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.calibration.images import describe_too_few_examples
from mlscale.quant.calibration.sequences import get_max_length, ids_to_inputs
from mlscale.quant.calibration.text import is_table_file

if TYPE_CHECKING:
    from mlscale.core.data.labeled.column_tables import ColumnTable
    from mlscale.quant.loading.checkpoint import Checkpoint

SOURCE_COLUMN_NAMES = (*LEGACY_TEXT_NAMES, "source", "input", "question", "prompt", "src")
TARGET_COLUMN_NAMES = (
    "target",
    "answer",
    "output",
    "summary",
    "highlights",
    "translation",
    "response",
    "tgt",
)
"""Recognized names of the target column, in order of preference."""


def load_text_pairs(
    text: str,
    checkpoint: Checkpoint,
    length: int,
    num_examples: int,
    selection: ColumnSelection,
    *,
    held_out: bool = False,
) -> CalibrationData | None:
    """Load source and target pairs, or return None if `text` is not a table with both columns.

    Args:
        text: Value of `--text`.
        checkpoint: Checkpoint of an encoder-decoder model.
        length: Maximum number of tokens in a source or a target.
        num_examples: Number of pairs to load.
        selection: The source column as the text, and the target column as the label.
        held_out: Read the validation or test split of a directory.

    Raises:
        UserError: The table cannot be read.
    """
    path, tokenizer = Path(text), checkpoint.tokenizer
    if tokenizer is None or not text or not path.exists():
        return None
    reader = DatasetReader(path, selection, held_out=held_out)
    pairs: list[tuple[str, str]] = []
    for shard in reader.shards:
        if not is_table_file(shard):
            return None
        with reader.open(shard) as opened:
            table = opened.table
            if not (columns := _find_source_and_target(opened, reader.columns)):
                return None
            rows = islice(
                reader.iter_rows(table, columns, list(columns)), num_examples - len(pairs)
            )
            pairs += [(str(cells["text"]), str(cells["answer"])) for _, cells in rows]
        if len(pairs) == num_examples:
            break
    if not pairs:
        return None
    texts, targets = (
        list(map(torch.tensor, reader.tokenize(side, tokenizer, length)))
        for side in zip(*pairs, strict=True)
    )
    digest = hash_texts(part for pair in pairs for part in pair)
    source, notes = reader.make_source(digest, "the texts, line by line"), [*reader.list_notes()]
    if not held_out:
        notes += describe_too_few_examples(len(pairs), num_examples, "pair")
    examples = CalibrationData(
        inputs=ids_to_inputs(texts), source=source, kind="text", notes=tuple(notes)
    )
    return attach_decoder_targets(examples, targets, checkpoint.model)


def _find_source_and_target(opened: ColumnTable, selection: ColumnSelection) -> dict[str, str]:
    """Return the "text" and "answer" columns of a table, or {} if it lacks either."""
    names, where = opened.table.names, opened.table.name
    selection, _ = selection.drop_missing(names, where)
    candidates = [name for name in names if not match_column([selection.text or ""], [name])]
    target = match_column([selection.label] if selection.label else TARGET_COLUMN_NAMES, candidates)
    others = [name for name in names if name != target]
    source = match_column(SOURCE_COLUMN_NAMES, others)
    if selection.text or (
        selection.version > 1 and (not source or match_column(TEXT_COLUMNS, others))
    ):
        texts = replace(selection, label=target).find_texts(names, where, opened.sample)
        source = next(iter(texts), None)
    return {"text": source, "answer": target} if source and target else {}


def load_sentence_pairs(
    text: str,
    checkpoint: Checkpoint,
    length: int,
    num_examples: int,
    selection: ColumnSelection = DETECTED_COLUMNS,
) -> CalibrationData | None:
    """Load one example per sentence pair, or return None if `text` is not a table of pairs.

    Raises:
        UserError: The table cannot be read.
    """
    path, tokenizer = Path(text), checkpoint.tokenizer
    if tokenizer is None or not text or not path.exists():
        return None
    reader = DatasetReader(path, selection)
    pairs: list[tuple[str, str]] = []
    for shard in reader.shards:
        if not is_table_file(shard):
            return None
        with reader.open(shard) as opened:
            table = opened.table
            if len(columns := name_text_roles(opened.find_texts())) < 2:
                return None
            rows = islice(
                reader.iter_rows(table, columns, list(columns)), num_examples - len(pairs)
            )
            pairs += [(str(cells["text"]), str(cells["pair"])) for _, cells in rows]
        if len(pairs) == num_examples:
            break
    if not pairs:
        return None
    inputs = reader.encode(pairs, tokenizer, min(length, get_max_length(checkpoint)))
    digest = hash_texts(part for pair in pairs for part in pair)
    notes = [*reader.list_notes(), *describe_too_few_examples(len(pairs), num_examples, "pair")]
    source = reader.make_source(digest, "the texts, line by line")
    return CalibrationData(inputs=inputs, source=source, kind="text", notes=tuple(notes))
