"""Read the examples and labels of `--task` in the form that the model's head needs.

Shape letters: N tokens; C classes.
"""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal

import torch

from mlscale.core.data.binary_tables import read_class_names
from mlscale.core.data.header import is_blank_cell
from mlscale.core.data.labeled.cells import MISSING_MARKERS, parse_list_cell
from mlscale.core.data.labeled.records import make_indicator_parser
from mlscale.core.data.source import hash_texts
from mlscale.core.errors import UserError, find_closest_match, format_truncated_list
from mlscale.core.system.shell import quote_argument
from mlscale.quant.calibration.columns import DETECTED_COLUMNS
from mlscale.quant.calibration.conversations import describe_rendering, iter_rendered_records
from mlscale.quant.calibration.dataset_reader import DatasetReader, name_text_roles
from mlscale.quant.calibration.decoder_targets import is_encoder_decoder
from mlscale.quant.calibration.examples import IGNORE_INDEX, CalibrationData
from mlscale.quant.calibration.pairs import load_text_pairs
from mlscale.quant.calibration.sampling import is_causal_lm
from mlscale.quant.calibration.sequences import (
    MASKED_LM_SUFFIXES,
    get_max_length,
    ids_to_inputs,
    mask_tokens,
)
from mlscale.quant.loading.checkpoint import takes_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from mlscale.core.data.labeled.column_tables import ColumnTable
    from mlscale.core.data.labeled.columns import ColumnSelection
    from mlscale.quant.loading.checkpoint import Checkpoint

TaskKind = Literal["language modeling", "classification", "multi-label", "regression", "tagging"]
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


def read_eval_task(
    path: Path, checkpoint: Checkpoint, length: int, columns: ColumnSelection = DETECTED_COLUMNS
) -> EvalTask:
    """Read and tokenize the table that `--task` names.

    Args:
        path: Table with texts, plus labels for classifiers or targets for sequence-to-sequence
            models. Of a directory, the held-out split is read.
        checkpoint: Provides the text model and its tokenizer.
        length: Maximum sequence length in tokens.
        columns: Column names given by the user.

    Raises:
        UserError: The model has no task metric, a column is missing, or a label is unknown.
    """
    model: Any = checkpoint.model
    if not takes_text(model) or checkpoint.tokenizer is None:
        raise UserError(
            f"--task {path} needs a text model with a tokenizer, which {checkpoint.path} does not "
            "provide"
        )
    name = type(model).__name__
    length = min(length, get_max_length(checkpoint))
    if name.endswith("ForSequenceClassification"):
        return _read_texts(path, checkpoint, length, columns, _get_classifier_kind(model.config))
    if name.endswith("ForTokenClassification"):
        return _read_tagged_words(path, checkpoint, length, columns)
    if is_encoder_decoder(model) and model.can_generate():
        pairs = load_text_pairs(
            str(path), checkpoint, length, MAX_SEQ2SEQ_EXAMPLES, columns, held_out=True
        )
        if pairs is None:
            raise UserError(
                f"{path} has no source and target text columns, which {name} needs",
                "choose them with --text-column and --label-column",
            )
        return EvalTask(pairs, None)
    if name.endswith(MASKED_LM_SUFFIXES) and checkpoint.tokenizer.mask_token_id is not None:
        examples = mask_tokens(
            _read_texts(path, checkpoint, length, columns).examples, checkpoint.tokenizer
        )
        if all(bool((targets_N == IGNORE_INDEX).all()) for targets_N in examples.targets):
            raise UserError(f"{path} has too little text to mask any token", "add more rows")
        note = "--task measures the perplexity of the masked tokens"
        return EvalTask(replace(examples, notes=(*examples.notes, note)), None)
    if is_causal_lm(model) or model.can_generate():
        return _read_texts(path, checkpoint, length, columns)
    raise UserError(
        f"--task needs a language modeling or classification head, which {name} does not have",
        f"pass --text {quote_argument(path)} to compare the outputs before and after quantization "
        "on these texts",
    )


def _get_classifier_kind(config: Any) -> TaskKind:
    if config.problem_type == "multi_label_classification":
        return "multi-label"
    if config.problem_type == "regression" and config.num_labels > 1:
        raise UserError("--task does not support regression with several outputs", "omit --task")
    return "regression" if config.num_labels == 1 else "classification"


def _read_texts(
    path: Path,
    checkpoint: Checkpoint,
    length: int,
    selection: ColumnSelection,
    kind: TaskKind = "language modeling",
) -> EvalTask:
    """Read texts, sentence pairs or conversations, and their labels if `kind` needs them."""
    model: Any = checkpoint.model
    tokenizer = checkpoint.tokenizer
    has_labels = kind != "language modeling"
    reader = DatasetReader(path, selection, held_out=True, is_labeled=has_labels)
    rows: list[tuple[str, ...]] = []
    labels: list[Any] = []
    notes: list[str] = []
    for shard in reader.shards:
        with reader.open(shard, reads_all=True) as opened:
            table = opened.table
            if has_labels:
                notes += opened.resolve().notes
                classes = read_class_names(shard)
                for line, texts, label in _iter_labeled_texts(
                    opened, reader, classes, model.config
                ):
                    rows.append(texts)
                    with table.errors_at(line):
                        labels.append(_parse_target(label, model.config, kind))
            elif records := opened.find_records():
                rows += zip(iter_rendered_records(table, records, reader, tokenizer))
                notes.append(describe_rendering(records, opened, tokenizer))
            else:
                columns = name_text_roles(reader.resolve_texts(opened))
                for _, cells in reader.iter_rows(table, columns, list(columns)):
                    rows.append(tuple(map(str, cells.values())))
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


