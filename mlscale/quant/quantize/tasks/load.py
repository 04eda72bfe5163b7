"""Select the task that `--task` names for a checkpoint's model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.quant.calibration.columns import select_columns
from mlscale.quant.calibration.sampling import is_causal_lm
from mlscale.quant.calibration.sequences import get_max_length
from mlscale.quant.loading.checkpoint import Checkpoint, takes_text
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.tasks.base import EvalTask
from mlscale.quant.quantize.tasks.chat import ChatTask, has_answers
from mlscale.quant.quantize.tasks.embeddings import EmbeddingTask, is_embedding_model
from mlscale.quant.quantize.tasks.function import FunctionTask
from mlscale.quant.quantize.tasks.images import list_class_labels, read_image_task
from mlscale.quant.quantize.tasks.metrics import is_function_task
from mlscale.quant.quantize.tasks.speech import SpeechTask, is_speech_recognizer
from mlscale.quant.quantize.tasks.tables import OWN_FUNCTION_HINT, read_text_task


def load_task(config: QuantizeConfig, checkpoint: Checkpoint, run: Run) -> EvalTask[Any] | None:
    """Read the examples of `--task`, or import its function. Return None without a task.

    Raises:
        UserError: The model has no built-in task, or the data or an option does not fit it.
    """
    if config.task is None:
        return None
    task = _select_task(config.task, config, checkpoint)
    for note in task.notes:
        run.note(note)
    return task


def _select_task(path: Path, config: QuantizeConfig, checkpoint: Checkpoint) -> EvalTask[Any]:
    model: Any = checkpoint.model
    is_function = is_function_task(path)
    is_image_classifier = not is_function and bool(list_class_labels(checkpoint))
    if config.task_classes and not is_image_classifier:
        raise UserError("--task-classes requires an image classifier and a directory as --task")
    named = {"--text-column": config.text_column, "--label-column": config.label_column}
    flag = next((flag for flag, value in named.items() if value), None)
    if flag and not config.text and (is_function or is_image_classifier):
        raise UserError(f"{flag} requires a table", "pass one with --text FILE, or remove it")
    if is_function:
        return FunctionTask(path.as_posix(), config.seed)
    if not path.exists() and str(path) != "-":
        raise UserError(
            f"--task {path}: no such file or directory",
            "pass local data, or your own function as FILE.py:FUNCTION",
        )
    if is_image_classifier:
        return read_image_task(path, checkpoint, config.task_classes)
    if checkpoint.module is None and is_speech_recognizer(model):
        return SpeechTask(path, checkpoint, config.label_column or config.text_column)
    if checkpoint.module is not None or not takes_text(model):
        raise UserError(
            f"--task has no built-in metric for {type(model).__name__}", OWN_FUNCTION_HINT
        )
    return _load_text_task(path, config, checkpoint)


def _load_text_task(path: Path, config: QuantizeConfig, checkpoint: Checkpoint) -> EvalTask[Any]:
    model: Any = checkpoint.model
    tokenizer = checkpoint.tokenizer
    if tokenizer is None:
        raise UserError(
            f"--task {path} needs a tokenizer, which {checkpoint.path} does not provide",
            "pass --tokenizer HUB_ID_OR_DIR",
        )
    columns = select_columns(config)
    length = min(config.seq_len, get_max_length(checkpoint))
    if is_embedding_model(checkpoint):
        return EmbeddingTask(path, checkpoint, length, columns)
    if (
        is_causal_lm(model)
        and not checkpoint.sentence_model
        and has_answers(path, tokenizer, columns)
    ):
        return ChatTask(path, checkpoint, config.seq_len, columns)
    return read_text_task(path, checkpoint, length, columns)
