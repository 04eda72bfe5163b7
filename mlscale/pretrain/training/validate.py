"""Whole-word validation loss, which is comparable between tokenizers.

Words are selected before tokenization, so every model predicts the same words. A word's loss is the
sum over its tokens, and the total is normalized by the number of characters.

The task still differs between word-boundary methods: space tokens and standalone markers stay
visible, boundary embeddings are also added to masked tokens, and markers within tokens must be
predicted.

Shape letters: N tokens of all texts; M tokens to predict; W masked words.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from mlscale.core.seeding import make_rng
from mlscale.pretrain.boundaries import WordAlignment
from mlscale.pretrain.model.batches import (
    MaskedTokens,
    PackedBatch,
    pack_sequences,
    slice_micro_batches,
    split_into_sequences,
)
from mlscale.pretrain.model.objective import move_batch_to_device

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.pretrain.boundaries import BoundaryMethod
    from mlscale.pretrain.model.batches import SpecialTokenIds
    from mlscale.pretrain.training.config import RunConfig
    from mlscale.pretrain.training.trainer import MaskedLMTrainer
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

WORD_PATTERN = re.compile(r"\S+")
VALIDATION_MASK_PROB = 0.15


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

    def evaluate(self, trainer: MaskedLMTrainer) -> ValidationMetrics | None:
        """Evaluate the trainer's model, or return None if no words are masked."""
        if not len(self._masked.word_M):
            return None
        objective = trainer.objective.eval()
        losses, correct = [], []
        for batch in self._masked.batches:
            with trainer.autocast():
                nll_M, correct_M = objective.score_tokens(
                    move_batch_to_device(batch, trainer.device)
                )
            losses.append(nll_M.cpu().numpy())
            correct.append(correct_M.cpu().numpy())
        tokens_W = np.bincount(self._masked.word_M)
        wrong_W = np.bincount(self._masked.word_M, weights=~np.concatenate(correct))[tokens_W > 0]
        return ValidationMetrics(
            nll_per_char=float(np.concatenate(losses).sum(dtype=np.float64))
            / self._masked.num_chars,
            word_accuracy=float((wrong_W == 0).mean()),
            num_words=len(wrong_W),
        )


def _mask_texts(
    texts: Sequence[str],
    tokenizer: Tokenizer,
    boundary: BoundaryMethod,
    specials: SpecialTokenIds,
    config: RunConfig,
) -> _MaskedTexts:
    # Select the words to mask and find their tokens.
    encoded = tokenizer.encode_all(texts, stream=boundary.stream)
    word_indices, num_words, num_chars = [], 0, 0
    for index, (text, encoding) in enumerate(zip(texts, encoded, strict=True)):
        spans = sample_masked_words(text, index)
        word_index_T = map_tokens_to_spans(spans, encoding.offsets_T2, encoding.word_T >= 0)
        word_indices.append(np.where(word_index_T >= 0, word_index_T + num_words, -1))
        num_words += len(spans)
        num_chars += sum(end - begin for begin, end in spans)
    # Mask those tokens and pack all texts.
    sizes = np.array([len(encoding.ids_T) for encoding in encoded], np.int64)
    word_index_N = np.concatenate([np.zeros(0, np.int64), *word_indices])
    ids_N = np.concatenate([np.zeros(0, np.int64), *(encoding.ids_T for encoding in encoded)])
    words = WordAlignment(
        word_N=np.concatenate([np.zeros(0, np.int64), *(encoding.word_T for encoding in encoded)]),
        in_word_N=np.concatenate(
            [np.zeros(0, np.int64), *(encoding.in_word_T for encoding in encoded)]
        ),
    )
    tokens = MaskedTokens(
        ids_N=np.where(word_index_N >= 0, specials.mask, ids_N),
        targets_N=np.where(word_index_N >= 0, ids_N, -1),
        boundary_ids_N=boundary.table.get_ids(words) if boundary.table else None,
        starts_N=word_index_N,  # reuses this field to carry word indices through packing
        sizes=sizes,
    )
    begin_S, length_S = split_into_sequences(sizes, config.length - 2)
    batches = tuple(
        pack_sequences(tokens, begin_S[span], length_S[span], specials, boundary.table)
        for span in slice_micro_batches(length_S + 2, config.micro_tokens)
    )
    word_M = np.concatenate([np.zeros(0, np.int64), *(b.starts_P[b.masked_M] for b in batches)])
    return _MaskedTexts(batches, word_M, num_chars)


def sample_masked_words(text: str, text_index: int) -> list[tuple[int, int]]:
    """Return the character spans of the words to mask, each sampled with probability 0.15.

    Words are separated by whitespace. The sample depends only on the text and `text_index`.
    """
    spans = [match.span() for match in WORD_PATTERN.finditer(text)]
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
