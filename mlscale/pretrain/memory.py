"""Lower bounds of the memory that pretraining and fine-tuning an encoder take."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from mlscale.core.resources.allocations import (
    ACTIVATIONS_PER_FEATURE,
    ADAM_BYTES_PER_PARAM,
    FLOAT32_BYTES,
    Allocation,
)
from mlscale.pretrain.training.config import MODEL_SCALES, RunConfig, ScaleName

if TYPE_CHECKING:
    from transformers import PreTrainedModel


STEP_BYTES_PER_TOKEN = 48
"""Memory for the IDs, word indices, masks and targets of a step's tokens."""
MIN_TOKENS_PER_CHAR = 1 / 8
"""Assumed for a corpus that is not tokenized yet. Subword tokenizers give about twice as many."""
MAX_DEFAULT_MICRO_TOKENS = 65_536
"""A step of the scale `high` has about this many tokens."""
ACTIVATION_MEMORY_FRACTION = 1 / 4
"""The share of a GPU's memory for the estimated activations, which is a lower bound."""
NUM_MEASURED_EXAMPLES = 256
"""Examples that are tokenized to estimate the sequence length of a fine-tuning batch."""


class EncoderSize(NamedTuple):
    """The dimensions of an encoder that determine its memory.

    Attributes:
        num_params: Number of parameters.
        num_layers: Number of transformer blocks, or 0 if unknown.
        width: Hidden size, or 0 if unknown.
    """

    num_params: int
    num_layers: int
    width: int

    @classmethod
    def from_scale(cls, scale: ScaleName, vocab_size: int) -> EncoderSize:
        """Return the size of a model that is yet to be built."""
        size = MODEL_SCALES[scale]
        num_params = size.width * (size.layers * (4 * size.width + 2 * size.inner) + vocab_size)
        return cls(num_params, size.layers, size.width)

    @classmethod
    def from_model(cls, model: PreTrainedModel) -> EncoderSize:
        """Return the size of a Transformers model."""
        return cls(
            sum(param.numel() for param in model.parameters()),
            getattr(model.config, "num_hidden_layers", 0),
            getattr(model.config, "hidden_size", 0),
        )

    def count_token_bytes(self, dtype: str, *, gradient_checkpointing: bool = False) -> int:
        """Return the size of the activations of one token."""
        num_values = self.num_layers * ACTIVATIONS_PER_FEATURE
        if gradient_checkpointing:
            num_values = min(num_values, self.num_layers + ACTIVATIONS_PER_FEATURE - 1)
        return num_values * self.width * (FLOAT32_BYTES if dtype == "float32" else 2)


def choose_micro_tokens(config: RunConfig, size: EncoderSize, dtype: str, gpu_bytes: int) -> int:
    """Double the default micro-batch while it fits into a GPU with `gpu_bytes` of total memory.

    The free memory would make a resumed run differ from an uninterrupted one.
    """
    budget = ACTIVATION_MEMORY_FRACTION * (gpu_bytes - size.num_params * ADAM_BYTES_PER_PARAM)
    token_bytes = size.count_token_bytes(dtype)
    num_tokens = config.micro_batch_tokens
    while num_tokens < MAX_DEFAULT_MICRO_TOKENS and 0 < 2 * num_tokens * token_bytes <= budget:
        num_tokens *= 2
    return num_tokens


def estimate_pretraining(
    config: RunConfig,
    size: EncoderSize,
    *,
    tokens_per_char: float,
    dtype: str,
    device: str,
    world_size: int = 1,
) -> list[Allocation]:
    """Estimate one rank's memory for the model, a step's tokens and a micro-batch."""
    step_tokens = config.step_chars * round(1000 * tokens_per_char) // 1000
    num_tokens = min(config.micro_batch_tokens, step_tokens // world_size)
    model_bytes = size.num_params * ADAM_BYTES_PER_PARAM // (world_size if config.sharded else 1)
    activation_bytes = num_tokens * size.count_token_bytes(
        dtype, gradient_checkpointing=config.gradient_checkpointing
    )
    return [
        Allocation("the model and its optimizer", model_bytes, device=device),
        Allocation("a batch", step_tokens * STEP_BYTES_PER_TOKEN, ("batch_chars",)),
        Allocation("the activations", activation_bytes, ("micro_tokens", "batch_chars"), device),
    ]


def estimate_finetuning(
    size: EncoderSize, *, num_tokens: int, dtype: str, device: str
) -> list[Allocation]:
    """Estimate the memory of the model and a batch of `num_tokens` tokens, including padding."""
    activation_bytes = num_tokens * size.count_token_bytes(dtype)
    return [
        Allocation(
            "the model and its optimizer", size.num_params * ADAM_BYTES_PER_PARAM, (), device
        ),
        Allocation("the activations", activation_bytes, ("batch_size", "length"), device),
    ]
