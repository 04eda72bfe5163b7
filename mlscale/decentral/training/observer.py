"""Per-epoch evaluation and logging of the replicas and of their parameter average (mean model).

Shape letters: N replicas; K parameter tensors.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Generator, Sequence
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray
from torch import nn

from mlscale.core.errors import WorkFailed
from mlscale.core.report.answers import NEXT_TOKEN_ACCURACY
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.runs.run import Run
from mlscale.core.system.torchrun import torchrun_world
from mlscale.decentral.algorithms.compatibility import NUM_RANDOM_ROUNDS_CHECKED
from mlscale.decentral.graphs.function_schedule import FunctionSchedule
from mlscale.decentral.training.checkpoints import ReplicaCheckpoints
from mlscale.decentral.training.dispersion import compute_dispersion
from mlscale.decentral.training.epochs import ReplicaEpochReport
from mlscale.decentral.training.graph_function import add_logged_dispersions
from mlscale.decentral.training.mean_model import CheckpointStates, MeanModel, ReplicaStates
from mlscale.decentral.training.setup import TrainingSetup
from mlscale.supervised.tasks.baselines import predicts_next_token
from mlscale.supervised.tasks.reference_scores import InitialLoss
from mlscale.supervised.tasks.saving import report_saved_model, serialize_model

EVALUATION_PROGRESS_INTERVAL_S = 0.5


class EpochEvaluator:
    """Evaluates the mean model after each epoch and logs one record.

    Args:
        setup: The task, data partition and graphs.
        run: Receives the records and the progress, and names the compute device.
        model: A model of the task, which becomes the mean model.

    Attributes:
        mean_model: The average of the replicas in the last logged epoch.
        rejects_any_divergence: Whether non-finite outputs also end the run before the last epoch.
        final_files: The files of the final model, if a replica has exported it.
        initial_loss: The test loss of pretrained weights.
        delegates_initial_loss: Whether the first replica's process is to measure it.
    """

    rejects_any_divergence = False

    def __init__(self, setup: TrainingSetup, run: Run, model: nn.Module) -> None:
        self._setup = setup
        self._run = run
        self.num_trained_values = sum(p.numel() for p in model.parameters() if p.requires_grad)
        self.mean_model = MeanModel(setup, model, run.device)
        self._has_model = False
        self.final_files: dict[str, bytes] = {}
        self.initial_loss = InitialLoss(setup.task, run)
        self.delegates_initial_loss = False
        return_freed_memory()

    def measure_initial_loss(self) -> None:
        """Evaluate pretrained weights, unless only worker processes have their frozen part."""
        if not self.initial_loss.is_pending:
            return
        config = self._setup.config
        has_workers = config.engine != "simulate" and not (config.elastic or torchrun_world())
        if has_workers and self._setup.task.shares_frozen_weights:
            self.delegates_initial_loss = True
            return
        evaluation = self.mean_model.evaluate_initial_weights()
        self.initial_loss.record(self.run_with_progress(-1, evaluation))
        return_freed_memory()

    def log_epoch(
        self,
        epoch: int,
        reports: Sequence[ReplicaEpochReport],
        states: ReplicaStates,
        norms_NK: NDArray[np.floating],
    ) -> dict[str, Any]:
        """Average the replicas, evaluate the mean model, then log and return the epoch's record.

        Args:
            epoch: The zero-based epoch.
            reports: The reports of the surviving replicas.
            states: Their parameters and buffers after the last gossip round.
            norms_NK: (N, K) tensor norms before the last gossip round.
        """
        distance = self.run_with_progress(epoch, self.mean_model.load(states))
        metrics = self.run_with_progress(epoch, self.evaluate_mean_model(epoch))
        return self.write_record(epoch, reports, metrics, distance, norms_NK)

    def evaluate_mean_model(self, epoch: int) -> Generator[None, None, dict[str, float]]:
        """Return the test metrics of the loaded mean model, yielding after each batch.

        Raises:
            DivergenceError: Its outputs are not finite after the last epoch.
        """
        yield from self.mean_model.recompute_statistics()
        metrics = yield from self.mean_model.evaluate(epoch, is_final=self.is_final(epoch))
        self._has_model = True
        return_freed_memory()
        return metrics

    def is_final(self, epoch: int) -> bool:
        """Return whether non-finite outputs after a zero-based epoch end the run."""
        return self.rejects_any_divergence or epoch + 1 == self._setup.config.epochs

    def show_evaluation[T](
        self, epoch: int, work: Generator[None, None, T]
    ) -> Generator[None, None, T]:
        """Wrap a part of an epoch's evaluation, so that it reports progress while it runs."""
        shown_s = time.monotonic()
        while True:
            try:
                next(work)
            except StopIteration as finished:
                return cast("T", finished.value)
            if time.monotonic() - shown_s >= EVALUATION_PROGRESS_INTERVAL_S:
                shown_s = time.monotonic()
                self._run.reporter.progress(epoch + 1, self._setup.config.epochs, "evaluating")
            yield

    def run_with_progress[T](self, epoch: int, work: Generator[None, None, T]) -> T:
        """Run a part of an epoch's evaluation while reporting progress, and return its result."""
        pieces = self.show_evaluation(epoch, work)
        while True:
            try:
                next(pieces)
            except StopIteration as finished:
                return cast("T", finished.value)

    def write_record(
        self,
        epoch: int,
        reports: Sequence[ReplicaEpochReport],
        metrics: dict[str, float],
        distance: float,
        norms_NK: NDArray[np.floating],
    ) -> dict[str, Any]:
        """Log and return a record, given the mean model's metrics and the consensus distance."""
        setup = self._setup
        key = self._setup.score_key
        scores = [report.score for report in reports if report.score is not None]
        if setup.mean_model_equals_replicas:
            scores = [metrics[key]] * len(setup.get_evaluated_ranks(epoch))
        steps = setup.steps_per_epoch
        test_scores = {
            **metrics,
            f"local_{key}": float(np.mean(scores)) if scores else None,
            f"local_{key}_min": min(scores, default=None),
            f"local_{key}_max": max(scores, default=None),
        }
        waits_s = [report.waited_s for report in reports if report.waited_s is not None]
        record = {
            "epoch": epoch + 1,
            "step": (epoch + 1) * steps,
            "lr": setup.get_lr((epoch + 1) * steps - 1),
            "train_loss": float(np.mean([report.loss for report in reports])),
            **(test_scores if setup.task.reports_test_scores else {}),
            "disagreement": distance,
            **self._compute_dispersion(norms_NK.astype(np.float64)),
            **self._describe_graphs(epoch),
            "replicas": len(reports),
            "sent_bytes_per_step": float(np.mean([r.sent_bytes for r in reports])) / steps,
            "waited_s": float(np.mean(waits_s)) if waits_s else None,
            "seconds": max(report.seconds for report in reports),
        }
        if setup.task.reports_test_scores:
            record |= setup.task.derived(metrics["test_loss"])
        self._run.log(record)
        self._show_progress(record)
        return record

    def load_final_model(self, states: ReplicaStates) -> None:
        """Make the replicas' average the result of `get_final_model`."""
        last_epoch = self._setup.config.epochs - 1
        self.run_with_progress(last_epoch, self.mean_model.load(states))
        self.run_with_progress(last_epoch, self.mean_model.recompute_statistics())
        self._has_model = True

    def get_final_model(self) -> nn.Module:
        """Return the mean model after the last epoch, which an earlier process may have trained.

        Raises:
            UserError: The last checkpoint is corrupt.
        """
        if self._run.path is not None and not self._has_model:
            self.load_final_model(self._read_last_checkpoint())
        if not self._has_model and self._setup.task.shares_frozen_weights:
            raise WorkFailed("the replicas could not export the model", "check the free disk space")
        return self.mean_model.model.eval()

    def serialize_final_model(self) -> dict[str, bytes]:
        """Return the files of the final mean model by relative path."""
        return self.final_files or serialize_model(
            self._setup.task, self.get_final_model(), self._run.note
        )

    def save_final_model(self) -> None:
        """Write the final mean model to the run directory."""
        for name, content in self.serialize_final_model().items():
            self._run.write(name, content)
        report_saved_model(self._run)

    def compute_tensor_metrics(self, norms_NK: NDArray[np.float64]) -> dict[str, float]:
        """Return per-tensor metrics for the epoch's record. The default is empty."""
        return {}

    def _read_last_checkpoint(self) -> CheckpointStates:
        config = self._setup.config
        root = self._run.path
        assert root is not None  # noqa: S101 - checked by the caller
        is_simulated = config.engine == "simulate"
        directories = [
            ReplicaCheckpoints(root / "checkpoints", rank).epoch_dir / str(config.epochs)
            for rank in ([None] if is_simulated else range(config.gpus))
        ]
        survivors = [directory for directory in directories if directory.is_dir()]
        num_replicas = config.gpus if is_simulated else len(survivors)
        return CheckpointStates(survivors, num_replicas, stacked=is_simulated)

    def _compute_dispersion(self, norms_NK: NDArray[np.float64]) -> dict[str, float]:
        """Compute the dispersion of tensor norms across replicas."""
        with np.errstate(invalid="ignore", over="ignore"):  # replicas may be about to diverge
            return compute_dispersion(norms_NK)._asdict() | self.compute_tensor_metrics(norms_NK)

    def _describe_graphs(self, epoch: int) -> dict[str, Any]:
        """Return the mean of the rounds' maximum in-degrees, and the name of a function's graph."""
        topology = self._setup.topology
        steps = self._setup.steps_per_epoch
        first_step = epoch * steps
        if isinstance(topology, FunctionSchedule):
            add_logged_dispersions(topology, self._run.records)
            topology.advance(first_step + steps - 1)
            summary = topology.summaries[epoch]
            return {"neighbors": summary.degree, "graph_name": summary.name}
        get_mixing = self._setup.get_mixing
        period = topology.get_epoch_graph(epoch).period or NUM_RANDOM_ROUNDS_CHECKED
        degrees = [get_mixing(first_step + k).degrees.max() for k in range(min(steps, period))]
        return {"neighbors": float(np.mean(degrees))}

    @functools.cached_property
    def _accuracy_name(self) -> str:
        return NEXT_TOKEN_ACCURACY if predicts_next_token(self._setup.task) else "accuracy"

    def _show_progress(self, record: dict[str, Any]) -> None:
        key = self._setup.score_key
        mean = record.get(key)
        local = record.get(f"local_{key}")
        if mean is None:
            score = "no test score"
        elif key == "accuracy":
            score = f"{self._accuracy_name} {100 * mean:.1f}%"
            score += "" if local is None else f" (replicas {100 * local:.1f})"
        else:
            score = f"test loss {mean:.3g}" + ("" if local is None else f" (replicas {local:.3g})")
        text = (
            f"loss {record['train_loss']:.3g}, {score}, "
            f"consensus distance {record['disagreement']:.2g}"
        )
        self._run.reporter.progress(record["epoch"], self._setup.config.epochs, text)
