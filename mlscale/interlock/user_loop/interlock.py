"""`Interlock`: pipeline-parallel training in a custom loop, with one stage per torchrun process.

torch.distributed.init_process_group("gloo")
pipeline = Interlock(model, example=next(iter(loader)), strategy="pairwise")
optimizer = torch.optim.AdamW(pipeline.parameters())
for batch in pipeline.iterate(loader):
    loss = pipeline.forward_backward(batch)  # replaces the forward pass and loss.backward()
    optimizer.step()
    optimizer.zero_grad()
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.core.seeding import derive_seed
from mlscale.interlock.runtime.activations import describe_activation_growth
from mlscale.interlock.runtime.clipping import clip_gradients
from mlscale.interlock.runtime.inference import iter_forward_passes
from mlscale.interlock.runtime.runner import PipelineRunner
from mlscale.interlock.runtime.transport import DEFAULT_TIMEOUT_S, Transport
from mlscale.interlock.user_loop.batches import EvaluationTotals
from mlscale.interlock.user_loop.building import split_model
from mlscale.interlock.user_loop.calls import SAME_CALLS_HINT, CallSequence, raise_on_all_ranks
from mlscale.interlock.user_loop.checks import (
    HeadUpdateCheck,
    activate_stage_device,
    check_no_unassigned_parameters,
    check_process_group,
    parse_routes,
)
from mlscale.interlock.user_loop.weights import gather_weights, guard_model
from mlscale.supervised.tasks.batch import Batch

ACTIVATION_CHECK_INTERVAL = 50
"""Steps between checks for exploding activations, each of which synchronizes with the device."""
_END = object()


class Interlock:
    """Splits a model into one pipeline stage per rank, and computes the stages' gradients.

    All ranks must construct it with the same model and arguments, and call its methods in the same
    order. Only rank 0 reads data, and training starts from its weights.

    Args:
        model: The complete model on the CPU. Only this rank's stage is moved and trained.
        example: A batch: `(inputs, targets)`, or a dict with `labels`. Only rank 0's is used.
        strategy: "local", "pairwise", "3-wise", ..., or "end-to-end".
        micro_batches: The number of micro-batches per batch.
        loss: Maps logits and targets to their mean loss. Default: the model's own loss if it takes
            `labels`, otherwise cross-entropy.
        layers: The modules that the model applies in order, or a function from the model to them.
            Default: found automatically for `nn.Sequential` and Transformers models.
        split_points: The number of layers up to the end of each stage but the last. Default:
            balanced by FLOPs.
        head: Maps an example hidden state to an auxiliary head. Default: chosen by its shape.
        head_layers: The number of extra blocks in each default auxiliary head.
        local_loss_weight: The weight with which a stage with an auxiliary head also descends its
            own loss, in addition to the downstream loss that trains it. Default: 1 for a language
            model (token IDs as inputs and one label per token), otherwise 0.
        tied_embeddings: "tie", "untie", or "auto" to untie unless training is end to end.
        device: Default: the local rank's GPU if the process group uses NCCL, otherwise the CPU.
        dtype: The autocast dtype: "float32", "bfloat16", or "float16" with loss scaling.
        seed: The seed of the auxiliary heads and dropout. Default: rank 0's `torch.initial_seed()`.
        timeout_s: Timeout of the gloo group that is added to a process group with only NCCL.

    Attributes:
        device: This rank's device.
        split_points: The chosen split points.
        strategy: The current strategy.
        num_steps: The number of finished `forward_backward` calls.

    Raises:
        UserError: There is no process group, an argument is invalid, the ranks disagree, or the
            model cannot be split.

    Example:
        With `torchrun --nproc-per-node 2`:

        >>> from mlscale.interlock import Interlock
        >>> dist.init_process_group("gloo")
        >>> model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 8))
        >>> batch = (torch.eye(8), torch.arange(8))
        >>> pipeline = Interlock(model, batch, strategy="pairwise")
        >>> optimizer = torch.optim.Adam(pipeline.parameters(), lr=0.1)
        >>> for _ in range(30):
        ...     loss = pipeline.forward_backward(batch)
        ...     optimizer.step()
        ...     optimizer.zero_grad()
        >>> pipeline.evaluate([batch])["accuracy"]
        1.0
    """

    def __init__(
        self,
        model: nn.Module,
        example: Any = None,
        *,
        strategy: str = "pairwise",
        micro_batches: int = 4,
        loss: Callable[[Any, Any], Tensor] | None = None,
        layers: Callable[[Any], Iterable[nn.Module]] | Iterable[nn.Module] | None = None,
        split_points: Sequence[int] | None = None,
        head: Callable[[Tensor], nn.Module] | None = None,
        head_layers: int = 0,
        local_loss_weight: float | None = None,
        tied_embeddings: str = "auto",
        device: str | torch.device | None = None,
        dtype: str | torch.dtype = "float32",
        seed: int | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> None:
        check_process_group()
        self.device = activate_stage_device(device)
        self._transport = transport = Transport(self.device, timeout_s)
        transport.monitor.timeout_hint = f"{SAME_CALLS_HINT}; for slow ranks, increase the timeout"
        transport.renew_report_keys()
        settings = {
            "strategy": strategy,
            "micro_batches": micro_batches,
            "split_points": list(split_points or ()),
            "head_layers": head_layers,
            "local_loss_weight": local_loss_weight,
            "tied_embeddings": tied_embeddings,
            "dtype": str(dtype).removeprefix("torch."),
        }
        split = split_model(
            model, example, transport, settings, loss=loss, layers=layers, head=head, seed=seed
        )
        self._model = model
        self._bodies = split.bodies
        self._stage = split.stage
        self._format = split.batch_format
        self._micro_batches = micro_batches
        self._seed = split.seed
        self.split_points = split.split_points
        self.strategy = strategy
        self.num_steps = 0
        self._has_head = [route.has_head for route in split.routes]
        self._runner = PipelineRunner(split.stage, split.routes, transport)
        self._calls = CallSequence(transport)
        self._head_check = HeadUpdateCheck(split.stage.body, split.stage.head)
        self._has_warned_of_growth = False
        self._has_default_local_loss = local_loss_weight is None
        # The stage's containers and its head are not part of the model, but follow its mode.
        own_modules = nn.ModuleList(self._get_modules().values()).modules()
        self._extra_modules = set(own_modules) - set(model.modules())
        self._guards = guard_model(model)
        self._split_parameters = list(model.parameters())
        for message in split.warnings if self.is_first else ():
            warnings.warn(message, stacklevel=2)

    @property
    def is_first(self) -> bool:
        """Whether this rank is the first stage, which reads the data."""
        return self._stage.number == 0

    @property
    def is_last(self) -> bool:
        """Whether this rank is the last stage, which computes the model's logits and loss."""
        return self._stage.route.is_last

    @property
    def local_loss_weight(self) -> float:
        """The weight of a stage's own auxiliary loss."""
        return self._stage.local_loss_weight

    @property
    def activation_rms(self) -> float | None:
        """The RMS of this stage's output in the latest batch, or None on the last stage."""
        return self._stage.activations.rms

    def parameters(self) -> list[nn.Parameter]:
        """Return this rank's parameters for its optimizer, including its auxiliary head's."""
        return self._stage.parameters()

    def named_parameters(self) -> list[tuple[str, nn.Parameter]]:
        """Return `parameters` with the model's names. The head's start with "auxiliary_head."."""
        head = self._stage.head or nn.Identity()
        named = [*head.named_parameters("auxiliary_head"), *self._model.named_parameters()]
        names = {id(param): name for name, param in named}
        return [(names[id(param)], param) for param in self.parameters()]

    def iterate(self, loader: Iterable[Any] | None) -> Iterator[Any]:
        """Yield the loader's batches on rank 0, and as many `None`s on the other ranks."""
        batches = self._read(loader)
        try:
            while True:
                batch = next(batches, _END) if self.is_first else None
                if self._calls.announce("iterate", self.num_steps, batch is _END):
                    return
                yield batch
        finally:
            self._calls.flush()

    def forward_backward(self, batch: Any = None) -> Tensor | None:
        """Add this stage's gradients for a batch to `.grad`, ready for `optimizer.step()`.

        A stage waits only for the gradients that it needs. After a float16 overflow, no gradients
        are added, so that the optimizer skips the step.

        Args:
            batch: The batch on rank 0. The other ranks ignore it.

        Returns:
            The batch's mean loss on the device: the model's on the last rank, the auxiliary loss on
            a rank with a head, and otherwise None.

        Raises:
            UserError: The batch is invalid, or the ranks call different methods.
            MissingRankError: A rank exited or timed out.
        """
        if not torch.is_grad_enabled():
            raise UserError(
                "forward_backward() cannot run under torch.no_grad()", "use evaluate() or predict()"
            )
        micro_batches = self._split(batch)
        if self._head_check.is_head_missed() and self._stage.route.has_head:
            warnings.warn(
                f"the auxiliary head of stage {self._stage.number + 1} is not being trained; build "
                "the optimizer from pipeline.parameters(), not from the model",
                stacklevel=2,
            )
        for module in self._extra_modules:
            module.training = self._model.training
        with self._calls.enter("forward_backward", self.num_steps):
            seed = derive_seed(self._seed, "dropout", self.num_steps)
            self._runner.run_batch(micro_batches, seed=seed)
        self.num_steps += 1
        if self.num_steps % ACTIVATION_CHECK_INTERVAL == 0 and not self._has_warned_of_growth:
            self._warn_of_activation_growth()
        return self._stage.pop_loss()

    def clip_grad_norm_(self, max_norm: float) -> Tensor:
        """Clip the gradients, and return their L2 norm before clipping.

        With end-to-end training or tied weights, the norm is that of the whole model. Otherwise
        each stage clips its own gradients, so that it need not wait for the others.
        """
        if not self._runner.is_synchronized:
            return clip_gradients(self._stage, max_norm)
        with self._calls.enter("clip_grad_norm_", self.num_steps):
            return clip_gradients(self._stage, max_norm, self._transport)

    def set_strategy(self, strategy: str) -> None:
        """Switch to a strategy whose auxiliary heads exist, such as "end-to-end", on all ranks."""
        routes = parse_routes(strategy, self._transport.world_size)
        for index, route in enumerate(routes):
            if route.has_head and not self._has_head[index]:
                raise UserError(
                    f"{strategy} training requires an auxiliary head on stage {index + 1}",
                    f'construct Interlock with strategy="{strategy}", and switch from there',
                )
        self._runner.set_routes(routes)
        self.strategy = strategy

    def evaluate(self, loader: Iterable[Any] | None) -> dict[str, float]:
        """Return on all ranks the mean `loss`, and a classifier's `accuracy`, on rank 0's data."""
        totals = EvaluationTotals(self._format)
        batches = self._read(loader)
        micro_batches = (micro_batch for batch in batches for micro_batch in self._split(batch))
        with self._calls.enter("evaluate", self.num_steps):
            for results in iter_forward_passes([self._stage], self._transport, micro_batches):
                if self.is_last:
                    with torch.no_grad():
                        totals.update(*results)
            metrics: dict[str, float] = self._transport.all_gather(totals.compute())[-1]
        if not metrics:
            raise UserError("cannot evaluate: the loader has no batches, or all labels are -100")
        return metrics

    def predict(self, batch: Any = None) -> Tensor | None:
        """Return the logits of rank 0's batch, which needs no targets, on the last rank only."""
        micro_batches = self._split(batch, needs_targets=False)
        with self._calls.enter("predict", self.num_steps):
            passes = iter_forward_passes([self._stage], self._transport, micro_batches)
            logits = [outputs for outputs, *_ in passes if self.is_last]
        return torch.cat(logits) if logits else None

    def gather_model(self) -> nn.Module | None:
        """Return a CPU copy of the trained model on rank 0, and None on the other ranks."""
        for guard in self._guards:
            guard.remove()
        try:
            with self._calls.enter("gather_model", self.num_steps):
                with raise_on_all_ranks(self._transport):
                    check_no_unassigned_parameters(
                        self._model, self._split_parameters, self._bodies
                    )
                model, diverged = gather_weights(self._model, self._bodies, self._transport)
        finally:
            self._guards = guard_model(self._model)
        if diverged:
            warnings.warn(
                f"the stages' copies of the tied weight {diverged[0]} differ, and the first is "
                "used; clip with pipeline.clip_grad_norm_(), and use the same optimizer settings "
                "on all ranks",
                stacklevel=2,
            )
        return model

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's weights, head and training state, to be saved with its optimizer's."""
        stage = self._stage
        return {
            "layout": self._describe_layout(),
            "modules": {name: module.state_dict() for name, module in self._get_modules().items()},
            "strategy": self.strategy,
            "local_loss_weight": stage.local_loss_weight,
            "num_steps": self.num_steps,
            "seed": self._seed,
            "scaler": stage.scaler.state_dict() if stage.scaler else {},
            "activations": stage.activations.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of `state_dict` on the same rank.

        Raises:
            UserError: The state belongs to another rank, split or model.
        """
        stage = self._stage
        layout = self._describe_layout()
        if state.get("layout") != layout:
            raise UserError(
                f"cannot load the state of {state.get('layout', 'another object')} into {layout}",
                "load the file that this rank saved, with the same arguments and split_points",
            )
        try:
            for name, module in self._get_modules().items():
                module.load_state_dict(state["modules"][name])
        except RuntimeError as error:
            raise UserError(f"the state does not match the model: {error}") from None
        self.set_strategy(state["strategy"])
        if self._has_default_local_loss:  # States without the key had a default of 0.
            stage.local_loss_weight = state.get("local_loss_weight", 0.0)
        self.num_steps = state["num_steps"]
        self._seed = state["seed"]
        stage.activations.load_state_dict(state["activations"])
        if stage.scaler and state["scaler"]:
            stage.scaler.load_state_dict(state["scaler"])
        self._head_check = HeadUpdateCheck(stage.body, stage.head)

    def _get_modules(self) -> dict[str, nn.Module]:
        body = self._stage.body
        head = self._stage.head
        return {"body": body} if head is None else {"body": body, "head": head}

    def _describe_layout(self) -> str:
        stage = self._stage
        return (
            f"rank {stage.number} with split points {self.split_points}, "
            f"{'no' if stage.head is None else 'an'} auxiliary head and "
            f"{len(stage.ties)} tied weights"
        )

    def _read(self, loader: Iterable[Any] | None) -> Iterator[Any]:
        """Return an iterator over the loader on rank 0, and an empty one on the other ranks."""
        if not self.is_first:
            return iter(())
        if loader is None:
            raise UserError("rank 0 requires a loader, got None")
        return iter(loader)

    def _split(self, batch: Any, *, needs_targets: bool = True) -> list[Batch]:
        if not self.is_first:
            return []
        return self._format.split(
            batch, self._micro_batches, self.device, needs_targets=needs_targets
        )

    def _warn_of_activation_growth(self) -> None:
        index = self._stage.number
        monitor = self._stage.activations
        if message := describe_activation_growth(index, monitor.peak_rms, monitor.initial_rms):
            self._has_warned_of_growth = True
            route = self._stage.route
            would_help = route.has_head and route.training_loss != index
            remedy = ""
            if would_help and not self.local_loss_weight:
                remedy = "pass local_loss_weight=1, or "
            warnings.warn(f"{message}; {remedy}lower the learning rate", stacklevel=3)
