"""`mlscale quant survey`: measure the outliers and the W8A8 error of several models.

Each model is measured as in `quant probe`, without the per-layer analysis, and logged as one
record. A resumed run skips the models that it has measured.
"""

from __future__ import annotations

import gc
import re
from dataclasses import fields
from pathlib import Path

from mlscale.core.config.fields import get_display_name
from mlscale.core.errors import UserError
from mlscale.core.inputs.recorder import track_inputs
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.resources.devices import choose_device, describe_device
from mlscale.core.runs.reporter import Reporter, WarningNote
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.calibration import calibrate
from mlscale.quant.analysis.measurement import compare_scheme
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.dataset_reader import track_source
from mlscale.quant.loading.contents import locate_checkpoint
from mlscale.quant.planning.placement import Placement
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.run import load_model_and_data
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME
from mlscale.quant.survey.config import SurveyConfig
from mlscale.quant.survey.results import ModelRow, build_survey_result

OUTLIER_RULE = "6.0"
PASSES_PER_BATCH = 2
"""Progress steps per batch: the input statistics, and the end-to-end error."""


def run(config: SurveyConfig, run: Run) -> Result:
    """Measure the models that have no record yet, and relate the metrics to model size.

    Raises:
        UserError: A checkpoint or the text is invalid, or a model cannot be run.
        WorkFailed: An unquantized model produces non-finite values.
    """
    run.reporter.note(describe_device(config.dtype, choose_device(config.device).device))
    track_inputs([config.text])
    measured = {record.get("model") for record in run.records}
    pending = [ckpt for ckpt in config.ckpts if ckpt.as_posix() not in measured]
    for index, ckpt in enumerate(pending):  # find or download all models before measuring any
        run.reporter.progress(index, len(pending), f"locating {ckpt}")
        try:
            locate_checkpoint(ckpt, run)
        except UserError as error:
            hint = error.hint and adapt_advice(error.hint)
            raise UserError(adapt_advice(error.message), hint) from error
    for index, ckpt in enumerate(pending):
        probe_config = config.make_probe_config(ckpt)
        reporter = _ModelReporter(run.reporter, str(ckpt), index, len(pending))
        model_run = Run("quant.probe", probe_config, reporter=reporter)
        try:
            row = _measure_model(probe_config, model_run, reporter, run.path)
        except UserError as error:
            hint = error.hint and adapt_advice(error.hint)
            raise UserError(f"{ckpt}: {adapt_advice(error.message)}", hint) from error
        run.device = model_run.device
        run.log(row)
        gc.collect()  # models have reference cycles; hold only one at a time
        return_freed_memory()
    result = build_survey_result(config, run)
    if config.report and run.path is not None:
        from mlscale.quant.survey.report import write_report

        write_report(run, result)
    return result


def adapt_advice(text: str) -> str:
    """Replace the clauses of a probe's message that recommend flags which the survey lacks."""
    own, probe = ({get_display_name(x) for x in fields(cls)} for cls in (SurveyConfig, ProbeConfig))
    clauses = re.split(r"(?=[;:] )", re.sub(r"--ckpt\b", "--ckpts", text))
    kept = [x for x in clauses if (probe - own).isdisjoint(re.findall(r"--[a-z][a-z-]*", x))]
    if len(kept) < len(clauses):
        kept.append("; `mlscale quant probe` has more options for such a checkpoint")
    return "".join(kept).lstrip(";: ")


def _measure_model(
    config: ProbeConfig, run: Run, reporter: _ModelReporter, scratch_dir: Path | None
) -> ModelRow:
    with Placement(config, run) as placement:
        checkpoint, examples = load_model_and_data(config, run, placement)
        if checkpoint.model is None or examples is None:
            raise UserError(
                f"the model cannot be run: {checkpoint.why_no_model}",
                "remove it from --ckpts, or analyze it with `mlscale quant probe`",
            )
        track_source(f"the calibration data of {config.ckpt.as_posix()}", examples.source)
        num_steps = 0

        def report_step(description: str) -> None:
            nonlocal num_steps
            num_steps += 1
            run.reporter.progress(num_steps, PASSES_PER_BATCH * prober.num_batches(), description)

        prober = Prober(
            checkpoint.model,
            examples,
            batch_tokens=config.batch_tokens,
            on_progress=report_step,
            dtype=config.dtype,
            memory=placement.memory,
        )
        placement.memory.scratch_dir = scratch_dir
        placement.reserve_logits(is_compact=prober.has_compact_outputs)
        calibration = calibrate(prober)
        error = compare_scheme(prober, calibration, PRIMARY_SCHEME).row()
    inputs = calibration.inputs
    change = error["perplexity_change"]
    kl_low, kl_high = error["kl_ci95"] or (None, None)
    return {
        "model": config.ckpt.as_posix(),
        "family": checkpoint.family or type(checkpoint.model).__name__,
        "parameters": sum(param.numel() for param in checkpoint.model.parameters()),
        "data": examples.source.name,
        "data_sha256": None if examples.kind in ("random", "sampled") else examples.source.sha256,
        "outlier_features": len(inputs.outliers[OUTLIER_RULE].pooled()) if inputs.sites else None,
        "max_activation": max(float(stats.maxima_I.max()) for stats in inputs.by_name.values()),
        "kl": error["kl"],
        "kl_low": kl_low,
        "kl_high": kl_high,
        "perplexity_change": change["value"] if change else None,
        "warning": "; ".join(map(adapt_advice, reporter.warnings)),
    }


class _ModelReporter:
    """Reports one model's progress as a part of the survey's, and collects its warnings."""

    def __init__(self, reporter: Reporter, name: str, index: int, num_models: int) -> None:
        self._reporter = reporter
        self._name = name
        self._index = index
        self._num_models = num_models
        self.warnings: list[str] = []

    def note(self, text: str) -> None:
        """Keep a warning for the model's record, and discard any other note."""
        if isinstance(text, WarningNote) and text.text not in self.warnings:
            self.warnings.append(text.text)

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Forward the progress, in units of models."""
        fraction = min(1.0, done / total) if total else 0.0
        self._reporter.progress(self._index + fraction, self._num_models, f"{self._name}: {text}")
