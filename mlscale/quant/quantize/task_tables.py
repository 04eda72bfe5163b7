"""Read the examples and labels of `--task` in the form that the model's head needs.

Shape letters: N tokens; C classes.
"""

from __future__ import annotations

import contextlib
import json
import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal

import torch

from mlscale.core.data.conversations import RECORD_COLUMNS
from mlscale.core.data.labeled.columns import TAG_LIST_COLUMNS, TOKEN_LIST_COLUMNS
from mlscale.core.data.source import hash_texts
from mlscale.core.data.tables import open_table
from mlscale.core.errors import UserError, find_closest_match
from mlscale.quant.calibration.conversations import describe_rendering, iter_rendered_records
from mlscale.quant.calibration.dataset_reader import DatasetReader
from mlscale.quant.calibration.decoder_targets import is_encoder_decoder
from mlscale.quant.calibration.examples import IGNORE_INDEX, CalibrationData
from mlscale.quant.calibration.pairs import TARGET_COLUMN_NAMES, load_text_pairs
from mlscale.quant.calibration.sampling import is_causal_lm
from mlscale.quant.calibration.sequences import (
    MASKED_LM_SUFFIXES,
    get_max_length,
    ids_to_inputs,
    mask_tokens,
)
from mlscale.quant.calibration.text import (
    KNOWN_COLUMN_NAMES,
    TEXT_COLUMN_NAMES,
    find_table_records,
    find_text_columns,
)
from mlscale.quant.loading.checkpoint import takes_text

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.quant.loading.checkpoint import Checkpoint

TaskKind = Literal["language modeling", "classification", "multi-label", "regression", "tagging"]
LABEL_COLUMNS = (
    "label", "labels", "class", "category", "target", "sentiment", "intent", "gold_label", "score",
)  # fmt: skip
MAX_SEQ2SEQ_EXAMPLES = 100_000
"""Maximum number of rows read from a table of source and target texts."""


@dataclass(frozen=True, slots=True)
class EvalTask:
    """The examples and labels of an evaluation task.

    Args:
        examples: Tokenized texts.
        labels: For each example, a class index, a score, C indicators or N tags, depending on
            `kind`. None for language modeling.
        kind: What the model predicts.
    """

    examples: CalibrationData
    labels: tuple[Any, ...] | None
    kind: TaskKind = "language modeling"


def read_eval_task(path: Path, checkpoint: Checkpoint, length: int) -> EvalTask:
    """Read and tokenize the table that `--task` names.

    Args:
        path: Table with texts, plus labels for classifiers or targets for sequence-to-sequence
            models. Of a directory, the held-out split is read.
        checkpoint: Provides the text model and its tokenizer.
        length: Maximum sequence length in tokens.

    Raises:
        UserError: The model has no task metric, a column is missing, or a label is unknown.
    """
    model: Any = checkpoint.model
    if not takes_text(model) or checkpoint.tokenizer is None:
        raise UserError(
            f"--task {path} needs a text model with a tokenizer, which {checkpoint.path} does not "
            "provide"
        )
    name, length = type(model).__name__, min(length, get_max_length(checkpoint))
    if name.endswith("ForSequenceClassification"):
        return _read_texts(path, checkpoint, length, _get_classifier_kind(model.config))
    if name.endswith("ForTokenClassification"):
        return _read_tagged_words(path, checkpoint, length)
    if is_encoder_decoder(model) and model.can_generate():
        pairs = load_text_pairs(str(path), checkpoint, length, MAX_SEQ2SEQ_EXAMPLES, held_out=True)
        if pairs is None:
            raise UserError(
                f"{path} has no source and target text columns, which {name} needs",
                f"use a table with columns such as {TEXT_COLUMN_NAMES[0]} and "
                f"{TARGET_COLUMN_NAMES[1]}",
            )
        return EvalTask(pairs, None)
    if name.endswith(MASKED_LM_SUFFIXES) and checkpoint.tokenizer.mask_token_id is not None:
        examples = mask_tokens(_read_texts(path, checkpoint, length).examples, checkpoint.tokenizer)
        if all(bool((targets_N == IGNORE_INDEX).all()) for targets_N in examples.targets):
            raise UserError(f"{path} has too little text to mask any token", "add more rows")
        note = "--task measures the perplexity of the masked tokens"
        return EvalTask(replace(examples, notes=(*examples.notes, note)), None)
    if is_causal_lm(model) or model.can_generate():
        return _read_texts(path, checkpoint, length)
    raise UserError(
        f"--task needs a language modeling or classification head, which {name} does not have",
        f"pass --text {path} to compare the outputs before and after quantization on these texts",
    )


