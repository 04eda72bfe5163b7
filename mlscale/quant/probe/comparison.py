"""Compare the exports of a model with the original, without repeating a pass or a matmul.

The original's outputs come from the first pass if it has run the same batches. The exports of a
language model share their LM head, so the original's logits are computed once for all of them.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

from mlscale.quant.analysis.forward import ForwardOutput, LazyLogitsOutput
from mlscale.quant.analysis.measurement import Candidate, compare_candidates
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import CalibrationBatch, ModelInputs
from mlscale.quant.probe.evaluation_data import are_inputs_equal
from mlscale.quant.quantize.evaluation import ReferenceOutputs, copy_without_weight
from mlscale.quant.streaming.offload import ActivationStore, load_activations

UNFUSED_LAYER_KINDS = ("attention", "recurrent", "expert")
"""The first pass runs these without their fused kernels, so its outputs can differ. The fast path
of `nn.TransformerEncoder`, for example, returns zeros at padded positions."""


class KnownOutputs:
    """The original's outputs on the batches of the first pass.

    Args:
        prober: Holds the model.
        outputs: The outputs that `calibrate` has kept with `by_halves`, or none.

    Attributes:
        num_bytes: The memory that they take.
    """

    def __init__(self, prober: Prober, outputs: Sequence[ForwardOutput]) -> None:
        self._prober = prober
        self._pairs: list[tuple[ModelInputs, ForwardOutput]] = []
        if outputs and not any(x.kind in UNFUSED_LAYER_KINDS for x in prober.coverage.linears):
            copy_head = functools.cache(copy_without_weight)  # an export rounds the model's head
            halves = prober.list_half_batches() or [prober.list_batches()]
            batches = (batch for half in halves for batch in half)
            for batch, output in zip(batches, outputs, strict=True):
                kept = output
                if isinstance(output, LazyLogitsOutput):
                    kept = dataclasses.replace(output, head=copy_head(output.head))
                self._pairs.append((batch.inputs, kept))
        self._latest: tuple[list[ModelInputs], Sequence[ForwardOutput]] = [], []
        self.num_bytes = sum(output.num_bytes for _, output in self._pairs)

    def find_or_compute(self, batches: Sequence[CalibrationBatch]) -> Sequence[ForwardOutput]:
        """Return the original's output on each batch."""
        found = []
        for batch in batches:
            matches = (y for inputs, y in self._pairs if are_inputs_equal(inputs, batch.inputs))
            if (output := next(matches, None)) is None:
                return self._compute(batches)
            found.append(output)
        return found

    def _compute(self, batches: Sequence[CalibrationBatch]) -> Sequence[ForwardOutput]:
        """Run the model, unless these are the batches of the previous call."""
        inputs = [batch.inputs for batch in batches]
        previous = self._latest[0]
        if len(inputs) != len(previous) or not all(map(are_inputs_equal, inputs, previous)):
            self._latest = [], []  # frees their memory for the next outputs
            self._latest = inputs, ReferenceOutputs(self._prober, batches, shares_weight=True)
        return self._latest[1]


class SimulatedExport(NamedTuple):
    """An export to measure.

    Attributes:
        scheme: Names it in the progress line.
        simulate: Returns a context in which the model computes as the export.
        comparison: Receives its error.
    """

    scheme: str
    simulate: Callable[[], AbstractContextManager[None]]
    comparison: ModelComparison


def compare_exports(
    prober: Prober,
    batches: Sequence[CalibrationBatch],
    references: Sequence[ForwardOutput],
    exports: Sequence[SimulatedExport],
) -> None:
    """Add the error of each export on some batches to its comparison."""
    has_lazy_logits = prober.kind == "words" and prober.has_compact_outputs
    waiting: list[Candidate] = []
    for export in exports:
        with export.simulate():
            outputs = prober.iter_outputs(batches)
            if has_lazy_logits and export is not exports[-1]:
                with prober.memory.cache_weights(batches):
                    outputs = _store_hidden_states(outputs, ActivationStore(prober.memory))
                waiting.append(Candidate(export.scheme, outputs, export.comparison))
            else:  # the waiting outputs refer to the model's head, which is rounded only here
                current = Candidate(export.scheme, outputs, export.comparison)
                compare_candidates(prober, batches, [*waiting, current], references)


def _store_hidden_states(
    outputs: Iterable[ForwardOutput], store: ActivationStore
) -> Iterator[ForwardOutput]:
    """Compute all outputs now, and return an iterator that loads one at a time."""
    saved = [dataclasses.replace(output, values=store.save(output.values)) for output in outputs]
    return (dataclasses.replace(item, values=load_activations(item.values)) for item in saved)
