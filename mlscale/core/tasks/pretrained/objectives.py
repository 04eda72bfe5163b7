"""Inference of the training objective from a model's architecture and the data's columns."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from mlscale.core.data.corpus.formats import TEXT_SUFFIXES, get_content_suffix
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.hub import HUB_PREFIX, parse_dataset_spec, translate_hub_errors
from mlscale.core.data.labeled.columns import KNOWN_COLUMN_NAMES, LABEL_COLUMNS
from mlscale.core.data.labeled.files import find_split_files
from mlscale.core.data.saved_datasets import is_saved_dataset
from mlscale.core.data.tables import TABLE_SUFFIXES, open_table
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from mlscale.core.tasks.options import TaskOptions
    from mlscale.core.tasks.pretrained.models import PretrainedModel

UNAMBIGUOUS_LABEL_COLUMNS = ("label", "labels")
"""Columns that make a decoder a classifier. Corpora often have metadata such as `score`."""


def choose_objective(model: PretrainedModel, data: str, options: TaskOptions) -> str:
    """Return the requested or inferred objective.

    Raises:
        UserError: The model does not support the objective, or an option does not apply to it.
    """
    supported = model.objectives
    objective = options.objective if options.objective != "auto" else _infer(model, data, options)
    if objective not in supported:
        raise UserError(
            f"{model.name} ({model.config.model_type}) does not support {objective}",
            f"it supports: {', '.join(supported)}" if supported else "use --task FILE.py:FUNCTION",
        )
    inapplicable: dict[str, object] = {}
    if objective.endswith("-lm"):
        inapplicable = {"--label-column": options.label_column}
    elif objective == "image-classification":
        inapplicable = {"--text-column": options.text_column, "--seq-len": options.seq_len}
    for flag, value in inapplicable.items():
        if value is not None:
            raise UserError(f"{flag} does not apply to {objective}", f"remove {flag}")
    return objective


def _infer(model: PretrainedModel, data: str, options: TaskOptions) -> str:
    supported = model.objectives
    if "image-classification" in supported:
        return "image-classification"
    if options.label_column is not None:
        return "text-classification"
    language_modeling = "masked-lm" if "masked-lm" in supported else "causal-lm"
    columns = {normalize_column_name(name) for name in _read_column_names(data)}
    if language_modeling == "causal-lm" and not model.has_head("Classification"):
        has_labels = not columns.isdisjoint(UNAMBIGUOUS_LABEL_COLUMNS)
    else:
        text_column = normalize_column_name(options.text_column or "text")
        has_labels = not columns.isdisjoint(map(normalize_column_name, LABEL_COLUMNS))
        has_labels |= len(columns - {""}) > 1 and text_column not in columns
        has_labels |= len(columns - {""}) == 2 and get_content_suffix(Path(data)) in (
            ".csv",
            ".tsv",
        )
    return "text-classification" if has_labels else language_modeling


def _read_column_names(data: str) -> list[str]:
    """Return the columns of a table or a Hub dataset, or [] for plain text."""
    if data.startswith(HUB_PREFIX):
        import datasets  # type: ignore[import-untyped]

        spec = parse_dataset_spec(data)
        with translate_hub_errors(spec.repository, "pass a local file or directory instead"):
            rows = datasets.load_dataset(
                spec.repository, spec.config, split=spec.split or "train", streaming=True
            )
            return list(rows.column_names or next(iter(rows), ()))
    path = Path(data)
    if path.is_dir():
        try:
            path = find_split_files(path)["train"]
        except UserError:
            return []
    if (
        not is_saved_dataset(path)
        and get_content_suffix(path) not in TABLE_SUFFIXES - TEXT_SUFFIXES
    ):
        return []
    with open_table(path, known=KNOWN_COLUMN_NAMES) as table:
        return list(table.names)
