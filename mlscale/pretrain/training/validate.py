"""How well a model fills in whole words, in numbers that any two tokenizers can be compared by.

Words are chosen in the text, before a tokenizer cuts it, so that all models are asked the same. A
word costs the sum over its tokens, and the total is divided by characters.

Not all is equal: tokens of spaces, a mark that is a piece of its own among them, stay visible,
vectors of word boundaries are added to masked tokens too, and marks in pieces have to be predicted.

Shape letters: N tokens of all texts; M tokens to predict; W words to fill in.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from mlscale.core.seeding import generator
from mlscale.pretrain.boundaries import Words
from mlscale.pretrain.model.batches import Batch, Tokens, divide, pack, sequences
from mlscale.pretrain.model.objective import to_inputs

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.pretrain.boundaries import Boundary
    from mlscale.pretrain.model.batches import Specials
    from mlscale.pretrain.training.config import RunConfig
    from mlscale.pretrain.training.trainer import Trainer
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

CHUNK = re.compile(r"\S+")
SHARE = 0.15


@dataclass(frozen=True, slots=True)
class Score:
    """What a model made of the words it had to fill in.

    Args:
        nll_per_char: Nats a character.
        right: Share of words of which every token came first.
        num_words: How many they were.
    """

    nll_per_char: float
    right: float
    num_words: int


@dataclass(frozen=True, slots=True, eq=False)
class _Asked:
    """Texts with words to fill in.

    Args:
        batches: What the model reads.
        word_M: (M,) which of the words each token is of, in the order of the batches.
        num_chars: Characters of the words.
    """

    batches: tuple[Batch, ...]
    word_M: NDArray[np.int64]
    num_chars: int


class Validation:
    """Words of held-out texts to fill in, the same for every tokenizer, seed and variant."""

    def __init__(
        self,
        texts: Sequence[str],
        tokenizer: Tokenizer,
        boundary: Boundary,
        specials: Specials,
        config: RunConfig,
    ) -> None:
        self._asked = _ask(texts, tokenizer, boundary, specials, config)

    def score(self, trainer: Trainer) -> Score | None:
        """Return how well the trainer's model does; None where there is nothing to ask."""
        if not len(self._asked.word_M):
            return None
        objective = trainer.objective.eval()
        losses, hits = [], []
        for batch in self._asked.batches:
            with trainer.computing():
                nll_M, hit_M = objective.scores(to_inputs(batch, trainer.device))
            losses.append(nll_M.cpu().numpy())
            hits.append(hit_M.cpu().numpy())
        tokens_W = np.bincount(self._asked.word_M)
        wrong_W = np.bincount(self._asked.word_M, weights=~np.concatenate(hits))[tokens_W > 0]
        return Score(
            nll_per_char=float(np.concatenate(losses).sum(dtype=np.float64))
            / self._asked.num_chars,
            right=float((wrong_W == 0).mean()),
            num_words=len(wrong_W),
        )


def _ask(
    texts: Sequence[str],
    tokenizer: Tokenizer,
    boundary: Boundary,
    specials: Specials,
    config: RunConfig,
) -> _Asked:
    # The words to fill in, and the tokens that each of them is.
    encoded = tokenizer.encode_all(texts, stream=boundary.stream)
    asked, num_words, num_chars = [], 0, 0
    for number, (text, one) in enumerate(zip(texts, encoded, strict=True)):
        spans = chosen_words(text, number)
        asked_T = words_under(spans, one.offsets_T2, one.word_T >= 0)
        asked.append(np.where(asked_T >= 0, asked_T + num_words, -1))
        num_words += len(spans)
        num_chars += sum(end - begin for begin, end in spans)
    # All texts as one step, with masks in place of those tokens.
    sizes = np.array([len(one.ids_T) for one in encoded], np.int64)
    asked_N = np.concatenate([np.zeros(0, np.int64), *asked])
    ids_N = np.concatenate([np.zeros(0, np.int64), *(one.ids_T for one in encoded)])
    words = Words(
        word_N=np.concatenate([np.zeros(0, np.int64), *(one.word_T for one in encoded)]),
        in_word_N=np.concatenate([np.zeros(0, np.int64), *(one.in_word_T for one in encoded)]),
    )
    tokens = Tokens(
        ids_N=np.where(asked_N >= 0, specials.mask, ids_N),
        targets_N=np.where(asked_N >= 0, ids_N, -1),
        rows_N=boundary.table.row_of(words) if boundary.table else None,
        starts_N=asked_N,  # of no use to the loss here; it comes back sorted as the batches are
        sizes=sizes,
    )
    begin_S, length_S = sequences(sizes, config.length - 2)
    batches = tuple(
        pack(tokens, begin_S[run], length_S[run], specials, boundary.table)
        for run in divide(length_S + 2, config.micro_tokens)
    )
    word_M = np.concatenate([np.zeros(0, np.int64), *(b.starts_P[b.asked_M] for b in batches)])
    return _Asked(batches, word_M, num_chars)


def chosen_words(text: str, number: int) -> list[tuple[int, int]]:
    """Return where the words to fill in begin and end: what whitespace parts, one in seven or so.

    Args:
        text: Any text.
        number: Of the text, which the choice follows from.
    """
    spans = [found.span() for found in CHUNK.finditer(text)]
    drawn = generator(0, "validation", number).random(len(spans)) < SHARE
    return [span for span, is_chosen in zip(spans, drawn, strict=True) if is_chosen]


def words_under(
    spans: Sequence[tuple[int, int]], offsets_T2: NDArray[np.int64], has_word_T: NDArray[np.bool_]
) -> NDArray[np.int64]:
    """Return which span each token (T,) lies in, -1 for none.

    Args:
        spans: Where words begin and end, in order.
        offsets_T2: (T, 2) where tokens begin and end.
        has_word_T: (T,) whether a token is of a word.
    """
    if not spans:
        return np.full(len(offsets_T2), -1, np.int64)
    begins, ends = np.array(spans, np.int64).T
    last_T = offsets_T2[:, 1] - 1  # a token may begin with the space in front of its word
    span_T = np.searchsorted(begins, last_T, side="right") - 1
    inside_T = has_word_T & (span_T >= 0) & (last_T < ends[span_T])
    return np.where(inside_T, span_T, -1)
