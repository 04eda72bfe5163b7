"""Intrinsic metrics of one tokenizer on a text and on gold segmentations.

These are diagnostics: they describe how a tokenizer splits text, and none of them predicts the
quality of a model trained with it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from mlscale.tokenize.evaluation.boundaries import BoundaryCounts, count_boundary_matches
from mlscale.tokenize.evaluation.token_counts import TextCounts, TokenCounts, count_tokens
from mlscale.tokenize.gold.base import GoldSet
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

DEFAULT_RENYI_ALPHA = 2.5


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenizerMetrics:
    """Intrinsic metrics of a tokenizer on one text; undefined values are NaN.

    Attributes:
        tokenizer: Name of the tokenizer.
        stream: Whether whitespace tokens are counted ("kept") or not ("removed").
        vocabulary_size: Number of tokens in the vocabulary, including special tokens.
        redundancy: Fraction of the vocabulary that duplicates another token up to its marker.
        num_tokens: Number of tokens in the text.
        num_words: Number of whitespace-delimited words in the text.
        num_bytes: UTF-8 size of the text, excluding line endings.
        num_used: Number of distinct tokens that occur in the text.
        unknown: Fraction of the text's tokens that are the unknown token.
        kept_whole: Fraction of the text's letter runs that are a single token.
        shannon: Shannon efficiency.
        renyi: Renyi efficiency.
        golds: Boundary counts on each gold set, by name; independent of the stream.
        dropped: Fraction of the text's characters that the tokenizer omits, if it was measured.
    """

    tokenizer: str
    stream: TokenStream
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
    golds: dict[str, BoundaryCounts]
    dropped: float = 0.0

    @property
    def fertility(self) -> float:
        """Mean number of tokens per word."""
        return self.num_tokens / self.num_words if self.num_words else math.nan

    @property
    def bytes_per_token(self) -> float:
        """Mean number of text bytes per token."""
        return self.num_bytes / self.num_tokens if self.num_tokens else math.nan

    def relative_length(self, reference: TokenizerMetrics) -> float:
        """Return the normalized sequence length: token count relative to a reference tokenizer."""
        return self.num_tokens / reference.num_tokens if reference.num_tokens else math.nan


def compute_tokenizer_metrics(
    tokenizer: Tokenizer,
    text: TextCounts | str,
    golds: Sequence[GoldSet],
    *,
    stream: TokenStream | None = None,
    alpha: float = DEFAULT_RENYI_ALPHA,
    tokens: TokenCounts | None = None,
) -> TokenizerMetrics:
    """Compute all intrinsic metrics of one tokenizer.

    Args:
        tokenizer: The tokenizer to evaluate.
        text: Evaluation text, or its word counts, which can be reused across tokenizers.
        golds: Gold segmentation datasets.
        stream: Whether to count whitespace tokens. Default: as the tokenizer was trained.
        alpha: Order of the Renyi efficiency.
        tokens: Precomputed `count_tokens` result, to evaluate a second stream without re-encoding.
    """
    counts = TextCounts.from_text(text) if isinstance(text, str) else text
    token_counts = tokens or count_tokens(tokenizer, counts)
    stream = stream or tokenizer.default_stream
    used_V = token_counts.get_stream_counts(stream)
    num_tokens = int(used_V.sum())
    size = len(tokenizer.vocabulary)
    unknown = used_V[tokenizer.unk_id] if tokenizer.unk_id is not None else 0
    return TokenizerMetrics(
        tokenizer=tokenizer.name,
        stream=stream,
        vocabulary_size=size,
        redundancy=compute_marker_redundancy(
            tokenizer.vocabulary, tokenizer.marker, tokenizer.end_marker
        ),
        num_tokens=num_tokens,
        num_words=counts.num_words,
        num_bytes=counts.num_bytes,
        num_used=int((used_V > 0).sum()),
        unknown=float(unknown) / num_tokens if num_tokens else math.nan,
        kept_whole=token_counts.num_whole / token_counts.num_letter_words
        if token_counts.num_letter_words
        else math.nan,
        shannon=renyi_efficiency(used_V, size, alpha=1),
        renyi=renyi_efficiency(used_V, size, alpha=alpha),
        golds={gold.name: count_boundary_matches(tokenizer, gold) for gold in golds},
    )


def renyi_entropy(counts_V: NDArray[np.int64], alpha: float) -> float:
    """Compute the Renyi entropy in bits of (V,) token counts, or NaN if all are zero.

    Order `alpha=1` is the Shannon entropy; higher orders weight frequent tokens more.
    """
    used = counts_V[counts_V > 0]
    if not len(used):
        return math.nan
    probabilities = used / used.sum()
    if alpha == 1:
        return float(-(probabilities * np.log2(probabilities)).sum())
    return math.log2(float((probabilities**alpha).sum())) / (1 - alpha)


def renyi_efficiency(
    counts_V: NDArray[np.int64], vocabulary_size: int, alpha: float = DEFAULT_RENYI_ALPHA
) -> float:
    """Compute the Renyi efficiency: the entropy divided by that of a uniform distribution.

    `vocabulary_size` includes the tokens that do not occur in the text.

    Source: Zouhar et al. 2023, "Tokenization and the noiseless channel".
    """
    if vocabulary_size < 2:
        return math.nan
    return renyi_entropy(counts_V, alpha) / math.log2(vocabulary_size)


def compute_marker_redundancy(pieces: Collection[str], marker: str, end_marker: str = "") -> float:
    """Compute the fraction of tokens that become duplicates when boundary markers are stripped.

    `marker` is stripped from the start of tokens and `end_marker` from the end; either may be "". A
    token that consists only of a marker is kept unchanged.
    """
    bare = {piece.removeprefix(marker).removesuffix(end_marker) or piece for piece in pieces}
    return 1 - len(bare) / len(pieces)
