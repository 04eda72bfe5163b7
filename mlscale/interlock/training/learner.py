"""The optimizer, learning rate schedule and training state of a pipeline stage, for all engines."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from mlscale.core.errors import UserError
from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.runs.checkpoints import load_checkpoint
from mlscale.core.runs.migration.checkpoint_keys import get_stored_parameters
from mlscale.core.seeding import RNG_KEY_PREFIX, derive_seed, get_rng_states, set_rng_states
from mlscale.core.streaming.tensor import LazyTensor, materialize
from mlscale.core.training.deferred import DeferredValues
from mlscale.core.training.modes import TrainingModes
from mlscale.core.training.optimizers import (
    PARAMETER_KEY_PREFIX,
    collect_training_state,
    load_training_state,
)
from mlscale.core.training.precision import make_grad_scaler
from mlscale.core.training.schedules import compute_warmup_decay_factor
from mlscale.core.training.step import ManagedOptimizer, build_optimizer, list_optimized_parameters
from mlscale.core.trees import map_instances
from mlscale.interlock.stage import PipelineStage, list_trainable
from mlscale.interlock.training.chunked_loss import enable_chunked_loss
from mlscale.interlock.training.remedies import suggest_remedy
from mlscale.interlock.training.setup import PartitionedNetwork, PipelineSetup
from mlscale.supervised.distributed.tensor_specs import check_same_tensors, find_new_parameter
from mlscale.supervised.tasks.continuation import copy_weights
from mlscale.supervised.tasks.user_optimizer import restrict_optimizer
from mlscale.supervised.training.divergence import LossMonitor
from mlscale.supervised.training.partial_loading import materialize_part

BUFFER_KEY_PREFIX = "buffer"
EVAL_KEY_PREFIX = "eval:"
"""Marks the weights for evaluation in a checkpoint, if they differ from the trained ones."""


@dataclass(slots=True)
class EpochTotals:
    """A stage's sums over the batches of the current epoch."""

    loss: float = 0.0
    seconds: float = 0.0
    waited_s: float = 0.0
    bytes_sent: int = 0


