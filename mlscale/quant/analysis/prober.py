"""The passes over a model that measure its matrices.

Everything is measured in streams. Two passes go over all sequences: the first measures what
matrices are fed, the second what comes out of them, and of the whole model, under every scheme.
Nothing that a layer computed outlives its batch.

Shape letters: N positions; I features; T, C cells of a map down and across.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.allocator import return_freed_memory
from mlscale.core.errors import WorkFailed
from mlscale.core.transformers_models import NO_LIMIT
from mlscale.quant.analysis.damage import Sensitivity, compare, judge, parts_of
from mlscale.quant.analysis.forward import make_forward, up_to_head
from mlscale.quant.analysis.inputs import InputPass, Residual
from mlscale.quant.analysis.intercept import intercepted
from mlscale.quant.analysis.outputs import OutputPass, Swap, smoothing_scales
from mlscale.quant.analysis.wiring import find_wiring
from mlscale.quant.calibration.examples import shortened
from mlscale.quant.linears import find_linears

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from torch import nn

    from mlscale.core.runs import Run
    from mlscale.quant.analysis.damage import Comparison
    from mlscale.quant.analysis.forward import Kind, Output
    from mlscale.quant.analysis.intercept import Handler, Product
    from mlscale.quant.calibration.examples import Batch, Examples, Inputs


WIRED_TOKENS = 16
"""So many tokens of a text show how a model is wired."""
JUDGED = "w8a8"
"""The scheme whose damage is predicted, swept and kept below a target."""


class Steps:
    """Counts steps for a run's reporter.

    Attributes:
        total: How many there will be; set before the first.
    """

    def __init__(self, run: Run) -> None:
        self._reporter, self._done, self.total = run.reporter, 0, 0

    def __call__(self, work: str) -> None:
        """Count a step, of a kind of work."""
        self._done += 1
        self._reporter.progress(min(self._done, self.total), self.total, work)


@dataclass(frozen=True, slots=True)
class Calibration:
    """What the first pass found.

    Args:
        inputs: What matrices are fed.
        residual: The outputs of layers.
        scales: What smoothing divides by (I,), by the name of a matrix.
    """

    inputs: InputPass
    residual: Residual
    scales: dict[str, Tensor]


class Prober:
    """Runs a model on examples and looks at its matrices.

    Args:
        model: Of transformers' kind, in evaluation mode.
        examples: What it is run on.
        batch_tokens: Tokens that are run together, or as much work.
        tell: Called after each batch with the kind of work it was.
        forward: Runs the model on a batch. Default: call it as a Transformers model.

    Attributes:
        coverage: The matrices.
        linears: The same by name.
        wiring: Which norm feeds which.
        kind: What the model's output is.
        forward: From the model's arguments to its output.
        lean_forward: The same for an output that is judged once or not at all: logits are
            computed when they are asked for.

    Raises:
        UserError: It has no matrices, or does not run on the examples.
    """

    def __init__(
        self,
        model: nn.Module,
        examples: Examples,
        *,
        batch_tokens: int = 1024,
        tell: Callable[[str], None] = lambda work: None,
        forward: Callable[[Inputs], Output] | None = None,
    ) -> None:
        self.model, self.examples, self._batch_tokens = model, examples, batch_tokens
        self._tell = tell
        self.coverage = find_linears(model)
        self.linears = {linear.name: linear for linear in self.coverage.linears}
        self.forward = forward or make_forward(model)
        few = shortened(examples.inputs[0], WIRED_TOKENS)
        self.kind: Kind = "words"

        def run_few() -> None:
            self.kind = self.forward(few).kind

        self.wiring = find_wiring(model, self.coverage.linears, run_few)
        self.lean_forward = self.forward
        if self.kind == "words":
            self.lean_forward = up_to_head(model, self.forward, few)

    def num_batches(self) -> int:
        """Return in how many batches all examples are run."""
        return sum(1 for _ in self.examples.batches(self._batch_tokens))

    def calibrate(self) -> Calibration:
        """Return what matrices are fed: the first pass.

        Raises:
            WorkFailed: The exact model's numbers are not finite.
        """
        features_in = {name: one.weight.shape[1] for name, one in self.linears.items()}
        inputs = InputPass(self.wiring, features_in)
        residual = Residual(self.model, self.wiring.blocks)
        for batch in self._batches():
            inputs.begin()
            with residual.watching(batch.numbers):
                self._run(batch, inputs)
            self._tell("what matrices are fed")
        _check_finite(inputs)
        scales = smoothing_scales(self.linears, self.wiring, inputs.by_name)
        return Calibration(inputs, residual, scales)

    def measure(
        self, calibration: Calibration, *, schemes: Sequence[str], whole: Sequence[str]
    ) -> tuple[OutputPass, dict[str, Comparison]]:
        """Return what rounding does to matrices and to the whole model: the second pass.

        Args:
            calibration: Of the first.
            schemes: Names of those to try on each matrix.
            whole: Names of those to try on all matrices together.
        """
        outputs = OutputPass(calibration.inputs.by_name, calibration.scales, schemes)
        comparisons = {name: compare(self.kind) for name in whole}
        for batch in self._batches():
            self._measure_batch(batch, calibration, outputs, comparisons)
        return outputs, comparisons

    def _measure_batch(
        self,
        batch: Batch,
        calibration: Calibration,
        outputs: OutputPass,
        comparisons: Mapping[str, Comparison],
    ) -> None:
        """Take in a batch, whose outputs are freed before the next one runs."""
        with torch.inference_mode(), intercepted(self.model, self.coverage.linears, outputs):
            exact = self.forward(batch.inputs)
        return_freed_memory()
        self._tell("what comes out of matrices")
        for name, comparison in comparisons.items():
            comparison.add(batch, exact, self._run(batch, self.swap(calibration, name)))
            return_freed_memory()
            self._tell(f"the model under {name}")

    def damage(
        self,
        calibration: Calibration,
        *,
        scheme: str = JUDGED,
        kept: Collection[str] = (),
    ) -> float:
        """Return the damage that quantizing all matrices but some does to the whole model."""
        found = judge(self.kind)
        for batch in self._batches():
            exact = self._run(batch, None)
            found.add(batch, exact, self._run(batch, self.swap(calibration, scheme, kept)))
        return found.damage

    def predict(self, *, scheme: str = JUDGED, seed: int = 0) -> dict[str, float]:
        """Return the predicted damage of each matrix quantized alone, by name."""
        return_freed_memory()
        sensitivity = Sensitivity(
            self.model, self.coverage.linears, self.forward, scheme=scheme, seed=seed
        )
        for inputs in parts_of(self.examples):
            sensitivity.add(inputs)
            self._tell("gradients")
        return sensitivity.predicted()

    def excerpts(self, names: Collection[str]) -> dict[str, dict[str, Any]]:
        """Return maps of what chosen matrices are fed by the first example."""
        excerpts = Excerpts(names)
        with torch.inference_mode(), intercepted(self.model, self.coverage.linears, excerpts):
            self.lean_forward(shortened(self.examples.inputs[0], NO_LIMIT))
        return excerpts.by_name

    def _batches(self) -> Sequence[Batch]:
        return list(self.examples.batches(self._batch_tokens))

    def _run(self, batch: Batch, handler: Handler | None) -> Output:
        with torch.inference_mode():
            if handler is None:
                return self.lean_forward(batch.inputs)
            with intercepted(self.model, self.coverage.linears, handler):
                return self.lean_forward(batch.inputs)

    def swap(self, calibration: Calibration, scheme: str, kept: Collection[str] = ()) -> Swap:
        """Return a handler that quantizes all matrices but some."""
        return Swap(scheme, calibration.inputs.by_name, calibration.scales, kept)


def _check_finite(inputs: InputPass) -> None:
    for name, found in inputs.by_name.items():
        if not bool(found.maxima_I.isfinite().all()):
            raise WorkFailed(
                f"the input of {name} is NaN or infinite in float32",
                "the model itself is broken on this text: no rounding was done yet",
            )


MOST_TOKENS = 64
MOST_CHANNELS = 256
DIGITS = 4


class Excerpts:
    """Handles products by keeping a map of what chosen matrices are fed first.

    Attributes:
        by_name: The maps.
    """

    def __init__(self, names: Collection[str]) -> None:
        self._names = frozenset(names)
        self.by_name: dict[str, dict[str, Any]] = {}

    def __call__(self, product: Product) -> Tensor:
        """Keep a map, and return the exact product."""
        name = product.linear.name
        if name in self._names and name not in self.by_name and len(product.rows):
            self.by_name[name] = excerpt(product.rows)
        return product.exact()


def excerpt(x_NI: Tensor) -> dict[str, Any]:
    """Return a map of magnitudes: the largest of each cell, cells as small as fit.

    Args:
        x_NI: (N, I) what comes in.

    Returns:
        tokens_per_cell, channels_per_cell, and values, a list of lists (T, C).
    """
    tokens, channels = (
        -(-size // most)
        for size, most in zip(x_NI.shape, (MOST_TOKENS, MOST_CHANNELS), strict=True)
    )
    pooled_TC = F.max_pool2d(x_NI.abs()[None], (tokens, channels), ceil_mode=True)[0]
    values = [[float(f"{value:.{DIGITS}g}") for value in row] for row in pooled_TC.tolist()]
    return {"tokens_per_cell": tokens, "channels_per_cell": channels, "values": values}
