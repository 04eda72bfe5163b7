"""Calibration tokens sampled from a causal language model, where no suitable text is available.

They serve checkpoints without a tokenizer and images without captions. They follow the distribution
that the model learned, so its activations resemble those on real text much more closely than on
uniformly random tokens.

Shape letters: B sequences; N positions.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch

from mlscale.core.data.source import DataSource, hash_arrays
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.runs.reporter import Reporter, SilentReporter
from mlscale.core.seeding import seed_torch_rngs
from mlscale.quant.calibration.examples import (
    INPUT_IDS_KEY,
    SCORED_MASK_KEY,
    CalibrationData,
    ModelInputs,
)
from mlscale.quant.structure.multimodal import get_text_config, is_vision_language_model

CAUSAL_LM_SUFFIXES = ("ForCausalLM", "LMHeadModel")
SAMPLING_BATCH_SIZE = 32
MAX_SAMPLING_PARAMETERS = 1.5e9
"""Sampling from a larger model is too slow: each token costs one pass over the weights."""
MAX_RESPONSE_TOKENS = 64
RESPONSE_BATCH_TOKENS = 16384
"""Maximum number of prompt tokens and image patches per batch when sampling responses."""
MIN_RESPONSE_TOKENS = 16
"""Shorter responses would give noisy metrics."""
PLACEHOLDER_TOKEN_KEYS = ("image_token_id", "video_token_id", "audio_token_id")
"""Config keys of the tokens that stand for other modalities, which are never sampled."""
SAMPLED_TOKENS_NOTE = (
    "no tokenizer was found, so the model runs on tokens sampled from its own predictions; "
    "pass --tokenizer HUB_ID_OR_DIR to use real text"
)


def is_causal_lm(model: Any) -> bool:
    """Return whether a model is a causal language model."""
    if is_vision_language_model(model):
        return model.get_output_embeddings() is not None
    return type(model).__name__.endswith(CAUSAL_LM_SUFFIXES) and hasattr(model, "generate")


def is_too_large_to_sample(model: Any) -> bool:
    """Return whether sampling long sequences from a model would take longer than analyzing it."""
    return bool(sum(param.numel() for param in model.parameters()) > MAX_SAMPLING_PARAMETERS)


def sample_sequences(
    model: Any, num_sequences: int, length: int, *, seed: int, reporter: Reporter | None = None
) -> CalibrationData | None:
    """Sample sequences at temperature 1; None if the model is too large or generation fails."""
    if is_too_large_to_sample(model):
        return None
    vocab_size = model.get_input_embeddings().num_embeddings
    bos_id = getattr(get_text_config(model), "bos_token_id", None)
    try:
        with _seeded_sampling(model, seed):
            first_B1 = torch.randint(vocab_size, (num_sequences, 1))
            if isinstance(bos_id, int) and 0 <= bos_id < vocab_size:
                first_B1.fill_(bos_id)
            ids_BN = torch.cat(
                [
                    _generate(model, {INPUT_IDS_KEY: ids}, length - 1, reporter)
                    for ids in torch.split(first_B1, SAMPLING_BATCH_SIZE)
                ]
            )
    except (AttributeError, IndexError, RuntimeError, TypeError, ValueError):
        return None
    source = DataSource(
        name="sampled tokens",
        origin=f"the model's own predictions at temperature 1, seed {seed}",
        sha256=hash_arrays([ids_BN.numpy()]),
        hashed="type, shape and bytes of the array",
    )
    inputs = tuple({INPUT_IDS_KEY: ids_N} for ids_N in ids_BN)
    return CalibrationData(
        inputs=inputs, source=source, kind="sampled", notes=(SAMPLED_TOKENS_NOTE,)
    )


def sample_responses(
    model: Any,
    prompts: CalibrationData,
    max_tokens: int,
    *,
    seed: int,
    reporter: Reporter | None = None,
) -> list[torch.Tensor]:
    """Sample a response (N,) to each image-text prompt at temperature 1, up to its EOS token.

    The length is also limited to `MAX_RESPONSE_TOKENS`, or `MIN_RESPONSE_TOKENS` for a large model.

    Raises:
        UserError: The model cannot generate from the prompts.
    """
    name = type(model).__name__
    if not is_causal_lm(model):
        raise UserError(
            f"{name} has no LM head, so it cannot describe the images",
            "pass captions or other text with --text FILE",
        )
    limit = MIN_RESPONSE_TOKENS if is_too_large_to_sample(model) else MAX_RESPONSE_TOKENS
    max_tokens = min(max_tokens, limit)
    eos_id = model.generation_config.eos_token_id
    eos_ids = eos_id if isinstance(eos_id, list) else [] if eos_id is None else [eos_id]
    options: dict[str, Any] = {"min_new_tokens": min(MIN_RESPONSE_TOKENS, max_tokens)}
    if eos_ids:
        options |= {"eos_token_id": eos_ids, "pad_token_id": eos_ids[0]}
    responses: dict[int, torch.Tensor] = {}
    try:
        with _seeded_sampling(model, seed):
            for batch in prompts.batches(RESPONSE_BATCH_TOKENS):
                inputs = {
                    key: value for key, value in batch.inputs.items() if key != SCORED_MASK_KEY
                }
                ids_BN = _generate(model, inputs, max_tokens, reporter, **options)
                new_BN = ids_BN[:, inputs[INPUT_IDS_KEY].shape[1] :]
                for index, ids_N in zip(batch.numbers, new_BN, strict=True):
                    ends = [end for end, token in enumerate(ids_N.tolist()) if token in eos_ids]
                    responses[index] = ids_N[: ends[0] + 1] if ends else ids_N
    except (AttributeError, IndexError, RuntimeError, TypeError, ValueError) as error:
        raise UserError(
            f"{name} failed to describe the images: {summarize_error(error)}",
            "check that the processor belongs to this model, or omit --images",
        ) from error
    return [responses[index] for index in range(len(responses))]


@contextlib.contextmanager
def _seeded_sampling(model: Any, seed: int) -> Iterator[None]:
    """Temporarily seed torch and disable the model's own generation settings."""
    from transformers import GenerationConfig

    original = model.generation_config
    model.generation_config = GenerationConfig()  # type: ignore[no-untyped-call]
    try:
        with seed_torch_rngs(seed, model.device), quiet_transformers():
            yield
    finally:
        model.generation_config = original


