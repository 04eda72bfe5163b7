"""`Prober`, which runs the analysis passes over a model.

Statistics are accumulated batch by batch, and the device holds one batch at a time. The first pass
measures layer inputs. The second measures per-layer and end-to-end error under each scheme.

A scheme looks too good on the examples that calibrated it. The probe therefore measures each half
of its examples with the calibration of the other half (two-fold cross-validation).

Shape letters: I features.
"""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from mlscale.core.data.transformers_models import UNLIMITED_CONTEXT_LENGTH
from mlscale.core.errors import WorkFailed
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.streaming.tensor import has_lazy_tensors
from mlscale.core.training.logit_transform import IDENTITY_TRANSFORM
from mlscale.quant.analysis.block_replay import ReplayableStack, StopForward, find_replayable_stacks
from mlscale.quant.analysis.blockwise import BlockRunner, find_standalone_blocks
from mlscale.quant.analysis.forward import (
    ForwardOutput,
    OutputKind,
    find_lm_head,
    make_forward,
    make_lazy_logits_forward,
    run_on_device,
)
from mlscale.quant.analysis.heatmaps import HeatmapRecorder
from mlscale.quant.analysis.inputs import InputStatisticsPass, ResidualStreamMonitor
from mlscale.quant.analysis.intercept import MatmulCall, MatmulHandler, intercept_matmuls
from mlscale.quant.analysis.model_error import (
    ModelComparison,
    add_to_comparisons,
    make_error_accumulator,
)
from mlscale.quant.analysis.output_error import ErrorAccumulator, can_tile_logits
from mlscale.quant.analysis.outputs import (
    OutputSqnrPass,
    QuantizingHandler,
    ReferenceCache,
    compute_smoothing_scales,
    compute_weight_maxima,
)
from mlscale.quant.analysis.rows import ActivationHeatmap
from mlscale.quant.analysis.sensitivity import (
    SAVED_BYTES_PER_CONV_OUTPUT,
    SensitivityEstimator,
    batch_token_sequences,
    estimate_gradient_bytes_per_token,
    select_gradient_inputs,
)
from mlscale.quant.analysis.weight_cache import Int8WeightCache
from mlscale.quant.analysis.wiring import trace_connectivity
from mlscale.quant.calibration.examples import (
    INPUT_IDS_KEY,
    CalibrationBatch,
    CalibrationData,
    ModelInputs,
    to_truncated_batch,
)
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME
from mlscale.quant.streaming.offload import SpareMemory
from mlscale.quant.structure.linears import find_linears
from mlscale.quant.structure.multimodal import exclude_vision_layers

if TYPE_CHECKING:
    Observer = Callable[[CalibrationBatch, Callable[[], bool]], AbstractContextManager[Any]]
    """Returns the context of a forward pass, given its batch and `BlockRunner.is_repeating`."""
    Handler = MatmulHandler | Mapping[tuple[int, ...], MatmulHandler]
    """One handler for all batches, or one for each by its example numbers."""


TRACE_SEQ_LEN = 16
"""Number of tokens used to trace a model's layer connectivity."""


@dataclass(frozen=True, slots=True)
class CalibrationStats:
    """Statistics collected by the first analysis pass.

    Args:
        inputs: Input statistics of the linear layers.
        residual: Statistics of the block outputs.
        scales: SmoothQuant scales (I,) by layer name.
        cache: The unquantized model's outputs, if they were kept.
        weights: The int8 weights that later passes keep.
        halves: The feature maxima and scales of each half of the examples, if they were requested.
    """

    inputs: InputStatisticsPass
    residual: ResidualStreamMonitor
    scales: dict[str, Tensor]
    cache: ReferenceCache | None = None
    weights: Int8WeightCache = field(default_factory=Int8WeightCache)
    halves: tuple[CalibrationStats, ...] = ()


class Candidate(NamedTuple):
    """A quantized model, its output on each batch, and the comparison that receives its error."""

    name: str
    outputs: Iterator[ForwardOutput]
    comparison: ModelComparison


