"""`Prober`, which runs the analysis passes over a model.

Statistics are accumulated batch by batch, and no activation outlives its batch. The first pass
measures layer inputs. The second measures per-layer and end-to-end error under each scheme.

Shape letters: I features.
"""

from __future__ import annotations

import contextlib
import functools
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor

from mlscale.core.data.transformers_models import UNLIMITED_CONTEXT_LENGTH
from mlscale.core.errors import WorkFailed
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.training.precision import autocast
from mlscale.quant.analysis.forward import make_forward, make_lazy_logits_forward
from mlscale.quant.analysis.heatmaps import HeatmapRecorder
from mlscale.quant.analysis.inputs import InputStatisticsPass, ResidualStreamMonitor
from mlscale.quant.analysis.intercept import intercept_matmuls
from mlscale.quant.analysis.output_error import (
    add_to_comparisons,
    can_tile_logits,
    make_error_accumulator,
    make_output_comparison,
)
from mlscale.quant.analysis.outputs import (
    OutputSqnrPass,
    QuantizingHandler,
    ReferenceCache,
    compute_smoothing_scales,
)
from mlscale.quant.analysis.sensitivity import (
    SensitivityEstimator,
    batch_token_sequences,
    estimate_gradient_bytes_per_token,
    select_gradient_inputs,
)
from mlscale.quant.analysis.weight_cache import Int8WeightCache
from mlscale.quant.analysis.wiring import trace_connectivity
from mlscale.quant.calibration.examples import INPUT_IDS_KEY, to_truncated_batch
from mlscale.quant.linears import find_linears
from mlscale.quant.multimodal import exclude_vision_layers

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence
    from pathlib import Path

    from torch import nn

    from mlscale.core.runs.run import Run
    from mlscale.quant.analysis.forward import ForwardOutput, OutputKind
    from mlscale.quant.analysis.intercept import MatmulHandler
    from mlscale.quant.analysis.output_error import OutputComparison
    from mlscale.quant.analysis.rows import ActivationHeatmap
    from mlscale.quant.calibration.examples import CalibrationBatch, CalibrationData, ModelInputs


TRACE_SEQ_LEN = 16
"""Number of tokens used to trace a model's layer connectivity."""
PRIMARY_SCHEME = "w8a8"
"""Scheme used for sensitivity prediction, `--sweep` and `--target-kl`."""


class ProgressCounter:
    """Counts completed steps and reports progress to a run's reporter.

    Attributes:
        total: Expected number of steps. Set it before the first step.
    """

    def __init__(self, run: Run) -> None:
        self._reporter, self._done, self.total = run.reporter, 0, 0
        self._fraction = 0.0

    def __call__(self, description: str) -> None:
        """Report one completed step, with a description of it."""
        self._done, self._fraction = self._done + 1, 0.0
        self._reporter.progress(min(self._done, self.total), self.total, description)

    def report_status(self, description: str) -> None:
        """Report what the current step is doing."""
        done = min(self._done + self._fraction, self.total)
        self._reporter.progress(done, self.total or None, description)

    @contextlib.contextmanager
    def track_blocks(self, model: nn.Module, blocks: Sequence[str]) -> Iterator[None]:
        """Also report each block that runs, since one pass over a large model takes minutes."""

        def report(index: int, *_: object) -> None:
            self._fraction = max(self._fraction, index / len(blocks))
            self.report_status(f"block {index + 1} of {len(blocks)}")

        with contextlib.ExitStack() as hooks:
            for index, name in enumerate(blocks):
                hook = functools.partial(report, index)
                hooks.enter_context(model.get_submodule(name).register_forward_pre_hook(hook))
            yield


@dataclass(frozen=True, slots=True)
class CalibrationStats:
    """Statistics collected by the first analysis pass.

    Args:
        inputs: Input statistics of the linear layers.
        residual: Statistics of the block outputs.
        scales: SmoothQuant scales (I,) by layer name.
        cache: The unquantized model's outputs, if they were kept.
        weights: The int8 weights that later passes keep.
    """

    inputs: InputStatisticsPass
    residual: ResidualStreamMonitor
    scales: dict[str, Tensor]
    cache: ReferenceCache | None = None
    weights: Int8WeightCache = field(default_factory=Int8WeightCache)

    def release_caches(self) -> CalibrationStats:
        """Clear the kept weights, and return the statistics without the kept outputs."""
        self.weights.clear()
        return replace(self, cache=None)