class StageTrainer:
    """Owns one pipeline stage with its optimizer and training state.

    Args:
        pipeline: The task and the split points.
        network: The network, whose stage is loaded on the device.
        stage_index: The zero-based stage index.
        head: The result of `PipelineSetup.build_head`.
        device: The compute device.

    Attributes:
        layers: The stage's layers, which share the modules of its body.
    """

    def __init__(
        self,
        pipeline: PipelineSetup,
        network: PartitionedNetwork,
        stage_index: int,
        head: nn.Module | None,
        device: str = "cpu",
    ) -> None:
        config = pipeline.config
        self._pipeline = pipeline
        if pipeline.task.causal_models is not None:
            pipeline.task.causal_models.check_device(device)
        self.network_specs = network.describe()
        modes = TrainingModes([network.model])
        network = network.load_stage(stage_index, device)
        body = network.bodies[stage_index].train()
        modes.train()
        self.layers = [network.layers[index] for index in pipeline.layer_ranges[stage_index]]
        self._modules = {"body": body}
        if head is not None:
            materialize_part(head, head, device)
            self._modules["head"] = head.train()
        if pipeline.initial_checkpoints:
            self._load_initial_weights(pipeline.initial_checkpoints[stage_index])
        is_last = stage_index + 1 == config.stages
        self._parameters = {
            f"{prefix}.{name}": param
            for prefix, module in self._modules.items()
            for name, param in _list_stored_parameters(pipeline, module)
        }
        self._trained_parameters = list_trainable(body)
        optimizer = _make_optimizer(pipeline, network.model, body, head)
        self._optimizer = None if optimizer is None else ManagedOptimizer(optimizer)
        # The stage unscales its gradients itself, because it relays them to other stages.
        self._scaler = make_grad_scaler(config.dtype, device)
        self.stage = PipelineStage(
            stage_index,
            pipeline.get_routes(0)[stage_index],
            body,
            head,
            pipeline.task.loss,
            config.micro_batches,
            device=device,
            dtype=config.dtype,
            scaler=self._scaler,
            local_loss_weight=config.local_loss_weight or 0.0,
            ties=network.ties,
            feature_loss=enable_chunked_loss(pipeline.task, body if is_last else head),
        )
        self.totals = EpochTotals()
        self._monitor = LossMonitor(suggest_remedy(config))
        self._unread_losses = DeferredValues()

    def step(self, step: int) -> None:
        """Take a zero-based optimizer step at the scheduled learning rate.

        Raises:
            DivergenceError: The loss of this or an earlier step is NaN or infinite.
        """
        config = self._pipeline.config
        stage = self.stage
        if self._optimizer is not None:
            progress = (step + 0.5) / self._pipeline.num_steps
            factor = compute_warmup_decay_factor(
                progress, warmup=config.warmup, decay=config.schedule
            )
            self._optimizer.step(config.lr * factor)
        for param in self._parameters.values():
            param.grad = None
        if (loss := stage.pop_loss()) is not None:
            self._unread_losses.append(loss)
            self._monitor.update(loss, step + 1)

    def read_losses(self) -> None:
        """Add the recent losses to the epoch's totals, which synchronizes with the device.

        Raises:
            DivergenceError: One of them is NaN or infinite.
            UserError: The stage has a new trainable parameter.
        """
        self._monitor.check()
        if name := find_new_parameter(self.stage.body, self._trained_parameters):
            raise UserError(
                f"{name} of stage {self.stage.number + 1} was added, replaced or unfrozen during "
                "training, so it would not be trained",
                "create all trainable parameters in Task.model",
            )
        losses, self._unread_losses = self._unread_losses, DeferredValues()
        for loss in losses.tolist():
            self.totals.loss += loss

    def use_eval_weights(self) -> AbstractContextManager[None]:
        """Return a context with the weights to evaluate, which a schedule-free optimizer sets."""
        return contextlib.nullcontext() if self._optimizer is None else self._optimizer.evaluation()

    def get_eval_weights(self) -> dict[str, Tensor]:
        """Return the body's weights for evaluation, by checkpoint key."""
        with self.use_eval_weights():
            weights = get_checkpoint_weights(self._pipeline, {"body": self.stage.body})
            if self._optimizer is None or not self._optimizer.has_modes:
                return weights
            return {key: value.clone() for key, value in weights.items()}

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the tensors and the JSON state of a checkpoint. Call `read_losses` first."""
        stage = self.stage
        tensors = get_checkpoint_weights(self._pipeline, self._modules)
        tensors |= get_rng_states(stage.device)
        if self._optimizer is not None:
            if self._optimizer.has_modes:
                weights = self.get_eval_weights()
                tensors |= {EVAL_KEY_PREFIX + key: value for key, value in weights.items()}
            tensors |= collect_training_state(self._parameters, self._optimizer.optimizer)
        state = {
            "parameters": self.network_specs,
            "totals": asdict(self.totals),
            "scaler": self._scaler.state_dict(),
            "activations": stage.activations.state_dict(),
        }
        return tensors, state

    @pause_file_tracking()
    def _load_initial_weights(self, checkpoint: Path) -> None:
        """Load this stage's weights from another run with the same split points."""
        is_lazy = self._pipeline.config.model is not None
        tensors, _ = load_checkpoint(checkpoint.parent, int(checkpoint.name), lazy=is_lazy)
        weights = get_checkpoint_weights(self._pipeline, {"body": self._modules["body"]})
        # An auxiliary head exists only under some strategies.
        with_head = get_checkpoint_weights(self._pipeline, self._modules)
        weights |= {key: tensor for key, tensor in with_head.items() if key in tensors}
        copy_weights(weights, tensors, checkpoint)

    def load_state_dict(self, tensors: Mapping[str, Tensor], state: Mapping[str, Any]) -> None:
        """Restore a checkpoint. Older checkpoints have only the weights and the optimizer state."""
        stage = self.stage
        specs = [get_stored_parameters(state, self.network_specs), self.network_specs]
        check_same_tensors(specs, ["the checkpoint", "this process"])
        for key, tensor in get_checkpoint_weights(self._pipeline, self._modules).items():
            tensor.copy_(tensors[key])
        if self._optimizer is not None:
            optimizer = self._optimizer.optimizer
            load_training_state(self._parameters, optimizer, tensors)
            for values in optimizer.state.values():  # a lazy checkpoint is read tensor by tensor
                values.update(map_instances(LazyTensor, materialize, dict(values)))
        rng_keys = [key for key in tensors if key.startswith(RNG_KEY_PREFIX)]
        set_rng_states({key: materialize(tensors[key]) for key in rng_keys}, stage.device)
        if "totals" in state:
            self.totals = EpochTotals(**state["totals"])
            self._scaler.load_state_dict(state["scaler"])
            stage.activations.load_state_dict(state["activations"])


