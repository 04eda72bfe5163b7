"""Everything measured of one tokenizer on one text and some gold sets.

These are diagnostics: they say how a tokenizer cuts, and none of them predicts how well a model
trained on it does.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from mlscale.tokenize.evaluation.judged_words import JudgedWords, judge_words
from mlscale.tokenize.evaluation.token_counts import TextCounts, TokenCounts, count_tokens
from mlscale.tokenize.tokenizer.tokenizer import Stream

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from numpy.typing import NDArray

    from mlscale.tokenize.gold.base import GoldSet
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

ALPHA = 2.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """What was measured of a tokenizer; NaN where there is nothing to measure.

    Args:
        tokenizer: Its name.
        stream: With the tokens that stand for whitespace, or without.
        vocabulary_size: Pieces, special tokens among them.
        redundancy: Share of pieces that are there only for their marks of word boundaries.
        num_tokens: Of the text.
        num_words: Of the text, as whitespace tells words apart.
        num_bytes: Of the text in UTF-8, line ends left out.
        num_used: Pieces that occur in the text.
        unknown: Share of tokens that stand for what the vocabulary lacks.
        kept_whole: Share of the text's runs of letters that are one token.
        shannon: Shannon efficiency.
        renyi: Renyi efficiency.
        golds: By name of the gold set, what happens to its words; the same in both streams.
    """

    tokenizer: str
    stream: Stream
    vocabulary_size: int
    redundancy: float
    num_tokens: int
    num_words: int
    num_bytes: int
    num_used: int
    unknown: float
    kept_whole: float
    shannon: float
    renyi: float
    golds: dict[str, JudgedWords]

    @property
    def fertility(self) -> float:
        """Tokens a word."""
        return self.num_tokens / self.num_words if self.num_words else math.nan

    @property
    def bytes_per_token(self) -> float:
        """Bytes of text that a token stands for on average."""
        return self.num_bytes / self.num_tokens if self.num_tokens else math.nan

    def relative_length(self, reference: Measured) -> float:
        """Return the normalized sequence length: tokens for each token of another tokenizer."""
        return self.num_tokens / reference.num_tokens if reference.num_tokens else math.nan


def judge(
    tokenizer: Tokenizer,
    text: TextCounts | str,
    golds: Sequence[GoldSet],
    *,
    stream: Stream | None = None,
    alpha: float = ALPHA,
    tokens: TokenCounts | None = None,
) -> Measured:
    """Return everything measured of one tokenizer.

    Args:
        tokenizer: Any that was loaded or trained.
        text: What to measure lengths on; counts are the same text for any number of tokenizers.
        golds: Sets of words with their parts.
        stream: With the tokens that stand for whitespace, or without; None for what the tokenizer
            was trained for.
        alpha: Order of the Renyi efficiency.
        tokens: What `count_tokens` gave for the same two, for a second stream at no cost.
    """
    counts = TextCounts.of(text) if isinstance(text, str) else text
    found = tokens or count_tokens(tokenizer, counts)
    stream = stream or tokenizer.own_stream
    used_V = found.stream(stream)
    num_tokens, size = int(used_V.sum()), len(tokenizer.vocabulary)
    unknown = used_V[tokenizer.unk_id] if tokenizer.unk_id is not None else 0
    return Measured(
        tokenizer=tokenizer.name,
        stream=stream,
        vocabulary_size=size,
        redundancy=redundancy(tokenizer.vocabulary, tokenizer.marker, tokenizer.end_marker),
        num_tokens=num_tokens,
        num_words=counts.num_words,
        num_bytes=counts.num_bytes,
        num_used=int((used_V > 0).sum()),
        unknown=float(unknown) / num_tokens if num_tokens else math.nan,
        kept_whole=found.num_whole / found.num_letter_words if found.num_letter_words else math.nan,
        shannon=efficiency(used_V, size, alpha=1),
        renyi=efficiency(used_V, size, alpha=alpha),
        golds={gold.name: judge_words(tokenizer, gold) for gold in golds},
    )


def renyi_entropy(counts_V: NDArray[np.int64], alpha: float) -> float:
    """Return the entropy of order alpha, in bits; that of order 1 is Shannon's. NaN of no text.

    Args:
        counts_V: (V,) how often each piece occurs.
        alpha: Above 0; the higher, the more the commonest pieces weigh.
    """
    used = counts_V[counts_V > 0]
    if not len(used):
        return math.nan
    share = used / used.sum()
    if alpha == 1:
        return float(-(share * np.log2(share)).sum())
    return math.log2(float((share**alpha).sum())) / (1 - alpha)


def efficiency(counts_V: NDArray[np.int64], vocabulary_size: int, alpha: float = ALPHA) -> float:
    """Return the entropy as a share of what a vocabulary used evenly would have.

    Args:
        counts_V: (V,) how often each piece occurs.
        vocabulary_size: All pieces, those that do not occur too.
        alpha: Order of the entropy.

    Source: Zouhar et al. 2023, "Tokenization and the noiseless channel".
    """
    if vocabulary_size < 2:
        return math.nan
    return renyi_entropy(counts_V, alpha) / math.log2(vocabulary_size)


def redundancy(pieces: Collection[str], marker: str, end_marker: str = "") -> float:
    """Return the share of a vocabulary that is there only for its marks.

    Args:
        pieces: The vocabulary; of marks in it a leading one counts.
        marker: The mark, "" where there is none. A piece that is nothing else is kept as it is.
        end_marker: The same of marks at the end.
    """
    bare = {piece.removeprefix(marker).removesuffix(end_marker) or piece for piece in pieces}
    return 1 - len(bare) / len(pieces)
