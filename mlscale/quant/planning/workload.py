"""Estimate the memory that a command needs, with the weights in memory or on disk.

The estimates are meant as upper bounds. `benchmarks/quant_streaming.py` measures the actual peaks.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, replace
from typing import Any

from mlscale.core.streaming.chunked import MAX_UNCHUNKED_NUMEL
from mlscale.quant.analysis.sensitivity import MAX_GRADIENT_SEQ_LEN, NUM_SAVED_ACTIVATION_COPIES
from mlscale.quant.calibration.examples import CalibrationData, estimate_num_tokens
from mlscale.quant.schemes.gptq import MAX_HESSIAN_VALUES, MAX_JOINT_NUMEL, choose_section_width
from mlscale.quant.structure.linears import find_linears

FLOAT32_BYTES = 4
NUM_WEIGHT_COPIES = 6
"""Float32 tensors of a layer's size that exist at once, e.g. its scaled and rounded weight."""
NUM_HESSIAN_COPIES = 5
"""Matrices of a Hessian's size that GPTQ holds while it inverts one."""
NUM_ACTIVATION_COPIES = 4
"""Tensors of the size of a layer's inputs and outputs that exist at once."""
NUM_LOGIT_COPIES = 2
NUM_GRADIENT_LOGIT_COPIES = 6
MAX_VERIFICATION_TOKENS = 256
NUM_VERIFICATION_LOGIT_COPIES = 6
MAX_PART_BYTES = 10**9
"""Limit on the Hessians and quantized layers of a block that are held at once."""
EXPORT_WEIGHT_FACTOR = 2.4
"""A quantized model and its reloaded export, relative to the size of the float32 weights."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """The work that a command does with a model.

    Args:
        batch_tokens: Number of tokens in the largest batch.
        logit_tokens: Number of tokens whose logits are computed whole, instead of in tiles.
        cached_tokens: Number of tokens whose hidden states are kept between blocks, times the
            number of blocks for which they are kept.
        cached_logit_tokens: Number of tokens whose logits are kept.
        cache_flags: The flags that determine the cached tokens, for error messages.
        uses_gradients: Whether there is a backward pass.
        uses_hessians: Whether GPTQ runs.
        exports: Whether a quantized model is written and reloaded.
    """

    batch_tokens: int = 1
    logit_tokens: int = 0
    cached_tokens: int = 0
    cached_logit_tokens: int = 0
    cache_flags: str = ""
    uses_gradients: bool = False
    uses_hessians: bool = False
    exports: bool = False

    def without_cache(self) -> Workload:
        """Return the work on one batch."""
        return replace(self, cached_tokens=0, cached_logit_tokens=0)

    def without_data(self) -> Workload:
        """Return the same work on a single token, which needs the least memory."""
        return replace(self.without_cache(), batch_tokens=1, logit_tokens=0)


def count_allowed_hessian_values(model: Any) -> int:
    """Return the size above which a layer's Hessian is divided into sections.

    No Transformer has a Hessian larger than all of its weights. A CNN that flattens its feature
    maps into a linear layer can have one that is thousands of times larger.
    """
    return max(MAX_HESSIAN_VALUES, sum(param.numel() for param in model.parameters()))


def count_batch_tokens(examples: CalibrationData, max_tokens: int) -> int:
    """Return an upper bound on the number of tokens in a batch of the examples."""
    longest = max(map(estimate_num_tokens, examples.inputs), default=1)
    return min(examples.num_positions, max(max_tokens, longest))


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelSize:
    """The sizes that determine a model's memory use, as numbers of values.

    Args:
        num_weights: All parameters.
        largest_layer: Weights of the largest linear layer.
        largest_hessian: Values in the Hessian of the widest linear layer.
        widest_layer: Input plus output features of the widest linear layer.
        hidden_size: Median number of input features of the linear layers.
        total_features: Input plus output features of all linear layers.
        block_weights: Weights of the linear layers of the largest block.
        block_hessians: Values in the Hessians of the largest block, if none were shared.
        vocab_size: Output features of the LM head; 0 without one.
        largest_table: Weights of the largest embedding or head that are read at once.
    """

    num_weights: int
    largest_layer: int
    largest_hessian: int
    widest_layer: int
    hidden_size: int
    total_features: int
    block_weights: int
    block_hessians: int
    vocab_size: int
    largest_table: int

    @classmethod
    def from_model(cls, model: Any) -> ModelSize:
        """Measure a model without reading its weights.

        Raises:
            UserError: The model has no linear layer.
        """
        coverage = find_linears(model)
        shapes = [linear.weight.shape for linear in coverage.linears]
        max_values = count_allowed_hessian_values(model)
        hessians = {size: size * choose_section_width(size, max_values) for _, size in shapes}
        weights_by_block: Counter[str] = Counter()
        hessians_by_block: Counter[str] = Counter()
        for linear, (num_out, num_in) in zip(coverage.linears, shapes, strict=True):
            block = re.sub(r"(\.\d+)\..*", r"\1", linear.name)
            weights_by_block[block] += num_out * num_in
            hessians_by_block[block] += hessians[num_in]
        heads = [model.get_submodule(name).out_features for name in coverage.heads]
        tables = [weight.num_weights for weight in coverage.excluded]
        return cls(
            num_weights=sum(param.numel() for param in model.parameters()),
            largest_layer=max(num_out * num_in for num_out, num_in in shapes),
            largest_hessian=max(hessians.values()),
            widest_layer=max(map(sum, shapes)),
            hidden_size=sorted(num_in for _, num_in in shapes)[len(shapes) // 2],
            total_features=sum(map(sum, shapes)),
            block_weights=max(weights_by_block.values()),
            block_hessians=max(hessians_by_block.values()),
            vocab_size=max(heads, default=0),
            largest_table=min(MAX_UNCHUNKED_NUMEL, max(tables, default=0)),
        )

    def estimate_working_bytes(self, workload: Workload) -> int:
        """Estimate the peak memory for activations and for the layer being processed."""
        forward_bytes = self.estimate_forward_bytes(workload)
        if not workload.uses_hessians:
            return forward_bytes
        # No batch runs while GPTQ processes a layer.
        gptq = NUM_WEIGHT_COPIES * self.largest_layer + NUM_HESSIAN_COPIES * self.largest_hessian
        return max(forward_bytes, FLOAT32_BYTES * gptq + self._estimate_part_bytes(workload))

    def estimate_joint_gptq_bytes(self) -> int:
        """Estimate the memory that GPTQ needs in addition if it rounds layers together."""
        joint_numel = min(MAX_JOINT_NUMEL, self.block_weights + self.block_hessians)
        # The largest Hessian is not factored at the same time.
        counted = NUM_WEIGHT_COPIES * self.largest_layer + self.largest_hessian
        return FLOAT32_BYTES * max(0, NUM_WEIGHT_COPIES * joint_numel - counted)

    def estimate_forward_bytes(self, workload: Workload) -> int:
        """Estimate the peak memory while a batch runs."""
        layer = max(NUM_WEIGHT_COPIES * self.largest_layer, self.largest_table)
        tokens = workload.batch_tokens
        activations = tokens * NUM_ACTIVATION_COPIES * self.widest_layer
        gradient_tokens = min(tokens, MAX_GRADIENT_SEQ_LEN) if workload.uses_gradients else 0
        verification_tokens = min(tokens, MAX_VERIFICATION_TOKENS) if workload.exports else 0
        logit_tokens = max(
            NUM_LOGIT_COPIES * workload.logit_tokens,
            NUM_GRADIENT_LOGIT_COPIES * gradient_tokens,
            NUM_VERIFICATION_LOGIT_COPIES * verification_tokens,
        )
        logits = (logit_tokens + workload.cached_logit_tokens) * self.vocab_size
        cached = workload.cached_tokens * self.hidden_size
        num_values = layer + activations + logits + cached
        return FLOAT32_BYTES * num_values + self._estimate_part_bytes(workload)

    def _estimate_part_bytes(self, workload: Workload) -> int:
        hessian_bytes = FLOAT32_BYTES * self.block_hessians if workload.uses_hessians else 0
        export_bytes = self.block_weights if workload.exports else 0
        return min(MAX_PART_BYTES, export_bytes + hessian_bytes)

    def estimate_resident_bytes(self, workload: Workload) -> int:
        """Estimate the additional memory if the weights and saved activations are not on disk."""
        num_values = self.num_weights * (EXPORT_WEIGHT_FACTOR if workload.exports else 1)
        if workload.uses_gradients:
            num_values += NUM_SAVED_ACTIVATION_COPIES * MAX_GRADIENT_SEQ_LEN * self.total_features
        return int(FLOAT32_BYTES * num_values)
