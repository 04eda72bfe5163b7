"""Per-epoch evaluation and logging of the replicas and of their parameter average (mean model).

Shape letters: N replicas; P parameters; K parameter tensors.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn

from mlscale.core.checkpoints import list_checkpoint_steps, load_checkpoint_arrays
from mlscale.core.seeding import make_rng
from mlscale.core.tasks.base import evaluate_models
from mlscale.decentral.algorithms.compatibility import NUM_RANDOM_ROUNDS_CHECKED
from mlscale.decentral.exchange.flat import ParameterLayout
from mlscale.decentral.training.dispersion import DISPERSION_METRICS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.core.runs import Run
    from mlscale.core.tasks.base import Task
    from mlscale.decentral.training.setup import TrainingSetup

BATCH_NORM_CALIBRATION_EXAMPLES = 2_000
BATCH_NORM_CALIBRATION_BATCH_SIZE = 200


@dataclass(frozen=True, slots=True)
class ReplicaEpochReport:
    """One replica's statistics for an epoch.

    Attributes:
        loss: Mean training loss.
        accuracy: Test accuracy as a fraction, or None if the replica was not evaluated.
        sent_bytes: Bytes sent during the epoch.
        waited_s: Seconds spent waiting for other ranks.
        seconds: Duration of the epoch, excluding evaluation.
    """

    rank: int
    loss: float
    accuracy: float | None
    sent_bytes: float
    waited_s: float
    seconds: float


class EpochEvaluator:
    """Evaluates the replicas after each epoch and logs one record.

    Attributes:
        mean_model: The model with the averaged parameters of the last logged epoch.
        has_logged: Whether this process has logged any epoch.
    """

    def __init__(self, setup: TrainingSetup, run: Run, device: str = "cpu") -> None:
        self._setup, self._run = setup, run
        self.mean_model = MeanModel(setup.task, setup.config.seed, device)
        self.has_logged = False

    def log_epoch(
        self,
        epoch: int,
        reports: Sequence[ReplicaEpochReport],
        x_NP: NDArray[np.float32],
        norms_NK: NDArray[np.float32],
    ) -> dict[str, Any]:
        """Evaluate the mean model, then log and return the epoch's record.

        Args:
            epoch: The zero-based epoch.
            reports: The reports of the surviving replicas.
            x_NP: (N, P) parameters after the last gossip round.
            norms_NK: (N, K) tensor norms before the last gossip round.
        """
        setup = self._setup
        self.has_logged = True
        # Test metrics of the mean model and of the individual replicas.
        mean_P = x_NP.mean(axis=0, dtype=np.float64).astype(np.float32)
        loss, accuracy = self.mean_model.evaluate(mean_P)
        accuracies = [report.accuracy for report in reports if report.accuracy is not None]
        # Maximum in-degree of each gossip round.
        steps = setup.steps_per_epoch
        get_mixing, first_step = setup.get_mixing, epoch * steps
        num_rounds = min(
            steps, setup.topology.get_epoch_graph(epoch).period or NUM_RANDOM_ROUNDS_CHECKED
        )
        degrees = [get_mixing(first_step + k).degrees.max() for k in range(num_rounds)]
        record = {
            "epoch": epoch + 1,
            "step": (epoch + 1) * steps,
            "lr": setup.get_lr((epoch + 1) * steps - 1),
            "train_loss": float(np.mean([report.loss for report in reports])),
            "test_loss": loss,
            "accuracy": accuracy,
            "local_accuracy": float(np.mean(accuracies)) if accuracies else None,
            "local_accuracy_min": min(accuracies, default=None),
            "local_accuracy_max": max(accuracies, default=None),
            **self._compute_dispersion(x_NP, norms_NK),
            "neighbours": float(np.mean(degrees)),
            "replicas": len(reports),
            "sent_bytes_per_step": float(np.mean([r.sent_bytes for r in reports])) / steps,
            "waited_s": float(np.mean([report.waited_s for report in reports])),
            "seconds": max(report.seconds for report in reports),
        }
        record |= setup.task.derived(loss)
        self._run.log(record)
        self._show_progress(record)
        return record

    def _compute_dispersion(
        self, x_NP: NDArray[np.float32], norms_NK: NDArray[np.float32]
    ) -> dict[str, float]:
        """Compute the consensus distance and the dispersion of tensor norms across replicas."""
        norms = norms_NK.astype(np.float64)
        with np.errstate(invalid="ignore", over="ignore"):  # replicas may be about to diverge
            return {
                "disagreement": compute_consensus_distance(x_NP),
                **{
                    name: float(np.mean(metric(norms)))
                    for name, metric in DISPERSION_METRICS.items()
                },
                **self.compute_tensor_metrics(norms),
            }

    def compute_tensor_metrics(self, norms_NK: NDArray[np.float64]) -> dict[str, float]:
        """Return per-tensor metrics for the epoch's record. The default is empty."""
        return {}

    def _show_progress(self, record: dict[str, Any]) -> None:
        local = record["local_accuracy"]
        replicas = "" if local is None else f" (replicas {100 * local:.1f})"
        text = (
            f"loss {record['train_loss']:.3g}, accuracy {100 * record['accuracy']:.1f}%"
            f"{replicas}, consensus distance {record['disagreement']:.2g}"
        )
        self._run.reporter.progress(record["epoch"], self._setup.config.epochs, text)


