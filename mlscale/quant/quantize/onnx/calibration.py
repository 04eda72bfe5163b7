"""Run the float32 graph on the calibration batches, and show its values to observers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

import onnx_ir as ir
from torch import Tensor

from mlscale.core.errors import UserError, WorkFailed, summarize_error
from mlscale.quant.quantize.onnx.session import Session, SessionError

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds

MAX_HESSIAN_BYTES = 10**9
"""Layers whose statistics need more are calibrated in several passes."""


class Observer(Protocol):
    """Collects statistics of the graph's values with the names in `inputs`."""

    inputs: list[str]

    def observe(self, values: Mapping[str, Tensor], num_batches: int) -> None:
        """Add the values of one of the calibration batches."""


class HessianObserver(Observer, Protocol):
    """An observer whose statistics take much memory."""

    @property
    def hessian_bytes(self) -> int:
        """The memory for the statistics."""


class Calibrator:
    """Holds a float32 graph and its calibration batches, of which there may be none.

    Args:
        model: The graph.
        batches: Its inputs.
        on_progress: Receives a description of the current step.
    """

    def __init__(
        self, model: ir.Model, batches: Sequence[Feeds], on_progress: Callable[[str], None]
    ) -> None:
        self._model = model
        self.batches = batches
        self.on_progress = on_progress

    def iter_values(self, names: Sequence[str] = ()) -> Iterator[Mapping[str, Tensor]]:
        """Yield the inputs, the outputs and the named values of the graph for each batch."""
        if not self.batches:
            return
        try:
            extra = [name for name in dict.fromkeys(names) if name not in self.batches[0]]
            session = Session.from_graph(self._model, extra)
            for feeds in self.batches:
                yield {**feeds, **session.run(feeds)}
        except SessionError as error:
            raise UserError(
                f"the float32 ONNX graph fails on a calibration batch: {summarize_error(error)}",
                "omit --format onnx for a PyTorch model",
            ) from None

    def observe(self, observers: Sequence[Observer]) -> None:
        """Show all batches to the observers, in one pass."""
        names = [name for observer in observers for name in observer.inputs]
        count = len(self.batches)
        self.on_progress("calibrating")
        for index, values in enumerate(self.iter_values(names)):
            self.on_progress(f"calibrating: batch {index + 1} of {count}")
            if not all(bool(values[name].sum().isfinite()) for name in set(names)):
                raise WorkFailed(
                    "the input of a layer is NaN or infinite before any quantization",
                    "check the checkpoint for divergence, and the data for missing values",
                )
            for observer in observers:
                observer.observe(values, count)

    def iter_calibrated[ObserverT: HessianObserver](
        self, observers: Sequence[ObserverT]
    ) -> Iterator[ObserverT]:
        """Yield each observer once it has seen all batches."""
        passes: list[list[ObserverT]] = []
        num_bytes = MAX_HESSIAN_BYTES
        for observer in observers:
            if not passes or num_bytes + observer.hessian_bytes > MAX_HESSIAN_BYTES:
                passes.append([])
                num_bytes = 0
            passes[-1].append(observer)
            num_bytes += observer.hessian_bytes
        for members in passes:
            self.observe(members)
            yield from members
