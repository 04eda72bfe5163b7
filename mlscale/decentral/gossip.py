"""Gossip in a training loop of one's own: three lines around any model and torch optimizer.

    torch.distributed.init_process_group("gloo")
    gossip = Gossip(model, optimizer, graph="exp")
    ...
    loss.backward()
    gossip.step()  # in place of optimizer.step()

Shape letters: P parameters.
"""

from __future__ import annotations

import warnings
import weakref
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.seeding import derive_seed
from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.algorithms.diloco import OUTER_LR, OUTER_MOMENTUM
from mlscale.decentral.algorithms.fits import check_fit
from mlscale.decentral.algorithms.registry import find_algorithm, make_algorithm
from mlscale.decentral.exchange.flat import FlatModel, MasterCopy, wide
from mlscale.decentral.exchange.group import (
    broadcast_from_one,
    broadcast_model,
    check_same_size,
    make_mixer,
    mean_over_ranks,
)
from mlscale.decentral.exchange.user_loop import (
    Changes,
    Uneven,
    check_model,
    check_optimizer,
    check_process_group,
    is_plain_sgd,
)
from mlscale.decentral.graphs.mixing import check_connected
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.graphs.topology import Topology

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch.utils.hooks import RemovableHandle

    from mlscale.decentral.exchange.mixer import Traffic
    from mlscale.decentral.graphs.mixing import Graph
    from mlscale.decentral.graphs.names import FormName, WeightsName

_WRAPPED: weakref.WeakSet[nn.Module] = weakref.WeakSet()
LATE_HINT = (
    "where some ranks have less data, train in `with gossip.join():`; slow ones need a longer "
    "timeout in init_process_group"
)


