"""Validation losses: per masked token, and per character of whole masked words.

The latter is comparable between tokenizers. Words are selected before tokenization, so every model
predicts the same words. A word's loss is the sum over its tokens, and the total is normalized by
the number of characters. In text without spaces, spans of a fixed length take the place of words,
and a token belongs to the span in which it ends.

The task still differs between word-boundary methods: space tokens and standalone markers stay
visible, boundary embeddings are also added to masked tokens, and markers within tokens must be
predicted.

Shape letters: N tokens of all texts; M tokens to predict; W masked words.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.scripts import UNSPACED_SCRIPT_PATTERN
from mlscale.core.seeding import make_rng
from mlscale.pretrain.boundaries import BoundaryMethod, WordAlignment, sample_token_mask
from mlscale.pretrain.data.corpus import DocumentTokens
from mlscale.pretrain.data.documents import is_unspaced
from mlscale.pretrain.data.steps import apply_mlm_masking, count_as_words
from mlscale.pretrain.data.tokenizer import get_regular_token_ids
from mlscale.pretrain.model.batches import (
    MaskedTokens,
    PackedBatch,
    SpecialTokenIds,
    pack_sequences,
    slice_micro_batches,
    split_into_sequences,
)
from mlscale.pretrain.model.objective import move_batch_to_device
from mlscale.pretrain.training.config import RunConfig
from mlscale.pretrain.training.trainer import MaskedLMTrainer
from mlscale.tokenize.tokenizer.tokenizer import EncodedText, Tokenizer

WORD_PATTERN = re.compile(r"\S+")
UNSPACED_WORD_PATTERN = re.compile(
    rf"{UNSPACED_SCRIPT_PATTERN.pattern}{{1,4}}|(?:(?!{UNSPACED_SCRIPT_PATTERN.pattern})\S){{1,12}}"
)
"""Spans of about 12 bytes, which take the place of words in text without spaces."""
VALIDATION_MASK_PROB = 0.15
MAX_EXPONENT = 700
"""`math.exp` overflows above about 709."""


@dataclass(frozen=True, slots=True)
class ValidationMetrics:
    """Validation metrics on masked whole words.

    Attributes:
        nll_per_char: Negative log-likelihood in nats per character.
        word_accuracy: Fraction of words whose tokens were all predicted correctly.
        num_words: Number of masked words.
    """

    nll_per_char: float
    word_accuracy: float
    num_words: int


@dataclass(frozen=True, slots=True, eq=False)
class _MaskedTexts:
    """Validation texts with whole words masked.

    Attributes:
        batches: The packed model inputs.
        word_M: (M,) index of the masked word that each target token belongs to, in batch order.
        num_chars: Total number of characters in the masked words.
    """

    batches: tuple[PackedBatch, ...]
    word_M: NDArray[np.int64]
    num_chars: int


class WholeWordValidator:
    """Evaluates masked whole-word prediction, on the same words for every tokenizer and seed."""

    def __init__(
        self,
        texts: Sequence[str],
        tokenizer: Tokenizer,
        boundary: BoundaryMethod,
        specials: SpecialTokenIds,
        config: RunConfig,
    ) -> None:
        self._masked = _mask_texts(texts, tokenizer, boundary, specials, config)

    @property
    def batches(self) -> tuple[PackedBatch, ...]:
        """The masked micro-batches; empty if no word is masked."""
        return self._masked.batches if len(self._masked.word_M) else ()

    def evaluate(
        self, trainer: MaskedLMTrainer, on_batch: Callable[[], None] = lambda: None
    ) -> ValidationMetrics | None:
        """Evaluate the trainer's model, or return None if no words are masked."""
        if not self.batches:
            return None
        nll_M, correct_M = _score_batches(self.batches, trainer, on_batch)
        tokens_W = np.bincount(self._masked.word_M)
        wrong_W = np.bincount(self._masked.word_M, weights=~correct_M)[tokens_W > 0]
        return ValidationMetrics(
            nll_per_char=float(nll_M.sum(dtype=np.float64)) / self._masked.num_chars,
            word_accuracy=float((wrong_W == 0).mean()),
            num_words=len(wrong_W),
        )


class Validation:
    """Computes the validation metrics of a run.

    Args:
        words: Evaluates masked whole words.
        token_batches: Batches from `mask_validation_tokens`, or none to omit the per-token loss.
    """

    def __init__(self, words: WholeWordValidator, token_batches: Sequence[PackedBatch]) -> None:
        self._words = words
        self._token_batches = token_batches

    def evaluate(
        self, trainer: MaskedLMTrainer, on_batch: Callable[[int, int], None]
    ) -> dict[str, float]:
        """Return the metrics by key, passing the completed and total batches to `on_batch`."""
        done = itertools.count(1)
        total = len(self._words.batches) + len(self._token_batches)
        metrics = {}
        if self._token_batches:
            nll_M, _ = _score_batches(
                self._token_batches, trainer, lambda: on_batch(next(done), total)
            )
            loss = float(nll_M.mean(dtype=np.float64))
            metrics["validation_loss"] = loss
            metrics["validation_perplexity"] = math.exp(min(loss, MAX_EXPONENT))
        if score := self._words.evaluate(trainer, lambda: on_batch(next(done), total)):
            metrics["validation_nll_per_char"] = score.nll_per_char
            metrics["validation_words_right"] = score.word_accuracy
        return metrics


