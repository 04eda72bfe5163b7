import contextlib
import dataclasses
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from mlscale.pretrain.boundaries import get_boundary_method
from mlscale.pretrain.data.tokenizer import find_special_token_ids
from mlscale.pretrain.model.build import make_masked_lm
from mlscale.pretrain.model.objective import PretrainingObjective
from mlscale.pretrain.training.config import RunConfig
from mlscale.pretrain.training.validate import (
    WholeWordValidator,
    map_tokens_to_spans,
    sample_masked_words,
)
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer


def test_map_tokens_to_spans_assigns_tokens_to_words() -> None:
    spans = [(0, 3), (8, 12)]  # of "the old cat, sat"
    offsets_T2 = np.array([[0, 2], [2, 3], [3, 4], [3, 7], [7, 11], [11, 12], [13, 16]])
    has_word_T = np.array([True, True, False, True, True, True, True])
    assert map_tokens_to_spans(spans, offsets_T2, has_word_T).tolist() == [0, 0, -1, -1, 1, 1, -1]
    assert map_tokens_to_spans([], offsets_T2, has_word_T).tolist() == [-1] * 7


def test_sample_masked_words_is_deterministic_at_15_percent(text: str) -> None:
    spans = sample_masked_words(text, 3)
    assert len(spans) / len(text.split()) == pytest.approx(0.15, abs=0.01)
    assert spans == sample_masked_words(text, 3) != sample_masked_words(text, 4)
    assert all(" " not in text[begin:end] for begin, end in spans)


@pytest.mark.parametrize(
    ("boundary", "spaces"), [("none", "prime"), ("space-token", "prime"), ("marker", "default")]
)
def test_validation_masks_same_words_for_every_tokenizer(
    boundary: str,
    spaces: str,
    make_tokenizer: Callable[[str], Tokenizer],
    config: RunConfig,
    text: str,
) -> None:
    tokenizer = make_tokenizer(spaces)
    texts = [" ".join(text[begin : begin + 300].split()) for begin in range(0, 3_000, 300)]
    specials = find_special_token_ids(tokenizer)
    config = dataclasses.replace(config, length=512)  # no text is split, so words stay in order
    masked = WholeWordValidator(
        texts, tokenizer, get_boundary_method(boundary), specials=specials, config=config
    )._masked
    words: dict[int, str] = {}
    targets = [token_id for batch in masked.batches for token_id in batch.targets_M.tolist()]
    for word, target in zip(masked.word_M.tolist(), targets, strict=True):
        words[word] = words.get(word, "") + tokenizer.id_to_text(target)
    spans = [
        (document, span)
        for n, document in enumerate(texts)
        for span in sample_masked_words(document, n)
    ]
    assert [words[n] for n in range(len(spans))] == [document[a:b] for document, (a, b) in spans]
    assert masked.num_chars == sum(b - a for _, (a, b) in spans)
    for batch in masked.batches:
        assert (batch.ids_P[batch.masked_M] == specials.mask).all()


def test_validation_sequences_respect_training_max_length(
    make_tokenizer: Callable[[str], Tokenizer], config: RunConfig, text: str
) -> None:
    tokenizer = make_tokenizer("prime")
    specials = find_special_token_ids(tokenizer)
    masked = WholeWordValidator(
        [text[:3_000]], tokenizer, get_boundary_method("none"), specials=specials, config=config
    )._masked
    lengths = [length for batch in masked.batches for _, length in batch.groups]
    assert max(lengths) == config.length


def test_validation_metrics_are_per_character_and_per_word(
    make_tokenizer: Callable[[str], Tokenizer], config: RunConfig, text: str
) -> None:
    tokenizer = make_tokenizer("prime")
    texts = [" ".join(text[begin : begin + 300].split()) for begin in range(0, 3_000, 300)]
    specials = find_special_token_ids(tokenizer)
    model = make_masked_lm("roberta", "very-low", vocabulary_size=500, specials=specials)
    output = model.get_output_embeddings()
    with torch.no_grad():  # the model always ranks even token IDs highest
        output.weight.zero_()
        output.bias[::2] = 1.0
    trainer: Any = SimpleNamespace(
        objective=PretrainingObjective(model, has_head=False, head_weight=1.0),
        autocast=contextlib.nullcontext,
        device="cpu",
    )
    validator = WholeWordValidator(
        texts, tokenizer, get_boundary_method("none"), specials=specials, config=config
    )
    score = validator.evaluate(trainer)

    words = [one[a:b] for n, one in enumerate(texts) for a, b in sample_masked_words(one, n)]
    ids = [tokenizer.encode(word, stream="removed").ids_T for word in words]
    odd = np.concatenate(ids) % 2
    nats = len(odd) * np.log(250 * np.e + 250) - (1 - odd).sum()
    assert score is not None
    assert score.nll_per_char == pytest.approx(nats / sum(map(len, words)), rel=1e-5)
    assert score.word_accuracy == pytest.approx(
        np.mean([(word_ids % 2 == 0).all() for word_ids in ids])
    )
    assert score.num_words == len(words)


@pytest.mark.parametrize(
    ("unit", "span_chars"),
    [("天气很好", 4), ("ひらがなとカタカナ", 4), ("ภาษาไทย", 4), ("GATTACA", 12)],
)
def test_sample_masked_words_masks_short_spans_of_unspaced_text(unit: str, span_chars: int) -> None:
    text = unit * 6_000
    spans = sample_masked_words(text, 0)
    assert {end - begin for begin, end in spans} == {span_chars}
    assert len(spans) * span_chars / len(text) == pytest.approx(0.15, abs=0.02)