def _iter_labeled_texts(
    opened: ColumnTable, reader: DatasetReader, classes: Mapping[str, Sequence[str]], config: Any
) -> Iterator[tuple[int, tuple[str, ...], Any]]:
    """Yield the line number, the texts and the label or labels of each row."""
    columns = opened.resolve()
    if columns.is_tagging:
        raise opened.table.error(
            "the table has one tag per word, but the model has one label per text",
            "choose other columns with --text-column and --label-column",
        )
    texts = name_text_roles(columns.texts)
    labels = {f"label {index}": name for index, name in enumerate(columns.labels)}
    parse_indicators = make_indicator_parser(columns.labels)
    is_multilabel = _get_classifier_kind(config) == "multi-label"  # an empty cell is an empty set
    required = [*texts, *labels] if len(labels) == 1 and not is_multilabel else list(texts)
    class_names = {str(name).lower() for name in config.id2label.values()}
    markers = MISSING_MARKERS - class_names
    for line, cells in reader.iter_rows(opened.table, texts | labels, required, markers):
        values = [cells[role] for role in labels]
        if len(values) == 1:
            label = _name_classes(values[0], classes.get(columns.labels[0], ()), config)
        elif (label := parse_indicators(values)) is None:
            raise opened.table.error("the row is not annotated", line=line)
        yield line, tuple(str(cells[role]) for role in texts), label


def _name_classes(cell: Any, names: Sequence[str], config: Any) -> Any:
    """Replace the indices of a `ClassLabel` by names, which the model may order differently."""
    known = {str(name).casefold() for name in config.id2label.values()} if names else set()
    if not names or not known.issuperset(map(str.casefold, names)):
        return cell
    by_index = dict(enumerate(names))
    if isinstance(cell, list):
        return [by_index.get(item, item) for item in cell]
    return by_index.get(cell, cell)


def _iter_tagged_rows(
    opened: ColumnTable, reader: DatasetReader, classes: Mapping[str, Sequence[str]], config: Any
) -> Iterator[tuple[bool, list[str], list[int]]]:
    """Yield whether each row starts a sentence, its words and the class indices of their tags."""
    table = opened.table
    columns = opened.resolve()
    roles = {"words": columns.text, "tags": columns.labels[0]}
    sentence_role = {"sentence": columns.sentence} if columns.sentence else {}
    sentence_id = None
    for line, cells in reader.iter_rows(
        table, roles | sentence_role, [] if sentence_role else list(roles)
    ):
        if sentence_role:
            is_start = not is_blank_cell(cells["sentence"]) and cells["sentence"] != sentence_id
            sentence_id = cells["sentence"] if is_start else sentence_id
            words = [cells["words"] or ""]
            tags = ["O" if is_blank_cell(cells["tags"]) else cells["tags"]]
        else:
            is_start = True
            words = parse_list_cell(cells["words"])
            tags = parse_list_cell(cells["tags"])
        with table.errors_at(line):
            if len(words) != len(tags) or not words:
                raise UserError(
                    f"the row has {len(words)} words, but {len(tags)} tags",
                    "choose the columns of words and tags with --text-column and --label-column",
                )
            tags = _name_classes(tags, classes.get(roles["tags"], ()), config)
            indices = [_parse_label(tag, config) for tag in tags]
        yield is_start, list(map(str, words)), indices


def _read_tagged_words(
    path: Path, checkpoint: Checkpoint, length: int, selection: ColumnSelection
) -> EvalTask:
    """Read words and their tags. The first token of each word is scored."""
    model: Any = checkpoint.model
    tokenizer: Any = checkpoint.tokenizer
    reader = DatasetReader(path, selection, held_out=True)
    sentences: list[list[str]] = []
    tags: list[list[int]] = []
    for shard in reader.shards:
        with reader.open(shard, reads_all=True) as opened:
            rows = _iter_tagged_rows(opened, reader, read_class_names(shard), model.config)
            for is_start, words, indices in rows:
                if is_start or not sentences:
                    sentences.append([])
                    tags.append([])
                sentences[-1] += words
                tags[-1] += indices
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
    items = parse_list_cell(cell, ",")
    # A list of C zeros and ones cannot be a list of distinct class indices, unless C is 2.
    is_indicator = len(items) == config.num_labels and all(item in (0, 1) for item in items)
    if is_indicator and (len(items) > 2 or items[0] == items[1] or isinstance(items[0], float)):
        return [bool(item) for item in items]
    if is_indicator:
        raise UserError(f"the labels {items} can be class indices or indicators", "use label names")
    indices = {_parse_label(item, config) for item in items}
    return [index in indices for index in range(config.num_labels)]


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
        else f"the model's labels: {format_truncated_list(list(classes), 8)}",
    )
