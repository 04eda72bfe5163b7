"""Inference of the training objective from a model's architecture and the data's columns."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from mlscale.core.data.conversations import find_record_columns
from mlscale.core.data.corpus.formats import get_content_suffix
from mlscale.core.data.kinds import infer_data_kind
from mlscale.core.data.labeled.column_names import (
    UNAMBIGUOUS_LABEL_COLUMNS,
    is_attribute,
    match_column,
)
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.labeled.legacy_columns import had_labels_in_version_1
from mlscale.core.data.model_files import CLASSIFIER_CONFIG_FILE
from mlscale.core.data.resolve import read_column_names
from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.system.shell import quote_argument

if TYPE_CHECKING:
    from mlscale.core.tasks.options import TaskOptions
    from mlscale.core.tasks.pretrained.models import PretrainedModel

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
        if options.rules.infers_objective_from_contents:
            inferred, has_records, notes = _infer(model, data, options)
        else:
            inferred, has_records = _infer_from_names(model, data, options)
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
        "--relabel": options.relabel,
        "--template-date": options.template_date and options.rules.checks_template_date,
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
    columns = ColumnSelection(
        options.text_column, label=options.label_column, version=options.columns_version
    )
    kind = infer_data_kind(data, columns, reads_records=is_decoder)
    if kind.name == "conversations" and not is_generative and options.objective == "auto":
        as_table = infer_data_kind(data, columns, reads_records=False)
        kind = as_table if as_table.name == "labeled" else kind
    is_certain = options.label_column or match_column(UNAMBIGUOUS_LABEL_COLUMNS, kind.labels)
    is_classifier = kind.name == "labeled" and bool(is_certain or not is_generative)
    language_modeling = "causal-lm" if is_decoder else "masked-lm"
    notes = [kind.question_note] if kind.question_note else []
    if kind.labels and options.objective == "auto" and not is_certain:
        labels = ",".join(kind.labels)
        label_flag = f"--label-column {quote_argument(labels)}"
        was_classifier = not is_generative and had_labels_in_version_1(
            kind.columns, get_content_suffix(Path(data)), options.text_column, is_generative=False
        )
        # 0.2.0 and 0.3.0 both trained a language identifier on a CSV file of `text,lang`.
        is_identifier = was_classifier and kind.name == "text" and is_attribute(labels)
        if is_identifier or (is_classifier and kind.columns and not was_classifier):
            is_classifier = True
            notes.append(
                WarningNote(
                    f"training a classifier on the column {labels}; confirm this with "
                    f"{label_flag}, or pass --objective {language_modeling} if it is metadata"
                )
            )
        elif not is_classifier:
            note = f"to train a classifier instead, pass {label_flag}"
            warning = WarningNote(f"the column {labels} is taken for metadata; {note}")
            is_doubtful = was_classifier or (is_attribute(labels) and not is_generative)
            notes.append(warning if is_doubtful else note)
    if options.label_column and is_generative and "causal-lm" in model.objectives:
        notes.append(
            f"training a classifier; to generate the text of {options.label_column} instead, add "
            "--objective causal-lm"
        )
    if is_classifier:
        return "text-classification", False, notes
    return language_modeling, kind.name == "conversations", notes


def _infer_from_names(model: PretrainedModel, data: str, options: TaskOptions) -> tuple[str, bool]:
    """Infer the objective of a run with `columns_version` 1."""
    names = read_column_names(data)
    # `data_version` 1 read the column "text" of a table that also has records.
    reads_text = options.text_column or (
        not options.rules.prefers_records_to_text and "text" in names
    )
    has_records = bool(find_record_columns(names)) and not reads_text
    language_modeling = "masked-lm" if "masked-lm" in model.objectives else "causal-lm"
    is_generative = language_modeling == "causal-lm" and not model.has_head("Classification")
    has_labels = options.label_column is not None or had_labels_in_version_1(
        names, get_content_suffix(Path(data)), options.text_column, is_generative=is_generative
    )
    return "text-classification" if has_labels else language_modeling, has_records