class Gossip(Uneven):
    """Takes an optimizer's steps and averages the model with those of neighboring ranks.

    All ranks make it together, with the same arguments, and step together. It starts from rank
    0's parameters and buffers, which the other ranks are sent. Parameters become views of one
    flat tensor; what is trained is settled here.

    Args:
        model: On its device, with parameters of one floating-point dtype.
        optimizer: Any of torch's that needs no closure; learning-rate schedulers work on it.
        graph: As `make_graph` takes it, or a graph of one's own, whose rounds follow the steps.
        algorithm: As in `ALGORITHMS`.
        weights: As for `make_graph`.
        form: As for `make_graph`.
        codec: What choco sends.
        inner_steps: Steps from one mean of all to the next, of local, pga and diloco; None for
            their own 16, 16 and 32.
        outer_lr: Learning rate of diloco's outer steps.
        outer_momentum: Their momentum.
        seed: Of graphs that are drawn and of what codecs round; the same on all ranks.
        broadcast: Whether all start from rank 0's model; else each from its own.

    Attributes:
        model: As given.
        optimizer: As given.

    Raises:
        UserError: There is no process group, the model was wrapped before, or what is given does
            not go together.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        graph: str | Graph = "exp",
        algorithm: str = "atc",
        weights: WeightsName = "default",
        form: FormName = "plain",
        codec: str = "top-k",
        inner_steps: int | None = None,
        outer_lr: float = OUTER_LR,
        outer_momentum: float = OUTER_MOMENTUM,
        seed: int = 0,
        broadcast: bool = True,
    ) -> None:
        # Refuse what does not go together.
        check_process_group()
        super().__init__()
        self._rank, self._num_ranks = dist.get_rank(), dist.get_world_size()
        self._name, self._kind = algorithm, find_algorithm(algorithm)
        self._settings: dict[str, Any] = {
            "codec": codec,
            "inner_steps": inner_steps,
            "outer_lr": outer_lr,
            "outer_momentum": outer_momentum,
        }
        check_model(model)
        if any(module in _WRAPPED for module in model.modules()):
            raise UserError(
                "the model is in a Gossip already", "keep that one, or release it first"
            )
        check_optimizer(optimizer, model, algorithm, self._kind)
        chosen = _graph_of(graph, self._num_ranks, weights, form, seed)
        for warning in check_fit(algorithm, chosen) if self._rank == 0 else ():
            warnings.warn(warning, stacklevel=2)

        # Put the parameters into one tensor, and give all ranks those of rank 0.
        self.model, self.optimizer = model, optimizer
        self._flat = FlatModel(model)
        round_at = Topology([(0, chosen)], 1).prepared(self._kind.prepared)
        self._mixer = make_mixer(
            self._flat.x.device, self._rank, self._num_ranks, round_at, seed=seed
        )
        self.monitor = self._mixer.monitor
        self.monitor.late_hint = LATE_HINT
        check_same_size(self._flat.x)
        if broadcast:
            broadcast_model(model, self._flat.x)

        # Watch the forward and backward passes where the algorithm needs it.
        self._algorithm: Algorithm | None = None
        self._is_released = False
        self._has_begun = self._is_shadow = False
        self._hooks: list[RemovableHandle] = []
        self._changes: Changes | None = None
        if self._kind.averages_gradients and self._num_ranks > 1:
            self._changes = Changes(self._flat.parameters)
            self._hooks += self._changes.hooks
        if self._kind.before is not Algorithm.before:
            self._hooks.append(_begin_with_forward(self))
        _WRAPPED.update(model.modules())

    @property
    def traffic(self) -> Traffic:
        """Bytes sent and seconds waited in all steps so far."""
        return self._mixer.traffic

    def step(
        self,
        closure: None = None,
        *,
        scaler: torch.amp.GradScaler | None = None,
        max_grad_norm: float | None = None,
    ) -> None:
        """Step the optimizer with the gradients there are, and average with the neighbors.

        Args:
            closure: Refused; it is here for those who are used to it.
            scaler: Steps the optimizer where losses were scaled. Where it skips the step, for
                gradients that are infinite, the model is averaged all the same.
            max_grad_norm: Norm that gradients are scaled down to: a rank's own or, with allreduce,
                their mean, as after DistributedDataParallel.

        Raises:
            UserError: A closure is given, the model was moved, or the algorithm cannot use scaled
                or sparse gradients.
            MissingRankError: A rank is gone or late.
        """
        self._refuse(closure)
        changes_gradients = self._kind.gradient is not Algorithm.gradient
        if scaler is not None and changes_gradients:
            raise UserError(
                f"{self._name} changes gradients and does not know scaled ones",
                "train in bfloat16, which needs no scaler, or with atc, awc, sgp or choco",
            )
        if self._changes and self._changes.found():
            warnings.warn(
                "gradients were changed after backward(), on each rank by itself; to clip their "
                "mean, as after DistributedDataParallel, call gossip.step(max_grad_norm=...)",
                stacklevel=2,
            )
        if scaler is not None and max_grad_norm is not None:
            scaler.unscale_(self.optimizer)
        self._advance(
            self.optimizer.step if scaler is None else lambda: scaler.step(self.optimizer),
            max_grad_norm,
        )

    def check_accumulation(self) -> None:
        """Check that `Batching` can accumulate gradients for `step_accumulated`.

        Raises:
            UserError: This is called inside `join`.
        """
        if self._join_config.enable:
            raise UserError(
                "Batching does not support gossip.join()",
                "on a rank without data, call batching.step(samples=0)",
            )

    def step_accumulated(self, max_grad_norm: float | None) -> None:
        """Like `step`, for gradients that `Batching` accumulated and wrote to `.grad`."""
        if self._changes:
            self._changes.found()  # these gradients are expected to differ from backward()'s
        self.step(max_grad_norm=max_grad_norm)

    def mean_scalars(self, values: Sequence[float]) -> list[float]:
        """Return the mean of each value across ranks. All ranks must call this together."""
        local = torch.tensor(values, dtype=torch.float64, device=self._flat.x.device)
        means: list[float] = mean_over_ranks(local, self.monitor).tolist()
        return means

    def _advance(self, step: Callable[[], object], max_grad_norm: float | None = None) -> None:
        """Take a step, with the gradients there are, and average."""
        kind, flat = self._kind, self._flat
        with torch.no_grad():
            algorithm = self._begin()
            if max_grad_norm is not None and not kind.averages_gradients:
                nn.utils.clip_grad_norm_(flat.parameters, max_grad_norm)
            if kind.gradient is not Algorithm.gradient:
                given = flat.gather()
                algorithm.gradient(given if kind.averages_gradients else given[: len(flat.x)])
                flat.hand_out()
            if max_grad_norm is not None and kind.averages_gradients:
                nn.utils.clip_grad_norm_(flat.parameters, max_grad_norm)
            algorithm.settle()
            step()
            self._values.follow()
            algorithm.after(self._lr())
            self._values.apply()
        self._has_begun = False

    @property
    def join_device(self) -> torch.device:
        """Where torch's `Join` counts the ranks that have data."""
        return self._flat.x.device

    def shadow(self) -> None:
        """Take part in a step of the others without data: the model is averaged, and not trained.

        With allreduce it takes the others' step, and so stays like theirs.
        """
        self._is_shadow = True
        try:
            for parameter in self._flat.parameters:
                parameter.grad = None
            self._advance(self.optimizer.step if self._kind.averages_gradients else lambda: None)
        finally:
            self._is_shadow = False

    def settle(self, *, is_last: bool) -> None:
        """End a block of `join`: with allreduce all take the parameters of who had most data."""
        if self._kind.averages_gradients:  # the learning rate may have changed meanwhile
            broadcast_from_one(self._flat.x, is_source=is_last)

    def mean_state(self) -> dict[str, Any]:
        """Return the state of the mean model: what a training is for. All ranks call it together.

        It is the model's `state_dict` with means over ranks in place of its parameters and of
        floating-point buffers, such as running statistics; the model itself is left as it is.
        """
        means = dict(
            zip(
                map(id, self._flat.parameters),
                self._flat.layout.views(self._mean(self._flat.x)),
                strict=True,
            )
        )
        buffers = {id(one) for one in self.model.buffers() if one.is_floating_point()}
        state: dict[str, Any] = {}
        for name, value in self.model.state_dict(keep_vars=True).items():
            if id(value) in means:
                state[name] = means[id(value)]
            elif id(value) in buffers:
                state[name] = self._mean(value.detach())
            else:
                state[name] = value.detach().clone() if torch.is_tensor(value) else value
        return state

    def disagreement(self) -> float:
        """Return the mean square distance of the ranks' parameters from their mean.

        (1/n) sum_i |x_i - mean|^2; all ranks call it together.
        """
        x_P = self._flat.x
        away_P = wide(x_P) - mean_over_ranks(x_P, self.monitor)
        away = torch.linalg.vector_norm(away_P, dtype=torch.float64)
        return float(mean_over_ranks(away.square().reshape(1), self.monitor))

    def _mean(self, x: torch.Tensor) -> torch.Tensor:
        return mean_over_ranks(x, self.monitor).to(x.dtype)

    def state_dict(self) -> dict[str, Any]:
        """Return what a rank's checkpoint keeps beside the model's and the optimizer's state."""
        algorithm = self._algorithm
        state = {
            "algorithm": self._name,
            "step": algorithm.step if algorithm else 0,
            "tensors": algorithm.tensors() if algorithm else {},
        }
        if algorithm and algorithm.x is not self._flat.x:
            state["precise"] = algorithm.x
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned; the model's state is loaded before this.

        Raises:
            UserError: The state is of another algorithm, or a step has begun.
        """
        if state["algorithm"] != self._name:
            raise UserError(f"the state is of {state['algorithm']}, not of {self._name}")
        if self._has_begun:
            raise UserError(
                "a step has begun with the forward pass, so no state can be loaded",
                "load it right after Gossip(...) or after a step",
            )
        self._algorithm = self._make_algorithm()
        if state["step"]:
            self._algorithm.load(state["tensors"], int(state["step"]))
        if "precise" in state:
            self._algorithm.x.copy_(state["precise"])

    def release(self) -> None:
        """Let the model go, to be trained on its own or in another Gossip, as on another graph.

        Raises:
            UserError: A step has begun.
        """
        if self._has_begun:
            raise UserError(
                "a step has begun, so the model cannot be released", "release it right after a step"
            )
        for hook in self._hooks:
            hook.remove()
        self._is_released = True
        for module in self.model.modules():
            _WRAPPED.discard(module)

    def _refuse(self, closure: Any) -> None:
        """Refuse a step that cannot be taken."""
        if self._is_released:
            raise UserError(
                "the model was released from this Gossip", "step the one that it is in now"
            )
        if closure is not None:
            raise UserError(
                "Gossip.step takes no closure", "call loss.backward() and then gossip.step()"
            )
        self._flat.check()

    def _begin(self) -> Algorithm:
        """Return the algorithm at the begin of a step. Made late: weights may be loaded first."""
        if self._algorithm is None:
            self._algorithm = self._make_algorithm()
        if not self._has_begun:
            if not self._is_shadow:
                self.announce()
            self._values.follow()
            self._algorithm.before()
            self._has_begun = True
        return self._algorithm

    def _make_algorithm(self) -> Algorithm:
        self._values = MasterCopy(self._flat.x, wanted=self._kind.adds_up)
        return make_algorithm(self._name, self._values.x, self._mixer, **self._settings)

    def _lr(self) -> float:
        if self._kind.own_momentum and not is_plain_sgd(self.optimizer):
            raise UserError(f"{self._name} needs one learning rate for all parameters")
        return float(self.optimizer.param_groups[0]["lr"])


def _begin_with_forward(gossip: Gossip) -> RemovableHandle:
    """Let a step begin with the forward pass, whose time hides what an algorithm sends at once.

    The model holds no reference to the Gossip, so that it is copied and freed as before.
    """
    held, model = weakref.ref(gossip), weakref.ref(gossip.model)

    def begin(module: nn.Module, inputs: Any) -> None:
        there = held()
        if there and module is model() and module.training and torch.is_grad_enabled():
            with torch.no_grad():
                there._begin()

    return gossip.model.register_forward_pre_hook(begin)


def _graph_of(
    graph: str | Graph, num_ranks: int, weights: WeightsName, form: FormName, seed: int
) -> Graph:
    """Return the graph, in which every rank's value reaches all others.

    Raises:
        UserError: There is no such graph, or it is of another number of ranks.
    """
    if isinstance(graph, str):
        seed = derive_seed(seed, "graph")
        graph = make_graph(graph, num_ranks, weights=weights, form=form, seed=seed)
    elif graph.num_ranks != num_ranks:
        raise UserError(f"{graph.name} is of {graph.num_ranks} ranks, and there are {num_ranks}")
    check_connected(graph)
    return graph