class Prober:
    """Runs a model on calibration data and measures the quantization error of its layers.

    Args:
        model: Model in evaluation mode.
        examples: Calibration data.
        batch_tokens: Maximum number of tokens, or their equivalent, per batch.
        on_progress: Progress callback, called after each batch with a description of the work.
        forward: Runs the model on a batch. Default: call it as a Transformers model.
        dtype: Autocast dtype of `forward`.
        memory: Holds activations and streamed weights between passes. Default: the host.

    Attributes:
        coverage: The model's quantizable and excluded weights.
        linears: Linear layers by name.
        wiring: Layer connectivity, including the norm that precedes each layer.
        kind: Kind of output that the model produces.
        device: Device of the model. Inputs are moved to it, and outputs stay on it in float32.
        forward: Runs the model on a batch.
        exact_forward: Like `forward`, but without autocast, for gradients and equivalence checks.
        lazy_logits_forward: Like `forward`, but computes logits lazily. Use it for outputs that
            are read at most once, or compared in tiles.
        report_status: Reports work within a step, if `on_progress` is a `ProgressCounter`.
        has_compact_outputs: Whether outputs are compared without holding all logits of an example.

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
        memory: SpareMemory | None = None,
    ) -> None:
        self.model = model
        self.examples = examples
        self._batch_tokens = batch_tokens
        self._on_progress = on_progress
        self.report_status = getattr(on_progress, "report_status", lambda description: None)
        self.coverage = find_linears(model)
        if not examples.has_images:
            self.coverage = exclude_vision_layers(self.coverage, model)
        self.linears = {linear.name: linear for linear in self.coverage.linears}
        self.device = self.coverage.linears[0].tensor.device
        self._dtype = dtype
        self.memory = memory or SpareMemory()
        forward = forward or make_forward(model)
        self.forward = run_on_device(forward, self.device, dtype)
        self.exact_forward = run_on_device(forward, self.device)
        trace_inputs = to_truncated_batch(examples.inputs[0], TRACE_SEQ_LEN)
        self.kind: OutputKind = "words"

        def run_trace() -> None:
            self.kind = self.exact_forward(trace_inputs).kind

        self.lazy_logits_forward = self.forward
        self._gradient_forward = self.exact_forward
        with self.memory.cache_products():
            self.wiring = trace_connectivity(model, self.coverage.linears, run_trace)
            self.has_compact_outputs = self.kind != "words"
            if self.kind == "words":
                self._enable_lazy_logits(trace_inputs)

    def read_as_logits(self, to_logits: Callable[[ForwardOutput], ForwardOutput]) -> Prober:
        """Return a prober of the same model that converts its outputs to class logits."""
        other = copy.copy(self)
        other.kind = "classes"
        other.forward = other.lazy_logits_forward = lambda inputs: to_logits(self.forward(inputs))
        return other

    def with_examples(self, examples: CalibrationData) -> Prober:
        """Return a prober of the same model for other calibration data."""
        other = copy.copy(self)
        other.examples = examples
        return other

    def _enable_lazy_logits(self, inputs: ModelInputs) -> None:
        lm_head = find_lm_head(self.model, self.exact_forward, inputs)
        if lm_head is None:
            return
        head, transform = lm_head
        self.lazy_logits_forward = make_lazy_logits_forward(self.forward, head, transform)
        self.has_compact_outputs = can_tile_logits(head)
        if self.has_compact_outputs and head.weight.is_cpu and transform == IDENTITY_TRANSFORM:
            self._gradient_forward = make_lazy_logits_forward(self.exact_forward, head, transform)

    @functools.cached_property
    def replayable_stacks(self) -> list[ReplayableStack]:
        """The blocks at which a forward pass can stop and resume."""
        standalone = find_standalone_blocks(self.wiring.stacks, self.coverage.linears)
        stacks = [
            [self.model.get_submodule(name) for name in names]
            for names in (*self.wiring.stacks, *((name,) for name in standalone))
        ]
        tables = (module for module in self.model.modules() if isinstance(module, nn.Embedding))
        embedding = next(filter(has_lazy_tensors, tables), None)
        inputs = to_truncated_batch(self.examples.inputs[0], TRACE_SEQ_LEN)
        with self.memory.cache_products():
            return find_replayable_stacks(
                stacks, lambda: self.lazy_logits_forward(inputs).values, embedding
            )

    def iter_outputs(
        self,
        batches: Sequence[CalibrationBatch],
        handler: Handler | None = None,
        *,
        observe: Observer | None = None,
    ) -> Iterator[ForwardOutput]:
        """Yield the output of each batch, with lazy logits. A streamed model runs block by block.

        Consume the outputs under `memory.cache_weights`, to share one read of the LM head.

        Args:
            batches: The batches.
            handler: Computes the outputs of the linear layers. Default: the model itself.
            observe: If given, `handler` only collects statistics, and sees each call once.
        """
        is_blockwise = len(batches) > 1 and has_lazy_tensors(self.model)
        runner = BlockRunner(self.replayable_stacks if is_blockwise else (), batches, self.memory)

        def handle(batch_handler: MatmulHandler, product: MatmulCall) -> Tensor:
            is_skipped = observe is not None and runner.is_repeating
            return product.exact() if is_skipped else batch_handler(product)

        def run(batch: CalibrationBatch) -> ForwardOutput:
            with contextlib.ExitStack() as stack:
                if observe is not None:
                    stack.enter_context(observe(batch, lambda: runner.is_repeating))
                if handler is not None:
                    selected = handler[batch.numbers] if isinstance(handler, Mapping) else handler
                    intercept = functools.partial(handle, selected)
                    stack.enter_context(
                        intercept_matmuls(self.model, self.coverage.linears, intercept)
                    )
                return self.lazy_logits_forward(batch.inputs)

        yield from runner.iter_outputs(run)

    def num_batches(self) -> int:
        """Return the number of batches in one pass over the calibration data."""
        return sum(1 for _ in self.examples.batches(self._batch_tokens))

    def calibrate(
        self, *, cache_bytes: int = 0, weight_bytes: int = 0, by_halves: bool = False
    ) -> CalibrationStats:
        """Run the first pass and return the input statistics of every layer.

        Args:
            cache_bytes: Memory for the unquantized model's outputs, which `measure` would
                otherwise compute again.
            weight_bytes: Memory for the int8 weights that later passes share.
            by_halves: Whether to also calibrate on each half of the examples.

        Raises:
            WorkFailed: The unquantized model produces non-finite activations.
        """
        features_in = {name: linear.weight.shape[1] for name, linear in self.linears.items()}
        inputs = InputStatisticsPass(self.wiring, features_in, self.device)
        residual = ResidualStreamMonitor(self.model, self.wiring.blocks)
        cache = ReferenceCache(inputs, cache_bytes)
        parts = self.list_half_batches() if by_halves else []
        halves = [InputStatisticsPass(self.wiring, features_in, self.device) for _ in parts]
        half_of = {
            batch.numbers: half for half, part in zip(halves, parts, strict=True) for batch in part
        }

        def observe(batch: CalibrationBatch, is_repeating: Callable[[], bool]) -> Any:
            inputs.begin(half_of.get(batch.numbers))
            cache.begin(batch.numbers)
            return residual.record(batch.numbers, is_repeating)

        batches = [batch for part in parts for batch in part] or self.list_batches()
        with self.memory.cache_weights(batches):
            for output in self.iter_outputs(batches, cache, observe=observe):
                cache.add_output(output, is_reusable=self.has_compact_outputs)
                self._on_progress("collecting input statistics")
                del output  # before the next batch runs
        _check_finite(inputs, self._dtype)
        weight_maxima = compute_weight_maxima(self.linears, self.wiring)
        weights = Int8WeightCache(weight_bytes)

        def summarize(part: InputStatisticsPass) -> CalibrationStats:
            scales = compute_smoothing_scales(weight_maxima, part.by_name)
            return CalibrationStats(part, residual, scales, weights=weights)

        return replace(
            summarize(inputs),
            cache=cache if cache.is_complete else None,
            halves=tuple(map(summarize, halves)),
        )

    def measure(
        self, calibration: CalibrationStats, *, schemes: Sequence[str], end_to_end: Sequence[str]
    ) -> tuple[OutputSqnrPass, dict[str, ModelComparison]]:
        """Run the second pass and return the per-layer SQNR and the end-to-end error.

        Args:
            calibration: Statistics from the first pass. If it has halves, each half of the examples
                is measured with the statistics of the other.
            schemes: Schemes to evaluate on each layer separately.
            end_to_end: Schemes to evaluate with all layers quantized.
        """
        outputs = OutputSqnrPass(
            calibration.inputs.by_name, calibration.scales, schemes, calibration.weights
        )
        pairs = [(self.list_batches(), calibration)]
        if calibration.halves:
            pairs = list(zip(self.list_half_batches(), reversed(calibration.halves), strict=True))
        batches = [batch for part, _ in pairs for batch in part]
        stats_of = {batch.numbers: stats for part, stats in pairs for batch in part}
        layer_handlers = {
            numbers: outputs.with_calibration(stats.inputs.by_name, stats.scales)
            for numbers, stats in stats_of.items()
        }
        cache = calibration.cache
        with torch.inference_mode():
            for numbers, calls in cache.calls.items() if cache else ():
                for call in calls:
                    layer_handlers[numbers].add(call)
        references = self.iter_outputs(
            batches, layer_handlers, observe=lambda *_: contextlib.nullcontext()
        )
        handlers = {
            name: {
                numbers: self.make_quantizing_handler(stats, name)
                for numbers, stats in stats_of.items()
            }
            for name in end_to_end
        }
        return outputs, self.compare(batches, handlers, cache.outputs if cache else references)

    def compare(
        self,
        batches: Sequence[CalibrationBatch],
        handlers: Mapping[str, Handler],
        references: Iterable[ForwardOutput] | None = None,
    ) -> dict[str, ModelComparison]:
        """Measure the end-to-end error under each handler, in one progress step per batch of each.

        Args:
            batches: The batches.
            handlers: Quantizing handlers by name.
            references: The unquantized model's outputs on the batches. Default: compute them.
        """
        candidates = [
            Candidate(name, self.iter_outputs(batches, handler), ModelComparison(self.kind))
            for name, handler in handlers.items()
        ]
        unquantized = self.iter_outputs(batches) if references is None else references
        self.compare_candidates(batches, candidates, unquantized)
        return {candidate.name: candidate.comparison for candidate in candidates}

    def compare_candidates(
        self,
        batches: Sequence[CalibrationBatch],
        candidates: Sequence[Candidate],
        references: Iterable[ForwardOutput],
    ) -> None:
        """Add each candidate's error to its comparison, given the unquantized model's outputs."""
        unquantized = iter(references)
        trim_heap = functools.partial(self.memory.trim_heap, self._saved_conv_bytes)

        def run_next(candidate: Candidate) -> ForwardOutput:
            self._on_progress(f"measuring the end-to-end error of {candidate.name}")
            return next(candidate.outputs)

        with self.memory.cache_weights(batches):
            for batch in batches:
                add_to_comparisons(
                    [candidate.comparison for candidate in candidates],
                    batch,
                    next(unquantized),
                    map(run_next, candidates),
                    trim_heap,
                )
                if not isinstance(references, Sequence):
                    trim_heap()

    def compare_outputs(self, calibration: CalibrationStats, scheme: str) -> ModelComparison:
        """Measure the end-to-end error of one scheme, without the per-layer SQNR of `measure`."""
        handler = self.make_quantizing_handler(calibration, scheme)
        return self.compare(self.list_batches(), {scheme: handler})[scheme]

    def quantization_error(
        self,
        calibration: CalibrationStats,
        *,
        scheme: str = PRIMARY_SCHEME,
        kept: Collection[str] = (),
    ) -> float:
        """Measure the end-to-end error with every layer quantized except those in `kept`."""
        accumulator = make_error_accumulator(self.kind)
        batches = self.list_batches()
        handler = self.make_quantizing_handler(calibration, scheme, kept)
        self.accumulate_error(accumulator, batches, self.iter_outputs(batches), handler)
        return accumulator.quantization_error

    @torch.inference_mode()
    def accumulate_error(
        self,
        accumulator: ErrorAccumulator,
        batches: Sequence[CalibrationBatch],
        references: Iterable[ForwardOutput],
        handler: MatmulHandler | None = None,
    ) -> None:
        """Compare the model, as it is now or under a handler, with outputs on the same batches."""
        expected, actual = iter(references), self.iter_outputs(batches, handler)
        with self.memory.cache_weights(batches):
            for batch in batches:
                accumulator.add(batch, next(expected), next(actual))

    def estimate_sensitivity(
        self, *, scheme: str = PRIMARY_SCHEME, seed: int = 0, batch_bytes: int = 0
    ) -> dict[str, float]:
        """Predict each layer's sensitivity: the end-to-end error if only it is quantized."""
        return self.backpropagate(scheme, seed=seed, batch_bytes=batch_bytes).compute_scores()

    def backpropagate(
        self,
        scheme: str,
        outliers: Mapping[str, Tensor] | None = None,
        *,
        seed: int,
        batch_bytes: int,
        weights: Int8WeightCache | None = None,
    ) -> SensitivityEstimator:
        """Run the backward passes that predict the sensitivities.

        Args:
            scheme: Quantization scheme.
            outliers: See `SensitivityEstimator`.
            seed: Seed of the random projections.
            batch_bytes: Memory for batching the sequences. With 0, they run one at a time.
            weights: Int8 weights to share with other passes.
        """
        if not batch_bytes:
            return_freed_memory()
        spare_bytes = self.memory.activation_bytes + batch_bytes
        sensitivity = SensitivityEstimator(
            self.model,
            self.coverage.linears,
            self._gradient_forward,
            scheme=scheme,
            outliers=outliers,
            weights=weights,
            seed=seed,
            scratch_dir=self.memory.scratch_dir,
            offloads=self.device.type == "cpu" and self._saved_conv_bytes > spare_bytes,
        )
        for inputs, num_examples in self._iter_gradient_batches(batch_bytes):
            sensitivity.add(inputs, num_examples)
            for _ in range(num_examples):
                self._on_progress("computing gradients")
        return sensitivity

    @property
    def _saved_conv_bytes(self) -> int:
        """The feature maps of the backward pass, which an estimate from tokens does not cover."""
        return SAVED_BYTES_PER_CONV_OUTPUT * self.wiring.num_conv_outputs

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
        return has_per_example_rows and self.has_compact_outputs and self.device.type == "cpu"

    def record_heatmaps(self, names: Collection[str]) -> dict[str, ActivationHeatmap]:
        """Return heatmaps of the given layers' input magnitudes on the first example."""
        recorder = HeatmapRecorder(names)
        with (
            contextlib.suppress(StopForward),
            torch.inference_mode(),
            intercept_matmuls(self.model, self.coverage.linears, recorder),
        ):
            self.lazy_logits_forward(
                to_truncated_batch(self.examples.inputs[0], UNLIMITED_CONTEXT_LENGTH)
            )
        return recorder.by_name

    def list_batches(self, examples: CalibrationData | None = None) -> list[CalibrationBatch]:
        """Return the batches of some examples. Default: of the calibration data."""
        return list((examples or self.examples).batches(self._batch_tokens))

    def list_half_batches(self) -> list[list[CalibrationBatch]]:
        """Return the batches of each half of the calibration data, or [] if it cannot be split."""
        first, second = self.examples.split_in_half()
        if not first.inputs:
            return []
        renumbered = [
            replace(batch, numbers=tuple(first.num_examples + number for number in batch.numbers))
            for batch in self.list_batches(second)
        ]
        return [self.list_batches(first), renumbered]

    def make_quantizing_handler(
        self, calibration: CalibrationStats, scheme: str, kept: Collection[str] = ()
    ) -> QuantizingHandler:
        """Create a matmul handler that quantizes every layer except those in `kept`."""
        return QuantizingHandler(
            scheme, calibration.inputs.by_name, calibration.scales, kept, calibration.weights
        )


def _check_finite(inputs: InputStatisticsPass, dtype: str) -> None:
    for name, stats in inputs.by_name.items():
        if not bool(stats.maxima_I.isfinite().all()):
            raise WorkFailed(
                f"the input of {name} is NaN or infinite in {dtype}",
                "the unquantized model already produces non-finite values on this calibration data"
                if dtype == "float32"
                else "use --dtype float32",
            )