def _generate(
    model: Any, inputs: ModelInputs, num_tokens: int, reporter: Reporter | None, **options: Any
) -> torch.Tensor:
    """Extend prompts to sequences (B, N) by sampling up to `num_tokens` tokens."""
    prompt_BN = inputs[INPUT_IDS_KEY]

    def process_logits(ids_BN: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
        num_sampled = ids_BN.shape[1] - prompt_BN.shape[1] + 1
        (reporter or SilentReporter()).progress(num_sampled, num_tokens, "sampling tokens")
        if logits.is_cpu:
            return logits
        # The CPU's generator gives the same tokens on every device.
        token_B1 = torch.multinomial(logits.cpu().softmax(-1), 1).to(logits.device)
        return torch.full_like(logits, -torch.inf).scatter_(1, token_B1, 0.0)

    placeholders = [getattr(model.config, key, None) for key in PLACEHOLDER_TOKEN_KEYS]
    inputs = {**inputs, "attention_mask": torch.ones_like(prompt_BN)}
    ids_BN: torch.Tensor = model.generate(
        **{name: tensor.to(model.device) for name, tensor in inputs.items()},
        do_sample=True,
        top_k=0,
        max_new_tokens=num_tokens,
        use_cache=True,
        suppress_tokens=[token for token in placeholders if token is not None] or None,
        logits_processor=[process_logits],
        **options,
    )
    return ids_BN.cpu()
