"""`OutlierMonitor`, which tracks the probe's outlier metrics during training.

A measurement is the probe's first pass: a separate forward pass in evaluation mode, without
gradients. The training passes are never instrumented, so dropout, autocast, recomputation and
compiled graphs neither affect a measurement nor are affected by it.
"""

from __future__ import annotations

import math
import statistics
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from mlscale.core.errors import UserError, WorkFailed, summarize_error
from mlscale.core.runs.run import Run
from mlscale.core.seeding import seed_global_rngs
from mlscale.quant.analysis.calibration import calibrate
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import PaddingNote
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.custom.forward import inspect_module_output
from mlscale.quant.in_memory.batches import build_calibration_data, copy_batch, take_batches
from mlscale.quant.in_memory.model import borrow_model, check_model
from mlscale.quant.in_memory.probe import IN_MEMORY_KIND, check_counts
from mlscale.quant.metrics.values import gain_std
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.results import build_outlier_rows

DEFAULT_INTERVAL = 500
DEFAULT_MAX_EXAMPLES = 16
MAX_FIXED_BATCHES = 8
METRIC_PREFIX = "outliers/"
LAYER_METRICS = ("max_abs", "crest", "kurtosis", "relative_rmse", "rmse", "token_std", "gain_std")
"""Columns of the probe's `layers` table whose mean and maximum over layers are logged."""
LLM_INT8_RULE = "6.0"


