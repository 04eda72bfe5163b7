"""`mlscale pretrain predict`: stream texts through a fine-tuned model."""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from mlscale.core.resources.devices import choose_device, describe_device
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.pretrain.finetune.model import FINETUNE_METADATA_KEY
from mlscale.pretrain.predict.config import PredictConfig
from mlscale.pretrain.predict.files import InputRow, open_prediction_inputs, open_prediction_writer
from mlscale.pretrain.predict.predictor import Prediction, PredictionType, Predictor
from mlscale.pretrain.runs import resolve_model_path
from mlscale.pretrain.trained import FINETUNED_MODEL_HINT, load_tuned

TEXTS_PER_CHUNK = 1_024
"""Number of texts that are held in memory and sorted by length together."""
MAX_RESULT_PREDICTIONS = 10_000
"""Maximum number of predictions in the result. An output file receives all of them."""
CSV_PREDICTION_FIELDS: dict[PredictionType, tuple[str, ...]] = {
    "classes": ("predicted", "probability"),
    "labels": ("predicted", "probability"),
    "number": ("predicted",),
    "spans": ("predicted",),
}
"""Prediction fields written to CSV files, for each prediction type."""


def run(config: PredictConfig, run: Run) -> Result:
    """Predict labels for all input texts.

    Raises:
        UserError: The model or the input file was not found or cannot be read.
        WorkFailed: The disk is full.
    """
    run.device = choose_device(config.device).device
    run.reporter.note(describe_device("float32", run.device))
    path = resolve_model_path(config.model, "pretrain.finetune", run, hint=FINETUNED_MODEL_HINT)
    tuned = load_tuned(path)
    training = getattr(tuned.model.config, FINETUNE_METADATA_KEY, None)
    with open_prediction_inputs(config, training) as texts, contextlib.ExitStack() as stack:
        model = Predictor(tuned, device=run.device, batch_size=config.batch_size)
        for note in (*tuned.notes, *texts.notes):
            run.note(note)
        # Stream predictions to the output file, or keep the first ones for the terminal.
        write = None
        if config.file is not None:
            keys = CSV_PREDICTION_FIELDS[model.kind]
            write = stack.enter_context(open_prediction_writer(config.file, texts.columns, keys))
        shown: list[dict[str, Any]] = []
        label_counts: Counter[str] = Counter()
        for num_predicted, (row, prediction) in enumerate(
            _iter_predictions(model, texts.rows()), 1
        ):
            label_counts.update(_get_predicted_labels(prediction))
            if write is not None:
                write(row.cells, prediction)
            elif len(shown) < MAX_RESULT_PREDICTIONS:
                shown.append({**dict(zip(("text", "pair"), row.texts, strict=False)), **prediction})
            if num_predicted % config.batch_size == 0:
                run.reporter.progress(
                    num_predicted, texts.total, f"predicted {num_predicted:,} texts"
                )
    _note_truncation(run, model, texts.total, tuned.max_length, has_output_file=write is not None)
    return Result(
        study=run.study,
        metrics={"texts": Metric(texts.total, "texts", 1)},
        protocol={
            "model": path.as_posix(),
            "kind": model.kind,
            "file": None if config.file is None else config.file.as_posix(),
        },
        tables={
            "predictions": shown,
            "labels": [
                {"label": name, "times": count} for name, count in label_counts.most_common()
            ],
        },
    )


def _iter_predictions(
    model: Predictor, rows: Iterator[InputRow]
) -> Iterator[tuple[InputRow, Prediction]]:
    """Yield each input row with its prediction, in input order."""
    while chunk := list(itertools.islice(rows, TEXTS_PER_CHUNK)):
        yield from zip(chunk, model.predict([row.texts for row in chunk]), strict=True)


def _get_predicted_labels(prediction: Prediction) -> Iterable[str]:
    """Return the labels in a prediction, for the label counts."""
    predicted = prediction["predicted"]
    if isinstance(predicted, str):
        return (predicted,)
    items: Sequence[Any] = predicted if isinstance(predicted, list) else ()
    return [item if isinstance(item, str) else item["label"] for item in items]


def _note_truncation(
    run: Run, model: Predictor, total: int, max_tokens: int, *, has_output_file: bool
) -> None:
    if model.num_truncated:
        run.note(
            f"{model.num_truncated:,} of {total:,} texts were truncated to the model's limit of "
            f"{max_tokens:,} tokens"
        )
    if total > MAX_RESULT_PREDICTIONS and not has_output_file:
        run.note(
            f"only the first {MAX_RESULT_PREDICTIONS:,} predictions are kept; use --out FILE.csv "
            f"to write all {total:,}"
        )