def compute_consensus_distance(x_NP: NDArray[np.float32]) -> float:
    """Compute the consensus distance, (1/N) sum_i ||x_i - mean||^2."""
    centered_NP = x_NP - x_NP.mean(axis=0, keepdims=True)
    return float(np.square(centered_NP, dtype=np.float64).sum() / len(x_NP))


class MeanModel:
    """The model with the replicas' averaged parameters, for evaluation and export.

    Batch norm statistics are recomputed by passing training examples through the averaged model,
    because no replica's statistics match it.
    """

    def __init__(self, task: Task, seed: int, device: str = "cpu") -> None:
        self._task, self._device, self._seed = task, device, seed
        self._model = task.make_model(seed).to(device)
        self.layout = ParameterLayout.from_model(self._model)
        self._norms = [
            module
            for module in self._model.modules()
            if isinstance(module, nn.modules.batchnorm._BatchNorm)
        ]

    def load_parameters(self, mean_P: NDArray[np.float32]) -> None:
        """Load averaged parameters, and recompute the batch norm statistics."""
        parameters = dict(self._model.named_parameters())
        with torch.no_grad():
            for name, view in self.layout.named_views(torch.from_numpy(mean_P)).items():
                parameters[name].copy_(view)
        if self._norms:
            self._recompute_statistics()

    def evaluate(self, mean_P: NDArray[np.float32]) -> tuple[float, float]:
        """Load averaged parameters, and return their test loss and accuracy."""
        self.load_parameters(mean_P)
        self._model.eval()

        def outputs(x_B: Tensor) -> Iterator[Tensor]:
            with torch.no_grad():
                yield self._model(x_B)

        losses, accuracies = evaluate_models(self._task, self._task.test, outputs, 1, self._device)
        return losses[0], accuracies[0]

    def to_safetensors(self) -> bytes:
        """Serialize the model's state dict in safetensors format."""
        from safetensors.torch import save

        state = self._model.state_dict()
        seen: set[int] = set()
        tensors = {}
        for name, tensor in state.items():  # safetensors rejects duplicate tied tensors
            if tensor.data_ptr() in seen and tensor.numel():
                continue
            seen.add(tensor.data_ptr())
            tensors[name] = tensor.cpu().contiguous()
        return save(tensors, metadata={"format": "pt"})

    def _recompute_statistics(self) -> None:
        momenta = [norm.momentum for norm in self._norms]
        for norm in self._norms:
            norm.reset_running_stats()
            norm.momentum = None  # cumulative average over the batches
        self._model.train()
        count = min(BATCH_NORM_CALIBRATION_EXAMPLES, len(self._task.train))
        indices = np.linspace(0, len(self._task.train) - 1, count).astype(np.int64)
        # Shuffle: image directories are sorted by class, and each batch should cover all classes.
        indices = make_rng(self._seed, "statistics").permutation(indices)
        with torch.no_grad():
            for start in range(0, count, BATCH_NORM_CALIBRATION_BATCH_SIZE):
                x_B, _ = self._task.train.take(
                    indices[start : start + BATCH_NORM_CALIBRATION_BATCH_SIZE]
                )
                self._model(x_B.to(self._device))
        for norm, momentum in zip(self._norms, momenta, strict=True):
            norm.momentum = momentum


def load_mean_parameters(directory: Path) -> NDArray[np.float32]:
    """Load and average the parameters (P,) of the replicas that have the newest checkpoint.

    Args:
        directory: Contains either checkpoints of all replicas or one subdirectory per replica.

    Raises:
        UserError: The checkpoint is missing or corrupt.
    """
    directories = sorted(directory.glob("rank-*")) or [directory]
    newest = {path: max(list_checkpoint_steps(path), default=0) for path in directories}
    last = max(newest.values())
    rows = [
        load_checkpoint_arrays(path, last, "x")[""] for path in directories if newest[path] == last
    ]
    x_NP = np.concatenate([np.atleast_2d(row) for row in rows])
    mean_P: NDArray[np.float32] = x_NP.mean(axis=0, dtype=np.float64).astype(np.float32)
    return mean_P