class OutlierMonitor:
    """Measures the outlier metrics of `quant probe` every few steps, without changing training.

    Args:
        model: Model that is being trained, as for `probe_model`.
        every: Number of steps between measurements.
        batches: Fixed batches to measure on, as for `probe_model`. Default: the step's batch.
        max_examples: Maximum number of examples per measurement, as for `probe_model`.
        per_layer: Whether to also log the metrics of every layer.
        log: Called with the metrics and the step number after each measurement.

    Attributes:
        num_steps: Number of the latest step.
        history: The metrics of each measurement, with its `step`.
        tables: The probe's `layers` (input statistics only), `outliers`, `massive` and `residual`
            tables from the latest measurement.

    Raises:
        UserError: An argument is invalid, or the model is not supported.

    Example:
        >>> from mlscale.quant import OutlierMonitor
        >>> model = nn.Sequential(nn.Linear(4, 2))
        >>> monitor = OutlierMonitor(model, every=500)
        >>> batch = torch.tensor([[1.0, -60.0, 2.0, 0.5]])
        >>> for _ in range(1000):
        ...     if metrics := monitor.step(batch):  # after optimizer.step()
        ...         print(monitor.num_steps, metrics["outliers/max_abs"])
        500 60.0
        1000 60.0
    """

    def __init__(
        self,
        model: nn.Module,
        every: int = DEFAULT_INTERVAL,
        *,
        batches: Any = None,
        max_examples: int = DEFAULT_MAX_EXAMPLES,
        per_layer: bool = False,
        log: Callable[[dict[str, float], int], object] | None = None,
    ) -> None:
        check_model(model)
        check_counts(every=every, max_examples=max_examples)
        self.every = every
        self.num_steps = 0
        self.history: list[dict[str, float]] = []
        self.tables: dict[str, Any] = {}
        self._model = model
        self._max_examples = max_examples
        self._per_layer = per_layer
        self._log = log
        self._batches = None if batches is None else read_fixed_batches(batches)
        self._is_checked = False
        self._notes: set[str] = set()

    def step(self, batch: Any = None, *, step: int | None = None) -> dict[str, float]:
        """Count one optimizer step, and measure if the count reaches a multiple of `every`.

        The first call checks that the model runs on the batch, so that a mistake shows at once.
        After that, a failed measurement is skipped with a warning instead of ending the training.

        Args:
            batch: The step's batch, or one of its micro-batches. Unused with fixed batches.
            step: Number of completed optimizer steps. Default: the previous number plus 1.

        Returns:
            The metrics by name, or an empty dict if nothing was measured.

        Raises:
            UserError: On the first call, the batch is missing or the model fails on it.
        """
        is_due = self._advance(self.num_steps + 1 if step is None else int(step))
        if not is_due and self._is_checked:
            return {}
        metrics: dict[str, float] = {}
        try:
            if is_due:
                metrics = self.measure(batch)
            else:
                self._measure_tables(self._select_batches(batch), max_examples=1)
        except (UserError, WorkFailed, torch.OutOfMemoryError) as error:
            if isinstance(error, UserError) and not self._is_checked:
                raise
            reason = summarize_error(error)
            warnings.warn(f"no outlier metrics at step {self.num_steps}: {reason}", stacklevel=2)
        self._is_checked = True
        if metrics:
            self.history.append({"step": self.num_steps, **metrics})
            if self._log is not None:
                self._log(dict(metrics), self.num_steps)
        return metrics

    def measure(self, batch: Any = None) -> dict[str, float]:
        """Measure immediately and return the metrics, without counting or logging a step.

        Raises:
            UserError: The batch is missing, or the model fails on it.
            WorkFailed: The model produces non-finite activations.
        """
        self.tables = self._measure_tables(self._select_batches(batch), self._max_examples)
        return summarize_tables(self.tables, per_layer=self._per_layer)

    def state_dict(self) -> dict[str, Any]:
        """Return the step count and the history, for a training checkpoint."""
        return {"num_steps": self.num_steps, "history": list(self.history)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the step count and the history from `state_dict`."""
        self.num_steps = state["num_steps"]
        self.history = list(state["history"])

    def _advance(self, step: int) -> bool:
        """Set the step count, which may repeat or jump, and return whether a measurement is due."""
        previous, self.num_steps = self.num_steps, step
        if step < previous or not self._is_checked:  # training was rolled back or resumed
            previous = step - 1
        return step // self.every > previous // self.every

    def _select_batches(self, batch: Any) -> list[Any]:
        if self._batches is not None:
            return self._batches
        if batch is None:
            raise UserError(
                "the outlier monitor has no batch to measure on",
                "pass the step's batch, or create the monitor with batches=...",
            )
        return [copy_batch(batch)]

    def _measure_tables(self, batches: Sequence[Any], max_examples: int) -> dict[str, Any]:
        with borrow_model(self._model, seed=0) as model:
            examples = build_calibration_data(batches, model, max_examples)
            forward = None
            if isinstance(examples, UserBatches):
                run = Run("quant.probe", ProbeConfig(ckpt=Path(IN_MEMORY_KIND)))
                forward = inspect_module_output(model, examples, "features", run).bind(model)
            tables = _build_tables(Prober(model, examples, forward=forward))
        for note in examples.notes:
            if isinstance(note, PaddingNote) and note not in self._notes:
                self._notes.add(note)
                warnings.warn(f"outlier monitor: {note}", stacklevel=4)
        return tables


def read_fixed_batches(batches: Any) -> list[Any]:
    """Copy the batches that a monitor reuses, without advancing the global random state."""
    with seed_global_rngs(0):
        return take_batches(batches, MAX_FIXED_BATCHES)[0]


def _build_tables(prober: Prober) -> dict[str, Any]:
    """Run the probe's first pass and return the tables that it determines."""
    calibration = calibrate(prober)
    layers = []
    for name in prober.linears:
        gains_I = prober.wiring.gains.get(prober.wiring.fed_by[name])
        layers.append(
            {
                "name": name,
                **calibration.inputs.by_name[name].row(),
                "gain_std": None if gains_I is None else gain_std(gains_I),
            }
        )
    if all(row["max_abs"] is None for row in layers):
        raise UserError(f"{type(prober.model).__name__} used no layer that can be measured")
    return {
        "layers": layers,
        "outliers": build_outlier_rows(calibration.inputs),
        "massive": calibration.residual.build_massive_rows(),
        "residual": calibration.residual.build_maximum_rows(),
    }


def summarize_tables(tables: Mapping[str, Any], *, per_layer: bool) -> dict[str, float]:
    """Reduce the probe's tables to scalars. Metrics that do not apply to the model are omitted."""
    metrics: dict[str, float] = {}
    layer_metrics: dict[str, float] = {}
    for column in (*LAYER_METRICS, "num_outlier_features"):
        values = {
            row["name"]: float(row[column])
            for row in tables["layers"]
            if row[column] is not None and not math.isnan(row[column])
        }
        layer_metrics |= {f"{column}/{name}": value for name, value in values.items()}
        if values and column == "max_abs":
            metrics[column] = max(values.values())
        elif values and column in LAYER_METRICS:
            metrics[f"{column}_mean"] = statistics.fmean(values.values())
            metrics[f"{column}_max"] = max(values.values())
    rule = next(row for row in tables["outliers"] if row["rule"] == LLM_INT8_RULE)
    if rule["sites"]:
        metrics["num_outlier_features"] = float(len(rule["pooled"]))
    if tables["residual"]:
        metrics["residual_max_abs"] = max(row["max_abs"] for row in tables["residual"])
        metrics["num_massive_features"] = float(len({row["feature"] for row in tables["massive"]}))
    if per_layer:
        metrics |= {f"layers/{name}": value for name, value in layer_metrics.items()}
    return {f"{METRIC_PREFIX}{name}": value for name, value in metrics.items()}