def build_stage_trainer(pipeline: PipelineSetup, stage_index: int, device: str) -> StageTrainer:
    """Build the trainer of a process that runs one stage, and seed the process's global RNG."""
    network = pipeline.build_network()
    head = pipeline.build_head(network, stage_index, device)
    torch.manual_seed(derive_seed(pipeline.config.seed, "stage", stage_index))
    return StageTrainer(pipeline, network, stage_index, head, device)


def build_stage_trainers(
    pipeline: PipelineSetup, network: PartitionedNetwork, device: str = "cpu"
) -> list[StageTrainer]:
    """Build the trainers of all stages in one process.

    As with one process per stage, each stage updates its own copy of a tied weight.
    """
    indices = range(pipeline.config.stages)
    heads = [pipeline.build_head(network, index, device) for index in indices]
    copying_stages = {index for tie in network.ties for index in tie.stages[1:]}
    networks = [
        pipeline.build_network() if index in copying_stages else network for index in indices
    ]
    return [
        StageTrainer(pipeline, networks[index], index, heads[index], device) for index in indices
    ]


def check_stages(pipeline: PipelineSetup) -> list[str]:
    """Build each stage on the CPU, so that errors precede training, and return notes for the user.

    The stages of `--model` are not loaded, since they have no custom head or optimizer.

    Raises:
        UserError: A stage's tied weights, auxiliary head or optimizer are invalid.
    """
    network = pipeline.build_network()
    if pipeline.config.model:
        return network.notes
    for index in range(pipeline.config.stages):
        StageTrainer(pipeline, network, index, pipeline.build_head(network, index))
    optimizer = pipeline.task.make_optimizer(list_trainable(network.model))
    if optimizer is None or type(optimizer).__module__.startswith("torch.optim."):
        return network.notes
    note = (
        f"each stage has its own {type(optimizer).__name__}; that differs from a single optimizer "
        "if it combines statistics of several parameters, such as a global gradient norm"
    )
    return [*network.notes, note]


def get_checkpoint_weights(
    pipeline: PipelineSetup, modules: Mapping[str, nn.Module]
) -> dict[str, Tensor]:
    """Return the parameters and buffers of a stage's "body" and "head" by checkpoint key."""
    return {
        f"{kind}/{prefix}.{name}": tensor.detach()
        for prefix, module in modules.items()
        for kind, named_tensors in (
            (PARAMETER_KEY_PREFIX, _list_stored_parameters(pipeline, module)),
            (BUFFER_KEY_PREFIX, module.named_buffers()),
        )
        for name, tensor in named_tensors
    }


def _list_stored_parameters(pipeline: PipelineSetup, module: nn.Module) -> list[tuple[str, Tensor]]:
    """Skip an adapter's frozen base. A custom task may change frozen parameters, e.g. by an EMA."""
    has_frozen_base = pipeline.task.shares_frozen_weights
    return [
        (name, param)
        for name, param in module.named_parameters()
        if param.requires_grad or not has_frozen_base
    ]


def load_eval_weights(
    pipeline: PipelineSetup, body: nn.Module, tensors: Mapping[str, Tensor]
) -> None:
    """Copy the weights for evaluation from a stage's checkpoint into its body.

    A lazy weight that receives a lazy tensor only refers to its file.
    """
    for key, tensor in get_checkpoint_weights(pipeline, {"body": body}).items():
        tensor.copy_(tensors.get(EVAL_KEY_PREFIX + key, tensors[key]))


def _make_optimizer(
    pipeline: PipelineSetup, model: nn.Module, body: nn.Module, head: nn.Module | None
) -> Optimizer | None:
    """Build a stage's optimizer, or return None if it has nothing to train."""
    config = pipeline.config
    task = pipeline.task
    body_params = list_trainable(body)
    head_params = [] if head is None else list_trainable(head)
    if not body_params and not head_params:
        return None
    model_params = list_trainable(model)
    if (optimizer := task.make_optimizer(model_params, config.lr)) is None:
        options = {"lr": config.lr, "momentum": 0.9, "weight_decay": config.weight_decay}
        return build_optimizer(config.optimizer, [*body_params, *head_params], **options)
    restrict_optimizer(optimizer, model_params, body_params, head_params)
    return optimizer if list_optimized_parameters(optimizer) else None