def _get_classifier_kind(config: Any) -> TaskKind:
    if config.problem_type == "multi_label_classification":
        return "multi-label"
    if config.problem_type == "regression" and config.num_labels > 1:
        raise UserError("--task does not support regression with several outputs", "omit --task")
    return "regression" if config.num_labels == 1 else "classification"


def _read_texts(
    path: Path, checkpoint: Checkpoint, length: int, kind: TaskKind = "language modeling"
) -> EvalTask:
    """Read texts, sentence pairs or conversations, and their labels if `kind` needs them."""
    model: Any = checkpoint.model
    tokenizer, has_labels = checkpoint.tokenizer, kind != "language modeling"
    reader = DatasetReader(path, held_out=True)
    rows: list[tuple[str, ...]] = []
    labels, notes = [], []
    for shard in reader.shards:
        known = (*KNOWN_COLUMN_NAMES, *LABEL_COLUMNS, *RECORD_COLUMNS)
        records = {} if has_labels else find_table_records(shard)
        with open_table(shard, known=known) as table:
            if records:
                rows += zip(iter_rendered_records(table, records, reader, tokenizer))
                notes.append(describe_rendering(records, table.names, tokenizer))
                continue
            columns = find_text_columns(table)
            roles = list(columns)
            if not roles:
                raise table.error(
                    "no text column found", f"name the column {TEXT_COLUMN_NAMES[0]!r}"
                )
            columns |= table.find_columns({"label": LABEL_COLUMNS} if has_labels else {})
            if has_labels and "label" not in columns:
                raise table.error(
                    f"no label column found, which {type(model).__name__} needs",
                    "name the column 'label'",
                )
            for line, cells in reader.iter_rows(table, columns, roles):
                rows.append(tuple(str(cells[role]) for role in roles))
                if has_labels:
                    with table.errors_at(line):
                        labels.append(_parse_target(cells["label"], model.config, kind))
    if not rows:
        raise UserError(f"{path}: the text column is empty", "add one row per text")
    if kind == "regression" and len(set(labels)) < 2:
        raise UserError(f"{path}: all labels are equal, so their correlation is undefined")
    encoded = rows if has_labels else [("\n\n".join(row),) for row in rows]
    examples = CalibrationData(
        inputs=reader.encode(encoded, tokenizer, length),
        source=reader.make_source(
            hash_texts(text for row in rows for text in row), "the texts, line by line"
        ),
        kind="text",
        notes=(*dict.fromkeys(notes), *reader.list_notes()),
    )
    return EvalTask(examples, tuple(labels) if has_labels else None, kind)


