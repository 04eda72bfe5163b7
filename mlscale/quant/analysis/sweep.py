"""Each matrix quantized alone, and what that does to the output: resumable, one record a matrix.

A batch is run again and again. What a model computes before the layer of a matrix does not change,
so it is computed once: layers before it return what they returned then. That is done only where it
gives the very same output.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.comparison import spearman
from mlscale.quant.analysis.damage import judge
from mlscale.quant.analysis.intercept import intercepted
from mlscale.quant.analysis.layers import returning
from mlscale.quant.analysis.prober import JUDGED

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from torch import nn

    from mlscale.core.runs import Run
    from mlscale.quant.analysis.damage import Judge
    from mlscale.quant.analysis.forward import Output
    from mlscale.quant.analysis.intercept import Handler
    from mlscale.quant.analysis.prober import Calibration, Prober
    from mlscale.quant.calibration.examples import Batch, Inputs
    from mlscale.quant.linears import Linear


def sweep(
    prober: Prober,
    calibration: Calibration,
    rows: Sequence[dict[str, Any]],
    run: Run,
    num_sequences: int,
) -> dict[str, Any]:
    """Measure the damage of each matrix alone on some sequences, and set it in its row as `kl`.

    Matrices that the run has a record of are not measured again.

    Returns:
        How additive damages are: their sum, and the damage of all matrices together.
    """
    # What was measured before, and batches to run again and again
    done = {record["linear"]: record["damage"] for record in run.records if "linear" in record}
    part, _ = prober.examples.split(num_sequences)
    sweeps = [
        Sweep(prober.model, prober.wiring.blocks, prober.forward, batch)
        for batch in part.batches(part.num_positions)
    ]
    handler = prober.swap(calibration, JUDGED)

    def damage(linears: Sequence[Linear]) -> float:
        found = judge(prober.kind)
        for one in sweeps:
            one.add_to(found, linears, handler)
        return found.damage

    # Each matrix alone, then all together
    for number, row in enumerate(rows, start=1):
        name = row["name"]
        if name not in done:
            done[name] = damage([prober.linears[name]])
            run.log({"linear": name, "damage": done[name]})
        run.reporter.progress(number, len(rows), f"alone: {name}")
        row["kl"] = done[name]
    together = damage(prober.coverage.linears)
    measured = [row for row in rows if row["calls"]]
    scores, damages = ([row[key] for row in measured] for key in ("rank_score", "kl"))
    return {
        "sequences": len(part.inputs),
        "sum_alone": sum(done[row["name"]] for row in rows),
        "together": together,
        "rank_correlation": spearman(scores, damages),
        "reuses_layers": all(one.reuses for one in sweeps),
    }


class Sweep:
    """Runs a batch with some matrices quantized.

    Args:
        model: The model.
        blocks: The names of its layers, in their order.
        forward: From its arguments (B, ...) to its output.
        batch: What is run.

    Attributes:
        exact: The output of the exact model.
        reuses: Whether layers before a matrix are not run again.
    """

    def __init__(
        self,
        model: nn.Module,
        blocks: Sequence[str],
        forward: Callable[[Inputs], Output],
        batch: Batch,
    ) -> None:
        self._model, self._forward, self._batch = model, forward, batch
        self._blocks = list(blocks)
        self._modules = [model.get_submodule(name) for name in blocks]
        self._handed_on: list[Any] = []
        self.exact = self._run_and_remember()
        self.reuses = self._is_same_from_half_way()

    def add_to(self, found: Judge, linears: Sequence[Linear], handler: Handler) -> None:
        """Compare the output while a handler takes over the products of some matrices."""
        layers = [self._layer_of(linear.name) for linear in linears]
        num_skipped = min(layers, default=0) if self.reuses else 0
        with (
            torch.inference_mode(),
            self._without_first(num_skipped),
            intercepted(self._model, linears, handler),
        ):
            quantised = self._forward(self._batch.inputs)
        found.add(self._batch, self.exact, quantised)

    def _run_and_remember(self) -> Output:
        def remember(module: nn.Module, inputs: Any, output: Any) -> None:
            self._handed_on.append(output)
            order.append(module)

        order: list[nn.Module] = []
        handles = [module.register_forward_hook(remember) for module in self._modules]
        try:
            with torch.inference_mode():
                exact = self._forward(self._batch.inputs)
        finally:
            for handle in handles:
                handle.remove()
        self._runs_in_order = order == self._modules
        return exact

    def _is_same_from_half_way(self) -> bool:
        """Whether leaving out the first half of the layers changes no number of the output."""
        if not self._runs_in_order or not self._modules:
            return False
        with torch.inference_mode(), self._without_first(len(self._modules) // 2):
            again = self._forward(self._batch.inputs)
        return torch.equal(again.values, self.exact.values)

    def _layer_of(self, name: str) -> int:
        """Return in which layer a matrix is; 0 outside of all."""
        inside = [index for index, one in enumerate(self._blocks) if name.startswith(f"{one}.")]
        return inside[0] if inside else 0

    def _without_first(self, number: int) -> AbstractContextManager[None]:
        """Let the first so many layers return what they did before, without computing it."""
        given = zip(self._modules[:number], self._handed_on[:number], strict=True)
        return returning(dict(given))
