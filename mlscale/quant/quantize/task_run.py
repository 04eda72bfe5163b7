"""Run `--task` on the unquantized model, and on the quantized one once it has been exported."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import torch

from mlscale.core.config.serialization import to_dict
from mlscale.core.data.model_files import GENERATION_CONFIG_FILE
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import MlscaleError, UserError, WorkFailed
from mlscale.core.runs.results import Result
from mlscale.core.system.environment import override_environment
from mlscale.core.user_code.trust import format_resume_command
from mlscale.quant.analysis.forward import ForwardOutput, run_on_device
from mlscale.quant.calibration.examples import ModelInputs
from mlscale.quant.planning.placement import move_model
from mlscale.quant.quantize.auxiliary_files import find_auxiliary_files
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.degradation import find_severe_degradation, find_task_degradation
from mlscale.quant.quantize.formats.base import ExportFormat
from mlscale.quant.quantize.results import add_task_result
from mlscale.quant.quantize.sentence_export import make_sentence_forward
from mlscale.quant.quantize.tasks.base import EvalTask, TaskModel
from mlscale.quant.quantize.tasks.changed_examples import (
    CHANGED_EXAMPLES_FILE,
    format_changed_examples,
)
from mlscale.quant.runtime.restore import MODEL_SUBDIR
from mlscale.quant.runtime.standalone import load_generation_config

KERNEL_CACHE_VARIABLE = "ONEDNN_PRIMITIVE_CACHE_CAPACITY"
MAX_CACHED_KERNELS = 64


def limit_kernel_cache(config: QuantizeConfig) -> contextlib.AbstractContextManager[None]:
    """Return a context in which oneDNN keeps few kernels, unless the process has already used it.

    It compiles an int8 kernel of about 0.5 MB for each number of rows, and keeps 1,024 of them.
    More task examples have more batch shapes, and would fill that cache. Timings need the default.
    """
    if not config.task or config.measure_speed or KERNEL_CACHE_VARIABLE in os.environ:
        return contextlib.nullcontext()
    return override_environment({KERNEL_CACHE_VARIABLE: str(MAX_CACHED_KERNELS)})


class TaskRun:
    """Evaluates the model on construction, and again in `finish`.

    Args:
        task: The task.
        export_format: Holds the model.
        forward: Runs that model on a batch.
        device: The device on which it runs.

    Raises:
        UserError: The task fails on the unquantized model.
    """

    def __init__(
        self,
        task: EvalTask[Any],
        export_format: ExportFormat,
        forward: Callable[[ModelInputs], ForwardOutput],
        device: str = "cpu",
    ) -> None:
        self._task = task
        self._original = TaskModel(
            module=export_format.model,
            forward=forward,
            device=device,
            dtype=export_format.config.dtype,
        )
        self._export_format = export_format
        self._checkpoint = export_format.checkpoint
        self._config = export_format.config
        self._run = run = export_format.run
        num_notes = len(task.notes)
        with self._use_generation_config():
            self._before = task.measure(self._describe_model("original"))
        for note in task.notes[num_notes:]:
            run.note(note)

    def finish(self, result: Result, *, has_default_data: bool) -> Result:
        """Evaluate the quantized model, and add the task to its result.

        Args:
            result: The result of the export.
            has_default_data: Whether mlscale supplied the held-out examples.

        Raises:
            UserError: The task fails. The error carries the result, which keeps the export.
        """
        run = self._run
        move_model(self._export_format.model, self._original.device)
        try:
            with self._use_generation_config():
                table = self._task.compare(self._before, self._describe_model("quantized"))
        except (UserError, WorkFailed) as error:
            raise self._describe_failure(error, result) from error
        if (changed := self._task.changed_examples) is not None:
            run.write(CHANGED_EXAMPLES_FILE, format_changed_examples(changed))
        findings = result.tables["severe_degradation"]
        # A chat model was not trained to predict prompts, nor Whisper to transcribe tones.
        is_media = table["kind"] in ("images", "speech")
        if table["kind"] == "chat" or (is_media and has_default_data):
            if findings:
                run.note(f"on held-out data that is unlike the task's, {'; '.join(findings)}")
            errors = table["output_error"]
            findings = find_severe_degradation(errors, None) if errors else []
        return add_task_result(result, table, [*findings, *find_task_degradation(table)])

    @contextlib.contextmanager
    def _use_generation_config(self) -> Iterator[None]:
        """Give the model the checkpoint's generation settings, which calibration does not use."""
        model = self._export_format.model
        file = None
        if self._checkpoint.module is None and model.can_generate():
            file = find_auxiliary_files(self._checkpoint).get(GENERATION_CONFIG_FILE)
        if file is None:
            yield
            return
        original = model.generation_config
        with quiet_transformers():
            load_generation_config(model, file.parent)
        try:
            yield
        finally:
            model.generation_config = original

    def _describe_failure(self, error: MlscaleError, result: Result) -> MlscaleError:
        message = error.message
        hint = error.hint
        if (path := self._run.path) is not None:
            resume = format_resume_command(path, to_dict(self._config))
            message += f"; the export in {path / MODEL_SUBDIR} is complete, but was not evaluated"
            hint = "; ".join(filter(None, (hint, f"to try again, run `{resume}`")))
        failure = type(error)(message, hint)
        failure.partial = replace(result, status="failed")
        return failure

    def _describe_model(self, state: str) -> TaskModel:
        def report(done: int, total: int | None, unit: str) -> None:
            count = f"{done:,} of {total:,}" if total else f"{done:,}"
            self._run.reporter.progress(done, total, f"task, {state} model: {count} {unit}")

        model = replace(self._original, on_progress=report)
        if (exported := self._export_format.exported) is not None:
            model = TaskModel(module=exported.module, forward=exported.forward, on_progress=report)
        library = self._checkpoint.sentence_model
        if library is None or not library.is_reranker:
            return model
        if library.modules.num_labels > 1 and not library.list_later_modules():
            return model  # its decisions follow from the logits
        forward = make_sentence_forward(library, model.module)
        return replace(
            model, forward=run_on_device(forward, torch.device(model.device), model.dtype)
        )