def _read_tagged_words(path: Path, checkpoint: Checkpoint, length: int) -> EvalTask:
    """Read lists of words and their tags. The first token of each word is scored."""
    model: Any = checkpoint.model
    tokenizer: Any = checkpoint.tokenizer
    reader, sentences, tags = DatasetReader(path, held_out=True), [], []
    for shard in reader.shards:
        with open_table(shard, known=(*TOKEN_LIST_COLUMNS, *TAG_LIST_COLUMNS)) as table:
            columns = table.find_columns({"words": TOKEN_LIST_COLUMNS, "tags": TAG_LIST_COLUMNS})
            if len(columns) < 2:
                raise table.error(
                    f"no columns of words and tags found, which {type(model).__name__} needs",
                    "name the columns 'tokens' and 'tags', with one list per row",
                )
            for line, cells in reader.iter_rows(table, columns, list(columns)):
                with table.errors_at(line):
                    words, names = (_parse_list(cells[role], None) for role in ("words", "tags"))
                    if len(words) != len(names) or not words:
                        raise UserError(f"the row has {len(words)} words, but {len(names)} tags")
                    sentences.append([str(word) for word in words])
                    tags.append([_parse_label(name, model.config) for name in names])
    if not sentences:
        raise UserError(f"{path} has no tagged words", "add one row per sentence")
    encoded = tokenizer(sentences, is_split_into_words=True, truncation=True, max_length=length)
    labels = []
    for row, word_tags in enumerate(tags):
        word_ids = encoded.word_ids(row)
        labels.append(
            [
                IGNORE_INDEX if word in (None, previous) else word_tags[word]
                for previous, word in zip([None, *word_ids], word_ids, strict=False)
            ]
        )
    notes = reader.list_notes()
    num_scored = sum(tag != IGNORE_INDEX for row_tags in labels for tag in row_tags)
    if num_unscored := sum(map(len, tags)) - num_scored:
        notes += (f"{path}: words beyond --seq-len or without a token: {num_unscored:,}",)
    examples = CalibrationData(
        inputs=ids_to_inputs(map(torch.tensor, encoded["input_ids"])),
        source=reader.make_source(hash_texts(map(" ".join, sentences)), "the texts, line by line"),
        kind="text",
        notes=notes,
    )
    return EvalTask(examples, tuple(labels), "tagging")


def _parse_target(cell: Any, config: Any, kind: TaskKind) -> Any:
    if kind == "classification":
        return _parse_label(cell, config)
    if kind == "regression":
        with contextlib.suppress(TypeError, ValueError):
            if math.isfinite(score := float(cell)):
                return score
        raise UserError(
            f"the label {str(cell)[:40]!r} is not a number, but the model has one output"
        )
    items = _parse_list(cell, ",")
    # A list of C zeros and ones cannot be a list of distinct class indices, unless C is 2.
    is_indicator = len(items) == config.num_labels and all(item in (0, 1) for item in items)
    if is_indicator and (len(items) > 2 or items[0] == items[1] or isinstance(items[0], float)):
        return [bool(item) for item in items]
    if is_indicator:
        raise UserError(f"the labels {items} can be class indices or indicators", "use label names")
    indices = {_parse_label(item, config) for item in items}
    return [index in indices for index in range(config.num_labels)]


def _parse_list(cell: Any, separator: str | None) -> list[Any]:
    """Return a cell that is a list, a JSON list, or text with a separator as a list."""
    if isinstance(cell, str) and cell.lstrip().startswith("["):
        try:
            cell = json.loads(cell)
        except (ValueError, RecursionError):
            raise UserError(f"{cell[:40]!r} is not a JSON list") from None
    if isinstance(cell, list):
        return cell
    return [] if cell is None else [part for part in str(cell).split(separator) if part.strip()]


def _parse_label(label: Any, config: Any) -> int:
    """Convert a label name or number from the table to a class index.

    Raises:
        UserError: The model has no such class.
    """
    classes: dict[str, int] = {str(name).casefold(): i for i, name in config.id2label.items()}
    text = str(label).strip().casefold()
    if text in classes:
        return classes[text]
    if text.removesuffix(".0").isdigit() and int(float(text)) in config.id2label:
        return int(float(text))
    suggestion = find_closest_match(text, classes)
    raise UserError(
        f"unknown label {str(label)[:40]!r}: the model has no such class",
        f"did you mean {suggestion!r}?"
        if suggestion
        else f"the model's labels: {', '.join(list(classes)[:8])}",
    )
