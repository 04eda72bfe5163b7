"""Inference of the training objective from a model's architecture and the data's columns."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from mlscale.core.data.corpus.formats import get_content_suffix
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.labeled.column_names import (
    LABEL_COLUMNS,
    UNAMBIGUOUS_LABEL_COLUMNS,
    is_attribute,
    match_column,
)
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.model_files import CLASSIFIER_CONFIG_FILE
from mlscale.core.errors import UserError
from mlscale.core.inputs.decisions import decide
from mlscale.core.runs.reporter import WarningNote, restore_note
from mlscale.core.system.shell import quote_argument
from mlscale.supervised.data.kinds import DataKind, infer_data_kind
from mlscale.supervised.tasks.options import TaskOptions

if TYPE_CHECKING:
    from mlscale.supervised.tasks.pretrained.models import PretrainedModel

LabelRole = Literal["labels", "probably labels", "probably metadata", "metadata"]
"""The inferred role of a candidate label column."""

ANSWER_FLAGS = "--objective causal-lm --text-column PROMPT --label-column ANSWER"
ENCODER_DECODER_HINT = (
    'for translation or summarization, see "Encoder-decoder models" in '
    "docs/reference/custom_tasks.md"
)


def choose_objective(
    model: PretrainedModel, data: str, options: TaskOptions
) -> tuple[str, bool, list[str]]:
    """Return the requested or inferred objective, whether the data has records, and notes.

    Raises:
        UserError: The model does not support the objective, or an option does not apply to it.
    """
    supported = model.objectives
    objective: str = options.objective
    has_records = False
    notes: list[str] = []
    if objective == "auto" and "image-classification" in supported:
        objective = "image-classification"
    elif objective == "causal-lm" and options.label_column is not None:
        has_records = True
    elif objective in ("auto", "causal-lm"):
        inferred, has_records, notes = decide(
            f"the objective for {data}", lambda: _infer(model, data, options)
        )
        notes = [restore_note(note) for note in notes]
        objective = inferred if objective == "auto" else objective
    has_records &= objective == "causal-lm"
    if objective not in supported:
        hint = (
            f"it supports: {', '.join(supported)}" if supported else "use --task FILE.py:FUNCTION"
        )
        if getattr(model.config, "is_encoder_decoder", False):
            hint += f"; {ENCODER_DECODER_HINT}"
        raise UserError(
            f"{model.name} ({model.config.model_type}) does not support {objective}", hint
        )
    _check_options(model, objective, has_records, options)
    return objective, has_records, notes


def _check_options(
    model: PretrainedModel, objective: str, has_records: bool, options: TaskOptions
) -> None:
    inapplicable: dict[str, object] = {}
    if objective == "masked-lm":
        inapplicable = {"--label-column": options.label_column, "--lora-rank": options.lora_rank}
    elif objective == "image-classification":
        inapplicable = {"--text-column": options.text_column, "--seq-len": options.seq_len}
    if model.adapter is not None and objective != model.adapter_objective:
        reason = f"it supports only {model.adapter_objective}"
        if model.adapter_objective == "causal-lm" and objective.endswith("classification"):
            reason = f"it has no {CLASSIFIER_CONFIG_FILE} with its classes"
        raise UserError(
            f"cannot train the adapter {model.name} with {objective}: {reason}",
            "use its base model as --model, with --lora-rank",
        )
    record_options = {
        "--train-on": options.train_on != "completion",
        "--chat-template": options.chat_template is not None,
        "--template-date": options.template_date,
    }
    if not has_records and (used := [flag for flag in record_options if record_options[flag]]):
        hint = "remove it"
        if objective == "causal-lm":
            hint += f", or name a table's prompts and answers with {ANSWER_FLAGS}"
        raise UserError(f"{used[0]} applies only to conversations and completions", hint)
    for flag, value in inapplicable.items():
        if value is not None:
            raise UserError(f"{flag} does not apply to {objective}", f"remove {flag}")


def _infer(model: PretrainedModel, data: str, options: TaskOptions) -> tuple[str, bool, list[str]]:
    """Infer the objective from the kind of data that `data inspect` shows."""
    is_decoder = "masked-lm" not in model.objectives or options.objective == "causal-lm"
    is_generative = is_decoder and not model.has_head("Classification")
    columns = ColumnSelection(options.text_column, label=options.label_column)
    kind = infer_data_kind(data, columns, reads_records=is_decoder)
    if kind.name == "conversations" and not is_generative and options.objective == "auto":
        as_table = infer_data_kind(data, columns, reads_records=False)
        kind = as_table if as_table.name == "labeled" else kind
    language_modeling = "causal-lm" if is_decoder else "masked-lm"
    is_certain = bool(options.label_column or match_column(UNAMBIGUOUS_LABEL_COLUMNS, kind.labels))
    is_classifier = kind.name == "labeled" and (is_certain or not is_generative)
    notes = [kind.question_note] if kind.question_note else []
    if kind.labels and options.objective == "auto" and not is_certain:
        role = "metadata" if is_generative else _infer_label_role(kind, data, options.text_column)
        is_classifier = role in ("labels", "probably labels")
        notes += _describe_label_role(role, ",".join(kind.labels), language_modeling)
    if options.label_column and is_generative and "causal-lm" in model.objectives:
        notes.append(
            f"training a classifier; to generate the text of {options.label_column} instead, add "
            "--objective causal-lm"
        )
    if is_classifier:
        return "text-classification", False, notes
    return language_modeling, kind.name == "conversations", notes


def _infer_label_role(kind: DataKind, data: str, text_column: str | None) -> LabelRole:
    """Decide whether an encoder or a classifier should learn a column with an ambiguous name."""
    looks_labeled = _has_labeled_layout(kind.columns, get_content_suffix(Path(data)), text_column)
    if kind.name == "labeled":
        return "labels" if looks_labeled or not kind.columns else "probably labels"
    has_attribute = is_attribute(",".join(kind.labels))
    if kind.name == "text" and looks_labeled and has_attribute:
        return "probably labels"  # A CSV file of `text,lang` is for language identification.
    return "probably metadata" if looks_labeled or has_attribute else "metadata"


def _describe_label_role(role: LabelRole, column: str, language_modeling: str) -> list[str]:
    """Return a note on how to override the role of a column. It warns if the role is in doubt."""
    flag = f"--label-column {quote_argument(column)}"
    alternative = f"to train a classifier instead, pass {flag}"
    match role:
        case "labels":
            return []
        case "probably labels":
            return [
                WarningNote(
                    f"training a classifier on the column {column}; confirm this with {flag}, or "
                    f"pass --objective {language_modeling} if it is metadata"
                )
            ]
        case "probably metadata":
            return [WarningNote(f"the column {column} is taken for metadata; {alternative}")]
        case "metadata":
            return [alternative]


def _has_labeled_layout(names: Sequence[str], suffix: str, text_column: str | None) -> bool:
    """Return whether a table differs from a typical corpus: a `text` column and its metadata."""
    columns = {normalize_column_name(name) for name in names} - {""}
    if not columns.isdisjoint(map(normalize_column_name, LABEL_COLUMNS)):
        return True
    if len(columns) > 1 and normalize_column_name(text_column or "text") not in columns:
        return True
    return len(columns) == 2 and suffix in (".csv", ".tsv")
