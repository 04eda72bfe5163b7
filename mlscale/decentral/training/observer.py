"""What is measured of all replicas at the end of an epoch, and the model of their mean parameters.

Shape letters: N replicas; P parameters; K parameter tensors.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn

from mlscale.core.checkpoints import checkpoint_steps, load_arrays
from mlscale.core.seeding import generator
from mlscale.core.tasks.base import evaluate
from mlscale.decentral.algorithms.fits import MANY_ROUNDS
from mlscale.decentral.exchange.flat import Layout
from mlscale.decentral.training.dispersion import MEASURES

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.core.runs import Run
    from mlscale.core.tasks.base import Task
    from mlscale.decentral.training.setup import Setup

STATISTICS_EXAMPLES = 2_000
STATISTICS_BATCH = 200


@dataclass(frozen=True, slots=True)
class RankReport:
    """What one replica says at the end of an epoch.

    Args:
        rank: Which.
        loss: Mean loss of its batches.
        accuracy: Share of the test targets that it gets right; None where it was not measured.
        sent_bytes: Bytes it has sent in the epoch.
        waited_s: Seconds it waited for others.
        seconds: Seconds the epoch took, evaluation apart.
    """

    rank: int
    loss: float
    accuracy: float | None
    sent_bytes: float
    waited_s: float
    seconds: float


class Observer:
    """Logs one record for each epoch.

    Attributes:
        mean_model: The model of the mean parameters, as of the last epoch.
        has_measured: Whether any epoch was taken.
    """

    def __init__(self, setup: Setup, run: Run, device: str = "cpu") -> None:
        self._setup, self._run = setup, run
        self.mean_model = MeanModel(setup.task, setup.config.seed, device)
        self.has_measured = False

    def take(
        self,
        epoch: int,
        reports: Sequence[RankReport],
        x_NP: NDArray[np.float32],
        norms_NK: NDArray[np.float32],
    ) -> dict[str, Any]:
        """Measure and log an epoch.

        Args:
            epoch: From 0.
            reports: Of the replicas that are left.
            x_NP: (N, P) their parameters after the last mixing.
            norms_NK: (N, K) norms of their tensors before it.

        Returns:
            The record.
        """
        setup = self._setup
        self.has_measured = True
        # The mean model on the test examples, and the replicas by themselves.
        mean_P = x_NP.mean(axis=0, dtype=np.float64).astype(np.float32)
        loss, accuracy = self.mean_model.evaluate(mean_P)
        accuracies = [report.accuracy for report in reports if report.accuracy is not None]
        # From how many others each replica received.
        steps = setup.steps_per_epoch
        round_at, first = setup.round_at, epoch * steps
        num_rounds = min(steps, setup.topology.graph_of(epoch).period or MANY_ROUNDS)
        degrees = [round_at(first + k).degrees.max() for k in range(num_rounds)]
        record = {
            "epoch": epoch + 1,
            "step": (epoch + 1) * steps,
            "lr": setup.lr((epoch + 1) * steps - 1),
            "train_loss": float(np.mean([report.loss for report in reports])),
            "test_loss": loss,
            "accuracy": accuracy,
            "local_accuracy": float(np.mean(accuracies)) if accuracies else None,
            "local_accuracy_min": min(accuracies, default=None),
            "local_accuracy_max": max(accuracies, default=None),
            **self._apart(x_NP, norms_NK),
            "neighbours": float(np.mean(degrees)),
            "replicas": len(reports),
            "sent_bytes_per_step": float(np.mean([r.sent_bytes for r in reports])) / steps,
            "waited_s": float(np.mean([report.waited_s for report in reports])),
            "seconds": max(report.seconds for report in reports),
        }
        record |= setup.task.derived(loss)
        self._run.log(record)
        self._show(record)
        return record

    def _apart(self, x_NP: NDArray[np.float32], norms_NK: NDArray[np.float32]) -> dict[str, float]:
        """Return how far apart replicas are."""
        norms = norms_NK.astype(np.float64)
        with np.errstate(invalid="ignore", over="ignore"):  # of replicas about to diverge
            return {
                "disagreement": disagreement(x_NP),
                **{name: float(np.mean(measure(norms))) for name, measure in MEASURES.items()},
                **self.by_tensor(norms),
            }

    def by_tensor(self, norms_NK: NDArray[np.float64]) -> dict[str, float]:
        """Return measures of single tensors for the record of an epoch: none."""
        return {}

    def _show(self, record: dict[str, Any]) -> None:
        local = record["local_accuracy"]
        replicas = "" if local is None else f" (replicas {100 * local:.1f})"
        text = (
            f"loss {record['train_loss']:.3g}, accuracy {100 * record['accuracy']:.1f} %"
            f"{replicas}, disagreement {record['disagreement']:.2g}"
        )
        self._run.reporter.progress(record["epoch"], self._setup.config.epochs, text)


def disagreement(x_NP: NDArray[np.float32]) -> float:
    """Return the mean squared distance of replicas from their mean, (1/N) sum |x_i - mean|^2."""
    centred_NP = x_NP - x_NP.mean(axis=0, keepdims=True)
    return float(np.square(centred_NP, dtype=np.float64).sum() / len(x_NP))


class MeanModel:
    """Evaluates mean parameters and exports them.

    Running statistics of batch norm are those of no replica: they are computed anew from training
    examples that go through the mean model.
    """

    def __init__(self, task: Task, seed: int, device: str = "cpu") -> None:
        self._task, self._device, self._seed = task, device, seed
        self._model = task.make_model(seed).to(device)
        self.layout = Layout.of(self._model)
        self._norms = [
            part
            for part in self._model.modules()
            if isinstance(part, nn.modules.batchnorm._BatchNorm)
        ]

    def load(self, mean_P: NDArray[np.float32]) -> None:
        """Take mean parameters."""
        parameters = dict(self._model.named_parameters())
        with torch.no_grad():
            for name, view in self.layout.named(torch.from_numpy(mean_P)).items():
                parameters[name].copy_(view)
        if self._norms:
            self._recompute_statistics()

    def evaluate(self, mean_P: NDArray[np.float32]) -> tuple[float, float]:
        """Return loss and share of right targets on the test examples."""
        self.load(mean_P)
        self._model.eval()

        def outputs(x_B: Tensor) -> Iterator[Tensor]:
            with torch.no_grad():
                yield self._model(x_B)

        losses, accuracies = evaluate(self._task, self._task.test, outputs, 1, self._device)
        return losses[0], accuracies[0]

    def exported(self) -> bytes:
        """Return the model's state as a safetensors file."""
        from safetensors.torch import save

        state = self._model.state_dict()
        seen: set[int] = set()
        own = {}
        for name, tensor in state.items():  # shared tensors once, as safetensors wants it
            if tensor.data_ptr() in seen and tensor.numel():
                continue
            seen.add(tensor.data_ptr())
            own[name] = tensor.cpu().contiguous()
        return save(own, metadata={"format": "pt"})

    def _recompute_statistics(self) -> None:
        import numpy as np

        momenta = [norm.momentum for norm in self._norms]
        for norm in self._norms:
            norm.reset_running_stats()
            norm.momentum = None  # a plain mean over the batches
        self._model.train()
        count = min(STATISTICS_EXAMPLES, len(self._task.train))
        chosen = np.linspace(0, len(self._task.train) - 1, count).astype(np.int64)
        # In no order: folders of images come class by class, and a batch is to have all of them.
        chosen = generator(self._seed, "statistics").permutation(chosen)
        with torch.no_grad():
            for first in range(0, count, STATISTICS_BATCH):
                x_B, _ = self._task.train.take(chosen[first : first + STATISTICS_BATCH])
                self._model(x_B.to(self._device))
        for norm, momentum in zip(self._norms, momenta, strict=True):
            norm.momentum = momentum


def kept_mean(folder: Path) -> NDArray[np.float32]:
    """Return the mean (P,) over the replicas whose newest checkpoint is the newest of all.

    Args:
        folder: With a checkpoint of all replicas, or with a folder of them for each.

    Raises:
        UserError: There is none, or it is damaged.
    """
    folders = sorted(folder.glob("rank-*")) or [folder]
    newest = {one: max(checkpoint_steps(one), default=0) for one in folders}
    last = max(newest.values())
    rows = [load_arrays(one, last, "x")[""] for one in folders if newest[one] == last]
    x_NP = np.concatenate([np.atleast_2d(row) for row in rows])
    mean_P: NDArray[np.float32] = x_NP.mean(axis=0, dtype=np.float64).astype(np.float32)
    return mean_P
