"""Compare a model before and after quantization, on held-out examples."""

from __future__ import annotations

import copy
import functools
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import nn

from mlscale.core.streaming.tensor import LazyTensor, to_lazy
from mlscale.quant.analysis.forward import ForwardOutput, LazyLogitsOutput
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.rows import OutputMetrics
from mlscale.quant.analysis.variation import OutputVariation
from mlscale.quant.calibration.examples import CalibrationBatch, CalibrationData
from mlscale.quant.quantize.degradation import compute_logit_error, find_severe_degradation
from mlscale.quant.streaming.offload import ActivationStore, load_activations

if TYPE_CHECKING:
    from mlscale.quant.quantize.formats.base import ExportedModel


class Comparison(NamedTuple):
    """The effect of quantization on the held-out examples.

    Attributes:
        model_row: The metrics; None without examples, or if the outputs cannot be compared.
        degradation: Findings of severe degradation.
        variation: How the outputs vary; None for a language model.
    """

    model_row: OutputMetrics | None
    degradation: list[str]
    variation: OutputVariation | None = None


class ReferenceOutputs(Sequence[ForwardOutput]):
    """The outputs of the unquantized model on some batches, kept on the host or on disk.

    Lazy logits get their own copy of the LM head, because quantization changes the model's. With
    `shares_weight`, the copy takes no memory, and the model's weight must not be changed in place.
    """

    def __init__(
        self, prober: Prober, batches: Sequence[CalibrationBatch], *, shares_weight: bool = False
    ) -> None:
        store = ActivationStore(prober.memory)
        copy_head = functools.cache(copy_without_weight if shares_weight else _copy_off_device)
        self._outputs: list[ForwardOutput] = []
        with prober.memory.cache_weights(batches):
            for output in prober.iter_outputs(batches):
                prober.report_status(f"original model, batch {len(self) + 1} of {len(batches)}")
                saved = output.map_tensors(store.save)
                if isinstance(saved, LazyLogitsOutput):
                    saved = replace(saved, head=copy_head(saved.head))
                self._outputs.append(saved)

    def __len__(self) -> int:
        return len(self._outputs)

    def __getitem__(self, index: Any) -> Any:
        """Return the output of one batch, on the model's device."""
        return self._outputs[index].map_tensors(load_activations)

    def clear(self) -> None:
        """Free the outputs."""
        self._outputs.clear()


def copy_without_weight(head: nn.Linear) -> nn.Linear:
    """Return a layer that shares the current values of a weight, even if its `data` is replaced."""
    weight = nn.Parameter(head.weight.detach(), requires_grad=False)
    return copy.deepcopy(head, {id(head.weight): weight})


def _copy_off_device(head: nn.Linear) -> nn.Linear:
    """Copy a layer so that its weight is read from the host, or from the checkpoint, when used."""
    weight = head.weight.detach()
    if weight.is_cpu or isinstance(weight, LazyTensor):
        return copy.deepcopy(head)
    weight = to_lazy(weight.cpu()).to(weight.device)
    return copy.deepcopy(head, {id(head.weight): nn.Parameter(weight, requires_grad=False)})


class Evaluator:
    """Runs the unquantized model on construction, and the quantized model in `compare`.

    Args:
        prober: Holds the model and the calibration data.
        held_out: The examples that are held out from calibration, possibly none.
        compared: The examples of the result's metrics: `held_out`, others, or None if the
            outputs cannot be compared.
        batch_tokens: Maximum number of tokens per batch.

    Attributes:
        batches: The held-out batches.
        sample: The held-out examples, or one calibration example, which still reveals severe
            degradation.
        reference_outputs: Outputs of the unquantized model on the batches of `sample`.
        compared_batches: The batches of `compared`.
        compared_outputs: Outputs of the unquantized model on those, or else on `sample`.
    """

    def __init__(
        self,
        prober: Prober,
        held_out: CalibrationData,
        compared: CalibrationData | None,
        batch_tokens: int,
    ) -> None:
        self._prober = prober
        self._is_comparable = compared is not None
        self.batches = list(held_out.batches(batch_tokens))
        self.sample = held_out if self.batches else prober.examples.split(1)[0]
        self._sample_batches = self.batches or list(self.sample.batches(batch_tokens))
        self.reference_outputs = ReferenceOutputs(prober, self._sample_batches)
        self.compared_batches = self.batches if self._is_comparable else []
        self.compared_outputs = self.reference_outputs
        if compared is not None and compared is not held_out:
            self.compared_batches = list(compared.batches(batch_tokens))
            if self.compared_batches:
                self.compared_outputs = ReferenceOutputs(prober, self.compared_batches)

    def compare(self, exported: ExportedModel | None = None) -> Comparison:
        """Evaluate the quantized model, and free the outputs of the unquantized one.

        Args:
            exported: The quantized model, unless that of the prober has been quantized in place.

        Raises:
            OutputShapeError: The outputs of the two models have different shapes.
        """
        if not self._is_comparable:
            return Comparison(None, [])
        comparison = ModelComparison(self._prober.kind)
        logit_error = None
        batches = self.compared_batches or self._sample_batches
        outputs = self._prober.iter_outputs(batches)
        if exported is not None:
            outputs = (exported.forward(batch.inputs) for batch in batches)
        with torch.inference_mode(), self._prober.memory.cache_weights(batches):
            for index, batch in enumerate(batches):
                self._prober.report_status(f"quantized model, batch {index + 1} of {len(batches)}")
                before, after = self.compared_outputs[index], next(outputs)
                comparison.add(batch, before, after)
                if index == 0:
                    logit_error = compute_logit_error(after, before)
                del before, after
        self.reference_outputs.clear()
        self.compared_outputs.clear()
        row = comparison.row()
        degradation = find_severe_degradation(row, logit_error)
        return Comparison(
            row if self.compared_batches else None, degradation, comparison.variation.summarize()
        )
