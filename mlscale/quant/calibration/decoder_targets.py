"""Decoder targets for calibrating encoder-decoder models.

Without reference targets, the unquantized model generates its own by greedy decoding, which is
deterministic. Quantized models are then evaluated on those targets with teacher forcing.

Shape letters: B examples; N target tokens; V vocabulary.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.system.signatures import read_signature
from mlscale.quant.calibration.examples import (
    DECODER_INPUT_IDS_KEY,
    CalibrationBatch,
    CalibrationData,
)

MIN_TARGET_TOKENS, MAX_TARGET_TOKENS = 16, 48
"""Length limits of a generated target. Very short targets would give noisy metrics."""
GENERATION_BATCH_TOKENS = 4096
"""Maximum number of input positions per batch when generating targets."""
GENERATED_TARGETS_NOTE = "the decoder targets are the model's own greedy outputs"


def is_encoder_decoder(model: nn.Module) -> bool:
    """Return whether a model's forward pass accepts `decoder_input_ids`."""
    return DECODER_INPUT_IDS_KEY in read_signature(model.forward).parameters


def add_generated_targets(examples: CalibrationData, model: nn.Module) -> CalibrationData:
    """Add greedily generated decoder targets to the examples, if the model has an LM head.

    Raises:
        UserError: Generation fails on the examples.
    """
    if getattr(model, "get_output_embeddings", lambda: None)() is None:
        return examples
    targets: dict[int, Tensor] = {}
    for batch in examples.batches(GENERATION_BATCH_TOKENS):
        targets |= zip(batch.numbers, _generate_greedy(model, batch), strict=True)
    with_targets = attach_decoder_targets(
        examples, [targets[index] for index in range(len(examples.inputs))], model
    )
    return replace(with_targets, notes=(*examples.notes, GENERATED_TARGETS_NOTE))


def attach_decoder_targets(
    examples: CalibrationData, targets: Sequence[Tensor], model: Any
) -> CalibrationData:
    """Add decoder targets (N,) and their teacher-forcing inputs to the examples."""
    inputs = tuple(
        {**example, DECODER_INPUT_IDS_KEY: shift_decoder_targets(target_N, model)}
        for example, target_N in zip(examples.inputs, targets, strict=True)
    )
    return replace(examples, inputs=inputs, targets=tuple(targets))


def shift_decoder_targets(target_N: Tensor, model: Any) -> Tensor:
    """Return the decoder's inputs (N,) for teacher forcing on a target."""
    return torch.cat((torch.tensor([get_decoder_start_token_id(model)]), target_N[:-1]))


def get_decoder_start_token_id(model: Any) -> int:
    """Return the ID of the token that starts every decoder sequence."""
    for settings in (getattr(model, "generation_config", None), model.config):
        for name in ("decoder_start_token_id", "bos_token_id", "pad_token_id"):
            if isinstance(token_id := getattr(settings, name, None), int):
                return token_id
    return 0


def _generate_greedy(model: Any, batch: CalibrationBatch) -> Iterator[Tensor]:
    """Yield the greedily decoded tokens (N,) for each example in a batch."""
    eos_ids = getattr(model.generation_config, "eos_token_id", None)
    eos_ids = torch.tensor(
        eos_ids if isinstance(eos_ids, list) else [] if eos_ids is None else [eos_ids]
    ).long()
    size = len(batch.numbers)
    next_B1 = torch.full((size, 1), get_decoder_start_token_id(model))
    tokens: list[Tensor] = []
    has_ended_B = torch.zeros(size, dtype=torch.bool)
    try:
        with torch.inference_mode(), quiet_transformers():
            encoded = model.get_encoder()(
                **{key: x.to(model.device) for key, x in batch.inputs.items()}
            )
            cache = None
            while len(tokens) < MAX_TARGET_TOKENS and not bool(has_ended_B.all()):
                result = model(
                    encoder_outputs=encoded,
                    **{DECODER_INPUT_IDS_KEY: next_B1.to(model.device)},
                    past_key_values=cache,
                    use_cache=True,
                )
                cache = result.past_key_values
                logits_B1V = result.logits[:, -1:]
                if len(tokens) < MIN_TARGET_TOKENS:
                    logits_B1V[..., eos_ids] = -torch.inf
                next_B1 = logits_B1V.argmax(dim=2).cpu()
                tokens.append(next_B1)
                has_ended_B |= torch.isin(next_B1[:, 0], eos_ids)
    except (AttributeError, IndexError, RuntimeError, TypeError, ValueError) as error:
        raise UserError(
            f"{type(model).__name__} failed to generate decoder targets: {summarize_error(error)}"
        ) from error
    for target_N in torch.cat(tokens, dim=1).clone():
        (ended,) = torch.isin(target_N, eos_ids).nonzero(as_tuple=True)
        yield target_N[: int(ended[0]) + 1] if len(ended) else target_N
