"""What models answer: an encoder's example with the tokens that the decoder is to predict.

Where nobody says what a model should answer, it is asked: greedily, so that the same model gives
the same answer. A quantized model is then compared on that very answer.

Shape letters: B examples; N tokens of an answer; V words.
"""

from __future__ import annotations

import inspect
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError, one_line
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.calibration.examples import ANSWER

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from mlscale.quant.calibration.examples import Batch, Examples

SHORTEST, LONGEST = 16, 48
"""Tokens of an answer of the model's own; one word would tell little of it."""
TOGETHER = 4096
"""Positions that are answered together."""
OWN = "the model's own answers are what it is to predict"


def gives_answers(model: nn.Module) -> bool:
    """Return whether a model has a decoder that answers what its encoder took in."""
    return ANSWER in inspect.signature(model.forward).parameters


def with_answers(examples: Examples, model: nn.Module) -> Examples:
    """Return the examples with the model's own answers; as they are where it has no words.

    Raises:
        UserError: It does not run on them.
    """
    if getattr(model, "get_output_embeddings", lambda: None)() is None:
        return examples
    answers: dict[int, Tensor] = {}
    for batch in examples.batches(TOGETHER):
        answers |= zip(batch.numbers, _answer(model, batch), strict=True)
    answered = answered_with(examples, [answers[one] for one in range(len(examples.inputs))], model)
    return replace(answered, notes=(*examples.notes, OWN))


def answered_with(examples: Examples, answers: Sequence[Tensor], model: Any) -> Examples:
    """Return the examples with answers (N,) that the model is to predict."""
    start = torch.tensor([start_of(model)])
    inputs = tuple(
        {**one, ANSWER: torch.cat((start, answer_N[:-1]))}
        for one, answer_N in zip(examples.inputs, answers, strict=True)
    )
    return replace(examples, inputs=inputs, targets=tuple(answers))


def start_of(model: Any) -> int:
    """Return the token that every answer begins after."""
    for settings in (getattr(model, "generation_config", None), model.config):
        for name in ("decoder_start_token_id", "bos_token_id", "pad_token_id"):
            if isinstance(found := getattr(settings, name, None), int):
                return found
    return 0


def _answer(model: Any, batch: Batch) -> Iterator[Tensor]:
    """Yield the likeliest answer (N,) to each example, word by word."""
    ends = getattr(model.generation_config, "eos_token_id", None)
    ends = torch.tensor(ends if isinstance(ends, list) else [] if ends is None else [ends]).long()
    size = len(batch.numbers)
    next_B1 = torch.full((size, 1), start_of(model))
    words: list[Tensor] = []
    has_ended_B = torch.zeros(size, dtype=torch.bool)
    try:
        with torch.inference_mode(), quiet_transformers():
            encoded, cache = model.get_encoder()(**batch.inputs), None
            while len(words) < LONGEST and not bool(has_ended_B.all()):
                result = model(
                    encoder_outputs=encoded,
                    **{ANSWER: next_B1},
                    past_key_values=cache,
                    use_cache=True,
                )
                cache = result.past_key_values
                logits_B1V = result.logits[:, -1:]
                if len(words) < SHORTEST:
                    logits_B1V[..., ends] = -torch.inf
                next_B1 = logits_B1V.argmax(dim=2)
                words.append(next_B1)
                has_ended_B |= torch.isin(next_B1[:, 0], ends)
    except (AttributeError, IndexError, RuntimeError, TypeError, ValueError) as error:
        raise UserError(f"{type(model).__name__} gives no answers: {one_line(error)}") from error
    for answer_N in torch.cat(words, dim=1).clone():
        (ended,) = torch.isin(answer_N, ends).nonzero(as_tuple=True)
        yield answer_N[: int(ended[0]) + 1] if len(ended) else answer_N