class Prober:
    """Runs a model on calibration data and measures the quantization error of its layers.

    Args:
        model: Model in evaluation mode.
        examples: Calibration data.
        batch_tokens: Maximum number of tokens, or their equivalent, per batch.
        on_progress: Progress callback, called after each batch with a description of the work.
        forward: Runs the model on a batch. Default: call it as a Transformers model.
        dtype: Autocast dtype of `forward`.
        scratch_dir: Directory for the temporary files of a streamed model.

    Attributes:
        coverage: The model's quantizable and excluded weights.
        linears: Linear layers by name.
        wiring: Layer connectivity, including the norm that precedes each layer.
        kind: Kind of output that the model produces.
        device: Device of the model. Inputs are moved to it, and outputs stay on it in float32.
        forward: Runs the model on a batch.
        exact_forward: Like `forward`, but without autocast, for gradients and equivalence checks.
        lazy_logits_forward: Like `forward`, but computes logits lazily. Use it for outputs that
            are read at most once.

    Raises:
        UserError: The model has no linear layers, or fails on the calibration data.
    """

    def __init__(
        self,
        model: nn.Module,
        examples: CalibrationData,
        *,
        batch_tokens: int = 1024,
        on_progress: Callable[[str], None] = lambda description: None,
        forward: Callable[[ModelInputs], ForwardOutput] | None = None,
        dtype: str = "float32",
        scratch_dir: Path | None = None,
    ) -> None:
        self.model, self.examples, self._batch_tokens = model, examples, batch_tokens
        self._on_progress = on_progress
        self.coverage = find_linears(model)
        if not examples.has_images:
            self.coverage = exclude_vision_layers(self.coverage, model)
        self.linears = {linear.name: linear for linear in self.coverage.linears}
        self.device = self.coverage.linears[0].tensor.device
        self._dtype, self._scratch_dir = dtype, scratch_dir
        forward = forward or make_forward(model)
        self.forward = run_on_device(forward, self.device, dtype)
        self.exact_forward = run_on_device(forward, self.device)
        trace_inputs = to_truncated_batch(examples.inputs[0], TRACE_SEQ_LEN)
        self.kind: OutputKind = "words"

        def run_trace() -> None:
            self.kind = self.exact_forward(trace_inputs).kind

        self.wiring = trace_connectivity(model, self.coverage.linears, run_trace)
        self.lazy_logits_forward = self.forward
        if (
            self.kind == "words" and dtype == "float32"
        ):  # Lazy logits are computed without autocast.
            self.lazy_logits_forward = make_lazy_logits_forward(model, self.forward, trace_inputs)
        self._has_compact_outputs = self.kind != "words" or (
            self.lazy_logits_forward is not self.forward
            and can_tile_logits(cast("Any", model).get_output_embeddings())
        )

    def num_batches(self) -> int:
        """Return the number of batches in one pass over the calibration data."""
        return sum(1 for _ in self.examples.batches(self._batch_tokens))

    def calibrate(self, *, cache_bytes: int = 0) -> CalibrationStats:
        """Run the first pass and return the input statistics of every layer.

        Args:
            cache_bytes: Memory for the unquantized model's outputs, and as much again for int8
                weights, which `measure` would otherwise compute again.

        Raises:
            WorkFailed: The unquantized model produces non-finite activations.
        """
        features_in = {name: linear.weight.shape[1] for name, linear in self.linears.items()}
        inputs = InputStatisticsPass(self.wiring, features_in, self.device)
        residual = ResidualStreamMonitor(self.model, self.wiring.blocks)
        cache = ReferenceCache(inputs, cache_bytes)
        for batch in self._batches():
            inputs.begin()
            with residual.record(batch.numbers):
                cache.add_output(self._run(batch, cache), is_reusable=self._has_compact_outputs)
            self._on_progress("input statistics")
        _check_finite(inputs, self._dtype)
        scales = compute_smoothing_scales(self.linears, self.wiring, inputs.by_name)
        reference = cache if cache.is_complete else None
        return CalibrationStats(inputs, residual, scales, reference, Int8WeightCache(cache_bytes))

    def measure(
        self, calibration: CalibrationStats, *, schemes: Sequence[str], end_to_end: Sequence[str]
    ) -> tuple[OutputSqnrPass, dict[str, OutputComparison]]:
        """Run the second pass and return the per-layer SQNR and the end-to-end error.

        Args:
            calibration: Statistics from the first pass.
            schemes: Schemes to evaluate on each layer separately.
            end_to_end: Schemes to evaluate with all layers quantized.
        """
        outputs = OutputSqnrPass(
            calibration.inputs.by_name, calibration.scales, schemes, calibration.weights
        )
        comparisons = {name: make_output_comparison(self.kind) for name in end_to_end}
        cache = calibration.cache
        with torch.inference_mode():
            for call in cache.calls if cache else ():
                outputs.add(call)
        for index, batch in enumerate(self._batches()):
            reference = cache.outputs[index] if cache else self._run_reference(batch, outputs)
            self._on_progress("per-layer error")
            quantized = self._iter_quantized_outputs(batch, calibration, end_to_end)
            add_to_comparisons(list(comparisons.values()), batch, reference, quantized)
            del reference  # before the next batch runs
        return outputs, comparisons

    def _run_reference(self, batch: CalibrationBatch, handler: MatmulHandler) -> ForwardOutput:
        """Return the unquantized output in a form that is cheap to read several times."""
        forward = self.lazy_logits_forward if self._has_compact_outputs else self.forward
        with torch.inference_mode(), intercept_matmuls(self.model, self.coverage.linears, handler):
            reference = forward(batch.inputs)
        return_freed_memory()
        return reference

    def _iter_quantized_outputs(
        self, batch: CalibrationBatch, calibration: CalibrationStats, schemes: Sequence[str]
    ) -> Iterator[ForwardOutput]:
        for name in schemes:
            self._on_progress(f"end-to-end error: {name}")
            yield self._run(batch, self.make_quantizing_handler(calibration, name))

    def compare_outputs(self, calibration: CalibrationStats, scheme: str) -> OutputComparison:
        """Measure the end-to-end error of one scheme, without the per-layer SQNR of `measure`."""
        comparison = make_output_comparison(self.kind)
        handler = self.make_quantizing_handler(calibration, scheme)
        for batch in self._batches():
            add_to_comparisons(
                [comparison], batch, self._run(batch, None), [self._run(batch, handler)]
            )
            return_freed_memory()
            self._on_progress(f"end-to-end error: {scheme}")
        return comparison

    def quantization_error(
        self,
        calibration: CalibrationStats,
        *,
        scheme: str = PRIMARY_SCHEME,
        kept: Collection[str] = (),
    ) -> float:
        """Measure the end-to-end error with every layer quantized except those in `kept`."""
        accumulator = make_error_accumulator(self.kind)
        for batch in self._batches():
            reference = self._run(batch, None)
            accumulator.add(
                batch,
                reference,
                self._run(batch, self.make_quantizing_handler(calibration, scheme, kept)),
            )
        return accumulator.quantization_error

    def predict(
        self, *, scheme: str = PRIMARY_SCHEME, seed: int = 0, batch_bytes: int = 0
    ) -> dict[str, float]:
        """Predict each layer's sensitivity: the end-to-end error if only it is quantized.

        Args:
            scheme: Quantization scheme.
            seed: Seed of the random projections.
            batch_bytes: Memory for batching the sequences. With 0, they run one at a time.
        """
        if not batch_bytes:
            return_freed_memory()
        is_tiled = self.kind == "words" and self._has_compact_outputs
        sensitivity = SensitivityEstimator(
            self.model,
            self.coverage.linears,
            self.lazy_logits_forward if is_tiled else self.exact_forward,
            scheme=scheme,
            seed=seed,
            scratch_dir=self._scratch_dir,
        )
        for inputs, num_examples in self._iter_gradient_batches(batch_bytes):
            sensitivity.add(inputs, num_examples)
            for _ in range(num_examples):
                self._on_progress("gradients")
        return sensitivity.compute_scores()

    def _iter_gradient_batches(self, max_bytes: int) -> Iterator[tuple[ModelInputs, int]]:
        """Yield the batches of the backward pass, with the number of examples in each."""
        inputs = select_gradient_inputs(self.examples)
        if not self._can_batch_gradients(inputs):
            return ((item, 1) for item in inputs)
        head = cast("Any", self.model).get_output_embeddings() if self.kind == "words" else None
        token_bytes = estimate_gradient_bytes_per_token(
            self.coverage.linears, 0 if head is None else head.out_features
        )
        return batch_token_sequences(inputs, max_bytes // token_bytes)

    def _can_batch_gradients(self, inputs: Sequence[ModelInputs]) -> bool:
        """Return whether batching leaves the scores unchanged, and its memory use is known.

        Each input row of a layer must belong to one example. That is not the case for projections
        of relative positions, as in DeBERTa, whose gradients would be summed over the batch.
        """
        if any(item.keys() != {INPUT_IDS_KEY} for item in inputs):
            return False
        trace_length = min(TRACE_SEQ_LEN, len(self.examples.inputs[0][INPUT_IDS_KEY]))
        has_per_example_rows = self.wiring.row_counts <= {1, trace_length}
        return has_per_example_rows and self._has_compact_outputs and self.device.type == "cpu"

    def record_heatmaps(self, names: Collection[str]) -> dict[str, ActivationHeatmap]:
        """Return heatmaps of the given layers' input magnitudes on the first example."""
        recorder = HeatmapRecorder(names)
        with torch.inference_mode(), intercept_matmuls(self.model, self.coverage.linears, recorder):
            self.lazy_logits_forward(
                to_truncated_batch(self.examples.inputs[0], UNLIMITED_CONTEXT_LENGTH)
            )
        return recorder.by_name

    def _batches(self) -> Sequence[CalibrationBatch]:
        return list(self.examples.batches(self._batch_tokens))

    def _run(self, batch: CalibrationBatch, handler: MatmulHandler | None) -> ForwardOutput:
        with torch.inference_mode():
            if handler is None:
                return self.lazy_logits_forward(batch.inputs)
            with intercept_matmuls(self.model, self.coverage.linears, handler):
                return self.lazy_logits_forward(batch.inputs)

    def make_quantizing_handler(
        self, calibration: CalibrationStats, scheme: str, kept: Collection[str] = ()
    ) -> QuantizingHandler:
        """Create a matmul handler that quantizes every layer except those in `kept`."""
        return QuantizingHandler(
            scheme, calibration.inputs.by_name, calibration.scales, kept, calibration.weights
        )


def run_on_device(
    forward: Callable[[ModelInputs], ForwardOutput], device: torch.device, dtype: str = "float32"
) -> Callable[[ModelInputs], ForwardOutput]:
    """Wrap a forward function so that it takes inputs from any device and returns float32."""

    def run(inputs: ModelInputs) -> ForwardOutput:
        if device.type != "cpu":
            inputs = {name: value.to(device) for name, value in inputs.items()}
        with autocast(dtype, device):
            output = forward(inputs)
        boxes_BQ4 = None if output.boxes_BQ4 is None else output.boxes_BQ4.float()
        return replace(output, values=output.values.float(), boxes_BQ4=boxes_BQ4)

    return run


def _check_finite(inputs: InputStatisticsPass, dtype: str) -> None:
    for name, stats in inputs.by_name.items():
        if not bool(stats.maxima_I.isfinite().all()):
            raise WorkFailed(
                f"the input of {name} is NaN or infinite in {dtype}",
                "the unquantized model already produces non-finite values on this calibration data"
                if dtype == "float32"
                else "use --dtype float32",
            )
