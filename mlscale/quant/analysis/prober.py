"""`Prober`, which traces a model and runs it on batches for the analysis passes.

The passes accumulate their statistics batch by batch, so the device holds one batch at a time.
"""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from mlscale.core.streaming.tensor import has_lazy_tensors
from mlscale.core.training.logit_transform import IDENTITY_TRANSFORM
from mlscale.quant.analysis.block_replay import ReplayableStack, find_replayable_stacks
from mlscale.quant.analysis.blockwise import BlockRunner, find_standalone_blocks
from mlscale.quant.analysis.forward import (
    ForwardOutput,
    OutputKind,
    find_lm_head,
    make_forward,
    make_lazy_logits_forward,
    run_on_device,
)
from mlscale.quant.analysis.intercept import MatmulCall, MatmulHandler, intercept_matmuls
from mlscale.quant.analysis.output_error import can_tile_logits
from mlscale.quant.analysis.sensitivity import SAVED_BYTES_PER_CONV_OUTPUT
from mlscale.quant.analysis.wiring import trace_connectivity
from mlscale.quant.calibration.examples import (
    CalibrationBatch,
    CalibrationData,
    ModelInputs,
    to_truncated_batch,
)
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


class Prober:
    """Runs a model on calibration data, with a handler for the matmuls of its layers.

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
        gradient_forward: Like `exact_forward`, with lazy logits if the backward pass allows.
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
        self.on_progress = on_progress
        self.report_status = getattr(on_progress, "report_status", lambda description: None)
        self.coverage = find_linears(model)
        if not examples.has_images:
            self.coverage = exclude_vision_layers(self.coverage, model)
        self.linears = {linear.name: linear for linear in self.coverage.linears}
        self.device = self.coverage.linears[0].tensor.device
        self.dtype = dtype
        self.memory = memory or SpareMemory()
        forward = forward or make_forward(model)
        self.forward = run_on_device(forward, self.device, dtype)
        self.exact_forward = run_on_device(forward, self.device)
        trace_inputs = to_truncated_batch(examples.inputs[0], TRACE_SEQ_LEN)
        self.kind: OutputKind = "words"

        def run_trace() -> None:
            self.kind = self.exact_forward(trace_inputs).kind

        self.lazy_logits_forward = self.forward
        self.gradient_forward = self.exact_forward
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
            self.gradient_forward = make_lazy_logits_forward(self.exact_forward, head, transform)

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

    @property
    def saved_conv_bytes(self) -> int:
        """Bytes of the feature maps that the backward pass saves, which token counts omit."""
        return SAVED_BYTES_PER_CONV_OUTPUT * self.wiring.num_conv_outputs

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
