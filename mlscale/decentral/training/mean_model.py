"""The mean model: the average of all replicas, which is evaluated and exported.

Parameters are averaged in chunks, so the memory for that does not grow with the model.

Shape letters: N replicas; P parameters; C parameters of a chunk.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.core.runs.checkpoints import CHECKPOINT_TENSORS_FILE
from mlscale.core.seeding import derive_seed, make_rng
from mlscale.core.training.modes import BATCH_NORM_TYPES, TrainingModes, is_norm_statistic
from mlscale.core.training.precision import autocast
from mlscale.decentral.exchange.flat import FlatModel, ParameterLayout, upcast_half
from mlscale.decentral.training.checkpoints import ReplicaCheckpoints
from mlscale.decentral.training.randomness import seed_model_rngs
from mlscale.decentral.training.replica import set_buffer
from mlscale.decentral.training.setup import TrainingSetup
from mlscale.decentral.training.trainer import EVAL_PARAMETERS_KEY, Replicas
from mlscale.supervised.distributed.tensor_specs import describe_parameters
from mlscale.supervised.tasks.base import TrainingTask
from mlscale.supervised.tasks.evaluation import iter_evaluation
from mlscale.supervised.tasks.loader import BatchLoader, BatchRequest
from mlscale.supervised.tasks.validation_split import get_validation_loss, make_validation_task

BATCH_NORM_CALIBRATION_EXAMPLES = 2_000
BATCH_NORM_CALIBRATION_BATCH_SIZE = 200
"""For built-in tasks. Other models use the training batch size, which is known to fit in memory."""
CHUNK_ELEMENTS = 2**20
"""The number of values that are averaged at a time, over all replicas."""
MIN_CHUNK_WIDTH = 2**14


class ReplicaStates(Protocol):
    """Reads the parameters and buffers of all replicas, piece by piece."""

    @property
    def num_replicas(self) -> int:
        """N."""

    def read_parameters(self, part: slice) -> Tensor:
        """Return a slice (N, C) of the flat parameters, on the CPU."""

    def read_buffer(self, name: str) -> Sequence[Tensor]:
        """Return each replica's value of a buffer, on the CPU. It is empty if there is none."""


class SimulatedStates:
    """The states of replicas that are all in this process. See `ReplicaStates`."""

    def __init__(self, replicas: Replicas) -> None:
        self._x_NP = replicas.x.detach()
        self._buffers = replicas.buffers()
        if self._x_NP.ndim == 1:  # a single replica
            self._x_NP = self._x_NP.unsqueeze(0)
            self._buffers = {name: value.unsqueeze(0) for name, value in self._buffers.items()}
        self.num_replicas = len(self._x_NP)

    def read_parameters(self, part: slice) -> Tensor:
        """Return a slice (N, C) of the flat parameters."""
        return self._x_NP[:, part].cpu()

    def read_buffer(self, name: str) -> Sequence[Tensor]:
        """Return each replica's value of a buffer."""
        return self._buffers[name].cpu().unbind() if name in self._buffers else ()


class CheckpointStates:
    """The states of replicas in checkpoint directories. See `ReplicaStates`.

    A file is reopened for each read, because the pages of an open one stay mapped in memory.

    Args:
        directories: One checkpoint per replica, or the one checkpoint of a simulation.
        num_replicas: N.
        stacked: Whether the checkpoint is that of a simulation.

    Raises:
        UserError: From any method, if a checkpoint is missing or corrupt.
    """

    def __init__(
        self, directories: Sequence[Path], num_replicas: int, *, stacked: bool = False
    ) -> None:
        self._directories = directories
        self._stacked = stacked
        self.num_replicas = num_replicas

    def read_parameters(self, part: slice) -> Tensor:
        """Return a slice (N, C) of the flat parameters."""
        return torch.stack(self.read(EVAL_PARAMETERS_KEY, part) or self.read("x", part))

    def read_buffer(self, name: str) -> Sequence[Tensor]:
        """Return each replica's value of a buffer."""
        return self.read(f"buffers/{name}")

    def read(self, key: str, part: slice | None = None) -> list[Tensor]:
        """Return each replica's value of a checkpoint tensor, or a slice of its last dimension."""
        values: list[Tensor] = []
        for directory in self._directories:
            try:
                with safe_open(directory / CHECKPOINT_TENSORS_FILE, framework="pt") as file:
                    if key in file.keys():  # noqa: SIM118 - not a mapping
                        tensor = (
                            file.get_tensor(key) if part is None else file.get_slice(key)[..., part]
                        )
                        values += tensor.clone().unbind() if self._stacked else [tensor.clone()]
            except (OSError, SafetensorError) as error:
                raise UserError(f"{directory} is not a readable checkpoint: {error}") from None
        return values


