"""Replay a step as a CUDA graph, which launches all of its kernels with one call from Python.

    def train_step() -> None:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()

    step = GraphedStep(train_step, device, name="training step", optimizers=[optimizer])
    for batch in batches:
        inputs.copy_(batch)
        step()

A graph records kernels and addresses, and runs no Python. A step must therefore write its results
into existing tensors, keep whatever changes (such as a learning rate) in a tensor on the device,
and neither read from the host nor wait for the device. Never pass code that calls a user's model or
function, whose Python state would be frozen.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from mlscale.core.errors import summarize_error
from mlscale.core.resources.graph_outcomes import GraphOutcome, report_graph_outcome
from mlscale.core.system.garbage_collection import pause_garbage_collection

CHANGE_TOLERANCE = 0.05
"""How far a replay may be from an eager call, relative to what the step changed.

A GPU's sums vary between calls, and Adam amplifies that for gradients near zero. A faulty graph
omits or repeats a change, and so is wrong by all of it.
"""
ROUNDING_TOLERANCE = 1e-5
"""The same, relative to the tensor, for a step that changes nothing but its last bits."""


class _Snapshot(NamedTuple):
    tensors: list[Tensor]
    rng_states: list[Tensor]


class GraphedStep:
    """A function without arguments, which is replayed on CUDA and called directly elsewhere.

    Each call takes exactly one step. On CUDA, the first call is eager, which initializes libraries
    and optimizer states. The second captures the graph, and compares a replay with an eager call
    from the same state. If that fails, all later calls are eager, and the run gets a note.

    Args:
        function: The step. Make a new `GraphedStep` after replacing a tensor that it uses.
        device: The device of its tensors.
        name: Its name in notes and in the result, e.g. "PPO update".
        state: Returns the tensors that it writes, other than those of `optimizers`.
        optimizers: The optimizers that it steps, which must be fused.
        generators: The generators that it samples from, other than the device's default one.
    """

    def __init__(
        self,
        function: Callable[[], object],
        device: str | torch.device,
        *,
        name: str,
        state: Callable[[], Iterable[Tensor]] = tuple,
        optimizers: Sequence[Optimizer] = (),
        generators: Sequence[torch.Generator] = (),
    ) -> None:
        self._function = function
        self._device = torch.device(device)
        self._name = name
        self._get_state = state
        self._optimizers = optimizers
        self._generators = generators
        self._graph: torch.cuda.CUDAGraph | None = None
        self._num_eager_calls = 0

    def __call__(self) -> None:
        """Take one step."""
        if self._graph is not None:
            self._graph.replay()
            return
        self._num_eager_calls += 1
        if self._device.type == "cuda" and self._num_eager_calls == 2:
            with torch.cuda.device(self._device):
                report_graph_outcome(GraphOutcome(self._name, self._step_and_capture()))
        else:
            self._function()

    def _step_and_capture(self) -> str | None:
        """Take an eager step, and keep a graph that repeats it. Otherwise, return the reason."""
        tensors = self._list_state()
        try:
            before = self._save(tensors)
            expected = self._save(tensors)
        except torch.OutOfMemoryError:
            self._function()
            return "there is no memory to check one"
        # Libraries set up each stream on first use, which they cannot do during a capture.
        with _use_side_stream() as stream:
            self._function()
        for saved, tensor in zip(expected.tensors, tensors, strict=True):
            saved.copy_(tensor)
        expected = expected._replace(rng_states=self._get_rng_states())
        self._restore(tensors, before)
        try:
            graph = self._capture(stream)
            graph.replay()
            if not self._matches(tensors, before, expected):
                return "its replay differs from an eager call"
        except RuntimeError as error:  # which includes running out of memory
            return f"its capture failed ({summarize_error(error)})"
        finally:
            self._restore(tensors, expected)
        self._graph = graph
        return None

    def _capture(self, stream: torch.cuda.Stream) -> torch.cuda.CUDAGraph:
        graph = torch.cuda.CUDAGraph()
        # The newest versions of torch find the generators themselves, and warn about this call.
        with warnings.catch_warnings(action="ignore"):
            for generator in self._generators:
                graph.register_generator_state(generator)
        with (
            pause_garbage_collection(),  # Freeing another graph would invalidate the capture.
            _mark_capturable(self._optimizers),
            torch.cuda.stream(stream),  # A failed capture would not restore the current stream.
            # Other threads, such as the one that pins batches, may keep calling CUDA.
            torch.cuda.graph(graph, stream=stream, capture_error_mode="thread_local"),
            _reject_synchronization(),
        ):
            self._function()
        return graph

    def _list_state(self) -> list[Tensor]:
        tensors = list(self._get_state())
        for optimizer in self._optimizers:
            for param, state in optimizer.state.items():
                tensors += [param, *(item for item in state.values() if isinstance(item, Tensor))]
            for group in optimizer.param_groups:
                tensors += [param for param in group["params"] if param not in optimizer.state]
        return [tensor.detach() for tensor in tensors]

    def _get_rng_states(self) -> list[Tensor]:
        states = [generator.get_state() for generator in self._generators]
        return [torch.cuda.get_rng_state(self._device), *states]

    def _save(self, tensors: list[Tensor]) -> _Snapshot:
        return _Snapshot([tensor.clone() for tensor in tensors], self._get_rng_states())

    def _restore(self, tensors: list[Tensor], snapshot: _Snapshot) -> None:
        for tensor, saved in zip(tensors, snapshot.tensors, strict=True):
            tensor.copy_(saved)
        default_state, *states = snapshot.rng_states
        torch.cuda.set_rng_state(default_state, self._device)
        for generator, state in zip(self._generators, states, strict=True):
            generator.set_state(state)

    def _matches(self, tensors: list[Tensor], before: _Snapshot, expected: _Snapshot) -> bool:
        if not all(map(torch.equal, self._get_rng_states(), expected.rng_states)):
            return False
        checks = list(map(_is_within_rounding, tensors, before.tensors, expected.tensors))
        return bool(torch.stack(checks).all())


def _is_within_rounding(actual: Tensor, before: Tensor, expected: Tensor) -> Tensor:
    """Compare the results of a replay and of an eager call. NaNs and infinities count as zero."""

    def clean(tensor: Tensor) -> Tensor:
        return tensor.float().nan_to_num(0.0, 0.0, 0.0)

    expected = clean(expected)
    change = (expected - clean(before)).norm()
    tolerance: Tensor = CHANGE_TOLERANCE * change + ROUNDING_TOLERANCE * expected.norm()
    return tolerance >= torch.dist(clean(actual), expected)


@contextlib.contextmanager
def _use_side_stream() -> Iterator[torch.cuda.Stream]:
    """Run a block on a new stream, after the current stream's work and before its later work."""
    current = torch.cuda.current_stream()
    stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]
    stream.wait_stream(current)
    with torch.cuda.stream(stream):
        yield stream
    current.wait_stream(stream)


@contextlib.contextmanager
def _mark_capturable(optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Set the flag that torch requires during a capture, and warns about at any other time."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    groups = [group for group in groups if group.get("fused") and not group.get("capturable")]
    for group in groups:
        group["capturable"] = True
    try:
        yield
    finally:
        for group in groups:
            group["capturable"] = False


@contextlib.contextmanager
def _reject_synchronization() -> Iterator[None]:
    """Make torch raise before it waits for the device.

    A wait that reaches CUDA invalidates the capture, after which the generators cannot be used.
    """
    previous_mode = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings(action="ignore"):  # that this mode is a prototype
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(previous_mode)
