"""Gossip in a training loop that is written with Accelerate.

    accelerator = GossipAccelerator(algorithm="diloco")
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)

Such a loop does not announce that it evaluates or saves, and computing the mean model is a
collective. The mean is therefore swapped in where all ranks meet: in `wait_for_everyone`, and at
the end of a training epoch. The next training forward pass returns to the replica.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import torch
from accelerate import Accelerator
from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.core.system.overrides import override_attribute
from mlscale.decentral.integrations.options import split_options
from mlscale.decentral.integrations.prepared import (
    load_replica,
    make_gossip_step,
    make_replica,
    save_replica,
    unwrap_prepared,
)
from mlscale.decentral.integrations.replica import Replica
from mlscale.decentral.integrations.staging import complete_save, stage_directory
from mlscale.decentral.user_loop.hints import show_hints

UNSUPPORTED_PLUGINS = {
    "deepspeed_plugin": "DeepSpeed",
    "deepspeed_plugins": "DeepSpeed",
    "fsdp_plugin": "FSDP",
    "megatron_lm_plugin": "Megatron-LM",
}
MISMATCH_HINT = (
    "all ranks must call save_state and load_state, and accelerator.wait_for_everyone() before the "
    "main process alone evaluates or saves the model; if ranks have unequal numbers of batches, "
    "train inside `with accelerator.join_uneven_inputs([model]):`"
)


class GossipAccelerator(Accelerator):  # type: ignore[misc]
    """An `Accelerator` that trains one replica per process with `Gossip`, instead of with DDP.

    Prepare one trainable model, and one optimizer or several that step together. The last
    `optimizer.step()` of each step then also communicates.

    The model is the mean of the replicas from `wait_for_everyone`, `save_state`, the end of a
    training epoch or `end_training`, until the next training forward pass. Evaluating it or taking
    its state dict at any other time computes the mean, so all ranks must do that together. `log`
    adds `sent_bytes`, and `consensus_distance` after an evaluation.

    Args:
        *args: Positional arguments of `Accelerator`.
        **kwargs: Keyword arguments of `Accelerator`, and those of `Gossip` except `group` and
            `round_seconds`.

    Raises:
        UserError: An option is invalid, or DeepSpeed, FSDP or model parallelism is configured.

    Example:
        With `torchrun --nproc-per-node 2`, the gradients are 0 and 1:

        >>> from mlscale.decentral.integrations.accelerate import GossipAccelerator
        >>> accelerator = GossipAccelerator(cpu=True, algorithm="local", inner_steps=8)
        >>> model = nn.ParameterDict({"weight": torch.ones(1)})
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        >>> model, optimizer = accelerator.prepare(model, optimizer)
        >>> accelerator.backward(model.weight * accelerator.process_index)
        >>> optimizer.step()
        >>> accelerator.get_state_dict(model)["weight"].item()  # the mean of 1.0 and 0.5
        0.75
    """

    @show_hints()
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._gossip_options, kwargs = split_options(kwargs)
        self._replica: Replica | None = None
        self._trained_model: nn.Module | None = None
        self._trained_optimizers: list[Any] = []
        self._trains_in_eval_mode = True  # until a backward pass shows otherwise
        self._is_backward_due = self._is_in_no_sync = False
        self._is_in_accumulate = self._trains_in_accumulate = False
        self._scope = ExitStack()  # hooks and overrides that last as long as the replica
        _check_no_plugins(kwargs)  # before Accelerate asks to install their packages
        super().__init__(*args, **kwargs)
        _check_no_plugins(vars(self.state))
        if getattr(self.parallelism_config, "non_data_parallel_size", 1) > 1:
            _reject_parallelism("model parallelism")
        if self.ddp_handler is not None and self.ddp_handler.comm_hook.value != "no":
            raise UserError(
                "GossipAccelerator does not use DDP, so its communication hook would never run",
                'remove comm_hook; to compress, use e.g. algorithm="diloco", sync_dtype="int8"',
            )

    @show_hints()
    def prepare_model(
        self, model: nn.Module, device_placement: bool | None = None, evaluation_mode: bool = False
    ) -> Any:
        """Prepare a model as `Accelerator` does, but without wrapping it in DDP."""
        is_trainable = any(param.requires_grad for param in model.parameters())
        is_new = is_trainable and not evaluation_mode and not self._is_trained(model)
        if is_new and self._trained_model is not None:
            raise UserError(
                "GossipAccelerator supports only one trainable model, because a replica is one "
                "module",
                "combine the models in one nn.Module, or call requires_grad_(False) on a model "
                "that is not trained",
            )
        # Evaluation mode applies mixed precision and torch.compile, and only omits DDP.
        prepared = super().prepare_model(model, device_placement, evaluation_mode=True)
        if is_new:
            self._trained_model = model
            for optimizer in self._trained_optimizers:
                self._connect(model, optimizer)
        return prepared

    @show_hints()
    def prepare_optimizer(self, optimizer: Any, device_placement: bool | None = None) -> Any:
        """Prepare an optimizer, whose `step` then also mixes the replicas."""
        if optimizer in self._trained_optimizers:
            return optimizer
        prepared = super().prepare_optimizer(optimizer, device_placement)
        if self.has_lomo_optimizer:
            raise UserError("optimizers that step during the backward pass are not supported")
        self._trained_optimizers.append(prepared)
        if self._trained_model is not None:
            self._connect(self._trained_model, prepared)
        return prepared

    def _is_trained(self, model: nn.Module) -> bool:
        """Return whether a module is the trained model, a wrapper of it or a part of it."""
        trained = self._trained_model
        return trained is not None and set(model.parameters()) <= set(trained.parameters())

    def _connect(self, model: nn.Module, optimizer: Any) -> None:
        """Make a prepared optimizer take part in the replica's steps. The first one builds it."""
        if self._replica is None:
            options = self._gossip_options
            self._replica = make_replica(self, model, optimizer, options, MISMATCH_HINT)
            self._replica.mean.hooks.watch_all_passes(self._before_forward)
        else:
            self._replica.add_optimizer(unwrap_prepared(optimizer))
        self._scope.enter_context(
            override_attribute(optimizer, "step", make_gossip_step(optimizer, self._replica))
        )

    def prepare_data_loader(self, *args: Any, **kwargs: Any) -> Any:
        """Prepare a data loader. An evaluation over it uses the mean, and an epoch ends with it."""
        return self._watch_loader(super().prepare_data_loader(*args, **kwargs))

    def skip_first_batches(self, *args: Any, **kwargs: Any) -> Any:
        """Return a prepared data loader for the rest of an epoch."""
        return self._watch_loader(super().skip_first_batches(*args, **kwargs))

    def _watch_loader(self, loader: Any) -> Any:
        if hasattr(type(loader), "begin") and "begin" not in vars(loader):
            first_step = [0]
            loader.begin = partial(self._begin_loader, loader.begin, first_step)
            loader.end = partial(self._end_loader, loader.end, first_step)
        return loader

    def _begin_loader(self, begin: Callable[[], None], first_step: list[int]) -> None:
        if (replica := self._replica) is not None:
            first_step[0] = replica.calls.num_steps
            if not replica.model.training and not self._trains_in_eval_mode:
                replica.mean.request("an evaluation of the model")
        begin()

    def _end_loader(self, end: Callable[[], None], first_step: list[int]) -> None:
        end()
        replica = self._replica
        if replica and replica.calls.num_steps != first_step[0] and not replica.is_joining:
            replica.mean.offer("the end of an epoch", is_needed=not replica.averages_gradients)

    def wait_for_everyone(self) -> None:
        """Wait for all ranks, and use the mean model until the next training forward pass."""
        if self._replica is not None:
            self._replica.mean.offer("accelerator.wait_for_everyone()")
        super().wait_for_everyone()

    @contextmanager
    def accumulate(self, *models: nn.Module) -> Iterator[None]:
        """Accumulate gradients as `Accelerator` does. Forward passes in the block train."""
        with override_attribute(self, "_is_in_accumulate", True), super().accumulate(*models):
            yield

    def _before_forward(self, _module: nn.Module) -> None:
        """Choose between the replica and the mean."""
        replica = self._replica
        if replica is None:
            return
        is_in_training_mode = replica.model.training
        # Some loops train in evaluation mode, e.g. without dropout, and others evaluate without
        # `no_grad`. The last backward pass shows how this one trains.
        if torch.is_grad_enabled() and (is_in_training_mode or self._trains_in_eval_mode):
            replica.begin_step()
            self._is_backward_due = True
            return
        # A pass in the mode of training may be part of a step, e.g. to compute its targets.
        if is_in_training_mode:
            is_evaluation = self._trains_in_accumulate and not self._is_in_accumulate
        else:
            is_evaluation = not (self._trains_in_eval_mode and self._is_backward_due)
        if is_evaluation:
            replica.mean.request("an evaluation of the model")

    @show_hints()
    def backward(self, loss: Tensor, **kwargs: Any) -> None:
        """Backpropagate. With `allreduce`, a step's last call also averages the gradients."""
        replica = self._replica
        if replica is None:
            raise UserError(
                "backward() needs a prepared model and optimizer, and must precede end_training()",
                "pass both to accelerator.prepare(...)",
            )
        self._trains_in_eval_mode = not replica.model.training
        self._trains_in_accumulate = self._is_in_accumulate
        if self._is_backward_due:  # Both passes must see the same weights.
            replica.mean.swap_out()
        # Activation checkpointing repeats forward passes, which must not select a model.
        with override_attribute(replica.mean.hooks, "on_forward", lambda _module: None):
            super().backward(loss, **kwargs)
        self._is_backward_due = False
        replica.begin_step()
        if self.sync_gradients and not self._is_in_no_sync:
            replica.reduce_gradients()

    @contextmanager
    def no_sync(self, model: nn.Module) -> Iterator[None]:
        """Accumulate gradients without averaging them. This matters only for `allreduce`."""
        with override_attribute(self, "_is_in_no_sync", True), super().no_sync(model):
            yield

    @contextmanager
    def join_uneven_inputs(
        self, joinables: Sequence[nn.Module], even_batches: bool | None = None
    ) -> Iterator[None]:
        """Allow the ranks to take different numbers of steps in the block, as `Gossip.join` does.

        Args:
            joinables: The trained model.
            even_batches: Replaces that setting of the prepared data loaders in the block.

        Raises:
            UserError: `joinables` has anything else, or the model and optimizer are not prepared.
        """
        replica = self._replica
        is_model = (isinstance(item, nn.Module) and self._is_trained(item) for item in joinables)
        if replica is None or not all(is_model):
            with show_hints():
                raise UserError(
                    "join_uneven_inputs needs a prepared model and optimizer, and joins only those",
                    "pass both to accelerator.prepare(...), and call join_uneven_inputs([model])",
                )
        with ExitStack() as stack:
            for loader in self._dataloaders if even_batches is not None else ():
                sampler = getattr(loader, "batch_sampler", None)
                if hasattr(sampler, "even_batches"):
                    stack.enter_context(override_attribute(sampler, "even_batches", even_batches))
            with replica.join():
                yield
        replica.mean.offer("the end of join_uneven_inputs()")

    def log(self, values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Log to the trackers, with `sent_bytes` and, if it is known, `consensus_distance`."""
        metrics = {} if self._replica is None else self._replica.get_metrics()
        super().log({**values, **metrics}, *args, **kwargs)

    def _get_replica_objects(self) -> dict[str, Any]:
        """Return the objects that differ between ranks. A scaler can delay one rank's schedule."""
        schedulers = {f"scheduler_{index}": item for index, item in enumerate(self._schedulers)}
        first, *others = self._trained_optimizers
        optimizers = {f"optimizer_{index}": item for index, item in enumerate(others, start=1)}
        return {"optimizer": first, **optimizers, "scaler": self.scaler, **schedulers}

    def save_state(self, output_dir: str | None = None, *args: Any, **kwargs: Any) -> Any:
        """Save a checkpoint with the mean model and every replica. All ranks must call this."""
        replica = self._replica
        if replica is None:
            return super().save_state(output_dir, *args, **kwargs)
        name = "accelerator.save_state()"
        replica.mean.offer(name)
        project = self.project_configuration
        is_automatic = project.automatic_checkpoint_naming
        if is_automatic:
            target = Path(self.project_dir, "checkpoints", f"checkpoint_{self.save_iteration}")
            if target.exists():
                raise ValueError(f"{target} already exists; set project_configuration.iteration")
        else:
            target = Path(output_dir)  # type: ignore[arg-type]
        # Accelerate would delete old checkpoints before it has written the new one.
        with (
            stage_directory(target, partial(replica.calls.meet, name)) as staged,
            override_attribute(project, "automatic_checkpoint_naming", False),
        ):
            save_replica(staged, replica, self._get_replica_objects())
            super().save_state(str(staged), *args, **kwargs)
        if is_automatic and project.total_limit is not None and self.is_local_main_process:
            for old in self._list_checkpoints()[: -max(1, project.total_limit)]:
                shutil.rmtree(old, ignore_errors=True)
        return target

    def _list_checkpoints(self) -> list[Path]:
        """Return the complete checkpoints with automatic names, from the oldest to the newest."""
        paths = Path(self.project_dir, "checkpoints").glob("checkpoint_*")
        numbered = [path for path in paths if re.fullmatch(r"checkpoint_\d+", path.name)]
        return sorted(numbered, key=lambda path: int(path.name.rpartition("_")[2]))

    def load_state(self, input_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Load a checkpoint of `save_state`. All ranks must call this."""
        if input_dir is None and self.project_configuration.automatic_checkpoint_naming:
            input_dir = next(map(str, reversed(self._list_checkpoints())), None)
        if input_dir is not None:
            input_dir = str(Path(input_dir).expanduser())
            complete_save(Path(input_dir))
        replica = self._replica
        if replica is None or input_dir is None or not Path(input_dir).is_dir():
            super().load_state(input_dir, *args, **kwargs)
            return
        replica.calls.meet("accelerator.load_state()")
        replica.state.prepare_for_loading()
        super().load_state(input_dir, *args, **kwargs)
        load_replica(input_dir, replica, self._get_replica_objects())

    def end_training(self) -> None:
        """Leave the mean in the model, and end the trackers and the process group."""
        self._end_gossip("accelerator.end_training()")
        super().end_training()

    def free_memory(self, *objects: Any) -> Any:
        """Leave the mean in the model, and forget it, so that another model can be prepared."""
        self._end_gossip("accelerator.free_memory()")
        return super().free_memory(*objects)

    def _end_gossip(self, name: str) -> None:
        if self._replica is not None:
            self._replica.end_training(name)
        self._scope.close()
        self._replica = self._trained_model = None
        self._trained_optimizers = []


def _check_no_plugins(settings: Mapping[str, Any]) -> None:
    for key, name in UNSUPPORTED_PLUGINS.items():
        if settings.get(key) is not None:
            _reject_parallelism(name)


def _reject_parallelism(name: str) -> NoReturn:
    raise UserError(
        f"GossipAccelerator does not support {name}: it needs the whole model on one device in "
        "each process",
        "configure Accelerate for DDP; for FSDP, use Gossip with fully_shard in a plain loop",
    )