def read_epoch_states(root: Path, ranks: Iterable[int], epoch: int) -> CheckpointStates:
    """Return the states that replica processes have saved under `root` after a zero-based epoch."""
    directories = [ReplicaCheckpoints(root, rank).epoch_dir / str(epoch + 1) for rank in ranks]
    return CheckpointStates(directories, len(directories))


def split_into_chunks(num_parameters: int, num_replicas: int) -> list[slice]:
    """Return the slices in which the flat parameters are read and averaged."""
    width = max(CHUNK_ELEMENTS // num_replicas, MIN_CHUNK_WIDTH)
    starts = range(0, num_parameters, width)
    return [slice(start, min(start + width, num_parameters)) for start in starts]


def list_persistent_buffers(model: nn.Module) -> list[str]:
    """Return the names of the buffers that are part of a model's state dict."""
    saved = model.state_dict()
    return [name for name, _ in model.named_buffers() if name in saved]


def compute_consensus_distance(x_NP: NDArray[np.floating]) -> float:
    """Compute the consensus distance, (1/N) sum_i ||x_i - mean||^2."""
    centered_NP = x_NP - x_NP.mean(axis=0, keepdims=True)
    return float(np.square(centered_NP, dtype=np.float64).sum() / len(x_NP))


def merge_buffer(model: nn.Module, name: str, values: Sequence[Tensor]) -> Tensor:
    """Return the replicas' mean of a normalization statistic, and the first one's other buffers."""
    is_averaged = values[0].is_floating_point() and is_norm_statistic(model, name)
    return average_tensors(values) if is_averaged else values[0]


def average_tensors(values: Sequence[Tensor]) -> Tensor:
    """Return the mean of floating-point tensors, which is summed in float64."""
    first = values[0]
    total = torch.zeros_like(first, dtype=torch.float64)
    for value in values:
        total += value
    return total.div_(len(values)).to(first.dtype)


class MeanModel:
    """The model with the replicas' averaged parameters, and the buffers of `merge_buffer`.

    Averaged batch norm statistics do not match the average of different parameters, so they are
    recomputed from training examples. Layers that stay in eval mode keep their statistics.

    Args:
        setup: The task and configuration.
        model: A model of the task. It is moved to `device` and overwritten. A skeleton is replaced
            with a real model on first use.
        device: The compute device.

    Attributes:
        layout: The position of each parameter tensor in the flat vector.
        parameter_specs: The model's parameters, which the replicas must share.
        has_recomputed_statistics: Whether `recompute_statistics` has changed any.
    """

    def __init__(self, setup: TrainingSetup, model: nn.Module, device: str = "cpu") -> None:
        self.parameter_specs = describe_parameters(model)
        self.has_recomputed_statistics = False
        self._setup = setup
        self._device = device
        self.layout = ParameterLayout.from_model(model)
        self._model = None if next(model.parameters()).is_meta else self._bind(model.to(device))

    @property
    def model(self) -> nn.Module:
        """The module."""
        if self._model is None:
            setup = self._setup
            self._model = self._bind(setup.task.make_model(setup.config.seed, self._device))
        return self._model

    def _bind(self, model: nn.Module) -> nn.Module:
        flat = FlatModel(model)
        self._modes = TrainingModes([model])
        self._x_P = flat.x
        self._parameters = flat.parameters
        return model

    def load(self, states: ReplicaStates) -> Generator[None, None, float]:
        """Load the replicas' average, yielding regularly. Return their consensus distance."""
        model = self.model
        distance = 0.0
        for part in split_into_chunks(self.layout.num_parameters, states.num_replicas):
            x_NC = upcast_half(states.read_parameters(part)).numpy()
            with np.errstate(invalid="ignore", over="ignore"):  # replicas may be about to diverge
                mean_C = x_NC.mean(axis=0, dtype=np.float64).astype(x_NC.dtype)
                distance += compute_consensus_distance(x_NC)
            self._x_P[part].copy_(torch.from_numpy(mean_C))
            yield
        for parameter, view in zip(self._parameters, self.layout.views(self._x_P), strict=True):
            parameter.data = view  # a forward pass can replace it, e.g. in `flatten_parameters`
        for name in list_persistent_buffers(model):
            if values := states.read_buffer(name):
                set_buffer(model, name, merge_buffer(model, name, values))
        return distance

    def recompute_statistics(self) -> Generator[None]:
        """Recompute the batch norm statistics if that is needed, yielding after each batch."""
        setup = self._setup
        model = self.model
        self._modes.train()
        norms = [
            module
            for module in model.modules()
            if isinstance(module, BATCH_NORM_TYPES)
            and module.training
            and module.track_running_stats
            and module.momentum != 0
        ]
        if not norms or (setup.has_identical_replicas and setup.task.is_custom):
            return
        self.has_recomputed_statistics = True
        statistics = {id(buffer) for norm in norms for buffer in norm.buffers()}
        others = {
            name: buffer.clone()
            for name in list_persistent_buffers(model)
            if id(buffer := model.get_buffer(name)) not in statistics
        }
        momenta = [norm.momentum for norm in norms]
        for norm in norms:  # a cumulative average, whose first batch replaces the statistics
            norm.momentum = None
            norm.get_buffer("num_batches_tracked").zero_()
        yield from self._forward_training_examples()
        for norm, momentum in zip(norms, momenta, strict=True):
            norm.momentum = momentum
        for name, buffer in others.items():
            set_buffer(model, name, buffer)

    def evaluate(self, epoch: int, *, is_final: bool) -> Generator[None, None, dict[str, float]]:
        """Return the test metrics after a zero-based epoch, and a sweep's final validation loss.

        This yields after each batch. See `iter_evaluation`.
        """
        config = self._setup.config
        task = self._setup.task
        metrics = yield from self._evaluate(task, is_final=is_final)
        if config.holds_out_validation and epoch + 1 == config.epochs:
            validation = yield from self._evaluate(make_validation_task(task), is_final=False)
            metrics["validation_loss"] = get_validation_loss(validation)
        return metrics

    def evaluate_initial_weights(self) -> Generator[None, None, dict[str, float]]:
        """Return the test loss before the first `load`, yielding after each batch."""
        return self._evaluate(replace(self._setup.task, metrics={}), is_final=False)

    def _evaluate(
        self, task: TrainingTask, *, is_final: bool
    ) -> Generator[None, None, dict[str, float]]:
        config = self._setup.config
        with seed_model_rngs(derive_seed(config.seed, "evaluation"), self._device):
            (metrics,) = yield from iter_evaluation(
                task,
                [self.model.eval()],
                self._device,
                dtype=config.dtype,
                loader_workers=config.loader_workers,
                is_final=is_final,
            )
        return metrics

    def _forward_training_examples(self) -> Iterator[None]:
        config = self._setup.config
        task = self._setup.task
        count = min(BATCH_NORM_CALIBRATION_EXAMPLES, len(task.train))
        size = self._setup.batch_size if task.is_custom else BATCH_NORM_CALIBRATION_BATCH_SIZE
        indices = np.linspace(0, len(task.train) - 1, count).astype(np.int64)
        # Shuffle: image directories are sorted by class, and each batch should cover all classes.
        indices = make_rng(config.seed, "statistics").permutation(indices)
        if task.is_custom and count > size:
            count -= count % size  # batch norm rejects a last batch with one value per channel
        seed = derive_seed(config.seed, "statistics")
        requests = (
            BatchRequest(indices[start : start + size], derive_seed(seed, start))
            for start in range(0, count, size)
        )
        loader = BatchLoader(task, self._device, config.loader_workers)
        with loader, seed_model_rngs(seed, self._device):
            for batch in loader.iterate(requests):
                with torch.no_grad(), autocast(config.dtype, self._device):
                    task.forward(self.model, batch)
                yield