def _score_batches(
    batches: Sequence[PackedBatch], trainer: MaskedLMTrainer, on_batch: Callable[[], None]
) -> tuple[NDArray[np.float32], NDArray[np.bool_]]:
    """Return the (M,) loss and top-1 correctness of the masked tokens of all batches."""
    objective = trainer.objective.eval()
    losses = []
    correct = []
    for batch in batches:
        inputs = move_batch_to_device(batch, trainer.device, objective.token_multiple)
        with trainer.autocast():
            nll_M, correct_M = objective.score_tokens(inputs)
        losses.append(nll_M.cpu().numpy())
        correct.append(correct_M.cpu().numpy())
        on_batch()
    return np.concatenate(losses), np.concatenate(correct)


def mask_validation_tokens(
    texts: Sequence[str],
    tokenizer: Tokenizer,
    boundary: BoundaryMethod,
    specials: SpecialTokenIds,
    config: RunConfig,
    *,
    maskable_space_ids: Collection[int] = (),
) -> tuple[PackedBatch, ...]:
    """Apply BERT's masking to 15% of the tokens, the same ones for every seed.

    Returns:
        The micro-batches, or none if no token is selected.
    """
    documents = _concatenate(tokenizer.encode_batch(texts, stream=boundary.stream))
    ids_N = documents.ids_N
    rng = make_rng(0, "validation tokens")
    units = count_as_words(documents.words, ids_N, maskable_space_ids)
    selected_N = sample_token_mask(units, VALIDATION_MASK_PROB, rng)
    tokens = MaskedTokens(
        ids_N=apply_mlm_masking(
            ids_N, selected_N, rng, mask=specials.mask, text_ids=get_regular_token_ids(tokenizer)
        ),
        targets_N=np.where(selected_N, ids_N, -1),
        boundary_ids_N=boundary.table.get_ids(documents.words) if boundary.table else None,
        starts_N=documents.words.word_N,  # unused
        sizes=documents.sizes,
    )
    return _pack(tokens, boundary, specials, config) if selected_N.any() else ()


def _concatenate(encoded: Sequence[EncodedText]) -> DocumentTokens:
    def concatenate(name: str) -> NDArray[np.int64]:
        return np.concatenate([np.zeros(0, np.int64), *(getattr(text, name) for text in encoded)])

    return DocumentTokens(
        concatenate("ids_T"),
        WordAlignment(concatenate("word_T"), concatenate("in_word_T")),
        np.array([len(text.ids_T) for text in encoded], np.int64),
    )


def _pack(
    tokens: MaskedTokens, boundary: BoundaryMethod, specials: SpecialTokenIds, config: RunConfig
) -> tuple[PackedBatch, ...]:
    begin_S, length_S = split_into_sequences(tokens.sizes, config.max_text_tokens)
    return tuple(
        pack_sequences(tokens, begin_S[span], length_S[span], specials, boundary.table)
        for span in slice_micro_batches(length_S + 2, config.micro_batch_tokens)
    )


def _mask_texts(
    texts: Sequence[str],
    tokenizer: Tokenizer,
    boundary: BoundaryMethod,
    specials: SpecialTokenIds,
    config: RunConfig,
) -> _MaskedTexts:
    # Select the words to mask and find their tokens.
    encoded = tokenizer.encode_batch(texts, stream=boundary.stream)
    word_indices = []
    num_words = 0
    num_chars = 0
    for index, (text, encoding) in enumerate(zip(texts, encoded, strict=True)):
        spans = sample_masked_words(text, index)
        word_index_T = map_tokens_to_spans(spans, encoding.offsets_T2, encoding.word_T >= 0)
        word_indices.append(np.where(word_index_T >= 0, word_index_T + num_words, -1))
        num_words += len(spans)
        num_chars += sum(end - begin for begin, end in spans)
    # Mask those tokens and pack all texts.
    documents = _concatenate(encoded)
    word_index_N = np.concatenate([np.zeros(0, np.int64), *word_indices])
    tokens = MaskedTokens(
        ids_N=np.where(word_index_N >= 0, specials.mask, documents.ids_N),
        targets_N=np.where(word_index_N >= 0, documents.ids_N, -1),
        boundary_ids_N=boundary.table.get_ids(documents.words) if boundary.table else None,
        starts_N=word_index_N,  # reuses this field to carry word indices through packing
        sizes=documents.sizes,
    )
    batches = _pack(tokens, boundary, specials, config)
    word_M = np.concatenate([np.zeros(0, np.int64), *(b.starts_P[b.masked_M] for b in batches)])
    return _MaskedTexts(batches, word_M, num_chars)


def sample_masked_words(text: str, text_index: int) -> list[tuple[int, int]]:
    """Return the character spans of the words to mask, each sampled with probability 0.15.

    The sample depends only on the text and `text_index`.
    """
    pattern = UNSPACED_WORD_PATTERN if is_unspaced(text) else WORD_PATTERN
    spans = [match.span() for match in pattern.finditer(text)]
    selected = make_rng(0, "validation", text_index).random(len(spans)) < VALIDATION_MASK_PROB
    return [span for span, is_selected in zip(spans, selected, strict=True) if is_selected]


def map_tokens_to_spans(
    spans: Sequence[tuple[int, int]], offsets_T2: NDArray[np.int64], has_word_T: NDArray[np.bool_]
) -> NDArray[np.int64]:
    """Return the (T,) index of the span that contains each token, or -1 if there is none.

    Args:
        spans: Sorted character spans of words.
        offsets_T2: (T, 2) character offsets of the tokens.
        has_word_T: (T,) whether each token belongs to a word.
    """
    if not spans:
        return np.full(len(offsets_T2), -1, np.int64)
    begins, ends = np.array(spans, np.int64).T
    last_T = offsets_T2[:, 1] - 1  # use the end: a token can start with a space
    span_T = np.searchsorted(begins, last_T, side="right") - 1
    inside_T = has_word_T & (span_T >= 0) & (last_T < ends[span_T])
    return np.where(inside_T, span_T, -1)
