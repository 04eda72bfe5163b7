"""Ways of telling a model where words begin, and which tokenizers each takes.

Shape letters: N tokens of documents, one after another, without special tokens.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import UserError, unknown_name
from mlscale.tokenize.tokenizer.tokenizer import Stream

if TYPE_CHECKING:
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

Needs = Literal["marks", "spaces", "neither"]
"""What a tokenizer must have: marks in its pieces, tokens for spaces, or no marks."""
MOST_WORDS = 511
"""Words from this number on share a vector."""
MOST_PLACES = 15
"""Places from this one on share a vector."""
PROBE = "Word boundaries, given or not: three words more."


@dataclass(frozen=True, slots=True)
class Words:
    """Which word each token is of.

    Args:
        word_N: (N,) number of the word in its document, -1 for what stands for spaces.
        in_word_N: (N,) how many tokens of the word come before, -1 for the same.
    """

    word_N: NDArray[np.int64]
    in_word_N: NDArray[np.int64]


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """An embedding of its own that is added to those of tokens.

    Args:
        rows: Of the table.
        row_of: Returns the row (N,) of each token.
        special: The row of special tokens.
    """

    rows: int
    row_of: Callable[[Words], NDArray[np.int64]]
    special: int = 0


def choose_tokens(words: Words, frac: float, rng: np.random.Generator) -> NDArray[np.bool_]:
    """Return which tokens (N,) are to be predicted, each by itself; never those of spaces.

    Args:
        words: Of the tokens.
        frac: Share of the tokens of words.
        rng: What is drawn from.
    """
    chosen_N: NDArray[np.bool_] = (rng.random(len(words.word_N)) < frac) & (words.word_N >= 0)
    return chosen_N


@dataclass(frozen=True, slots=True, kw_only=True)
class Boundary:
    """One way of giving word boundaries, or none.

    Args:
        name: As `--boundary` takes it.
        needs: Of the tokenizer.
        stream: With the tokens of spaces or without.
        table: What is added to the input of pre-training.
        tuned_table: What is added from fine-tuning on, at first nothing but zeros.
        choose: Returns which tokens are to be predicted.
        has_head: Whether the model also has to predict which tokens begin words.
    """

    name: str
    needs: Needs = "neither"
    stream: Stream = "removed"
    table: Table | None = None
    tuned_table: Table | None = None
    choose: Callable[[Words, float, np.random.Generator], NDArray[np.bool_]] = choose_tokens
    has_head: bool = False


def begins(words: Words) -> NDArray[np.int64]:
    """Return 1 for each token (N,) that begins a word, else 0."""
    return np.where(words.in_word_N == 0, 1, 0)


def numbers(words: Words) -> NDArray[np.int64]:
    """Return one more than the number of each token's word, (N,)."""
    return np.minimum(words.word_N, MOST_WORDS) + 1


def places(words: Words) -> NDArray[np.int64]:
    """Return one more than each token's place in its word, (N,)."""
    return np.minimum(words.in_word_N, MOST_PLACES) + 1


def choose_words(words: Words, frac: float, rng: np.random.Generator) -> NDArray[np.bool_]:
    """Return which tokens (N,) are to be predicted: each word whole, with the same chance.

    A token is then chosen as often as when tokens are chosen by themselves. The idea is BERT's
    "whole word masking" release of 2019.

    Args:
        words: Of the tokens.
        frac: Share of words.
        rng: What is drawn from.
    """
    starts_N = words.in_word_N == 0
    drawn = rng.random(int(starts_N.sum()) + 1) < frac
    chosen_N: NDArray[np.bool_] = drawn[np.cumsum(starts_N)] & (words.word_N >= 0)
    return chosen_N


STARTS = Table(rows=2, row_of=begins)
ALL = (
    # no information: tokens without marks, and none for spaces
    Boundary(name="none"),
    # in the vocabulary: pieces carry a mark where a word begins, or where one continues
    Boundary(name="marker", needs="marks", stream="kept"),
    # in the text: every space is a token of its own, read and never predicted
    Boundary(name="space-token", needs="spaces", stream="kept"),
    # in the input: a vector is added to each token, by whether it begins a word
    Boundary(name="binary", table=STARTS),
    # the same, by the number of its word
    Boundary(name="word-index", table=Table(rows=MOST_WORDS + 2, row_of=numbers)),
    # the same, by its place in its word
    Boundary(name="subword-index", table=Table(rows=MOST_PLACES + 2, row_of=places)),
    # in the loss: a second head predicts which tokens begin words, which the model never reads
    Boundary(name="wb-head", has_head=True),
    # in what is masked: all tokens of a word together, or none
    Boundary(name="wwm", choose=choose_words),
    # nothing in pre-training; from fine-tuning on as `binary`, from vectors of zeros
    Boundary(name="finetune-only", tuned_table=STARTS),
)
BOUNDARIES = {boundary.name: boundary for boundary in ALL}


def make_boundary(name: str) -> Boundary:
    """Return the way called `name`.

    Raises:
        UserError: There is none.
    """
    if name not in BOUNDARIES:
        raise unknown_name(
            "boundary", name, BOUNDARIES, listing=f"choices: {', '.join(BOUNDARIES)}"
        )
    return BOUNDARIES[name]


def check_tokenizer(boundary: Boundary, tokenizer: Tokenizer) -> None:
    """Make sure that a tokenizer gives what a way needs, and no more.

    Raises:
        UserError: It does not.
    """
    option = f"--boundary {boundary.name}"
    if boundary.needs == "marks":
        if not tokenizer.marker:
            raise UserError(
                f"{option} needs marks of words in the vocabulary, and {tokenizer.name} has none",
                "mlscale tokenize train --spaces default makes one that has",
            )
        return
    if tokenizer.marker:
        raise UserError(
            f"{option} needs pieces without marks of words, and {tokenizer.name} has "
            f"{tokenizer.marker!r} in them",
            "use --boundary marker, or a vocabulary of mlscale tokenize train --spaces prime",
        )
    if boundary.needs == "spaces" and not _has_spaces(tokenizer):
        raise UserError(
            f"{option} needs tokens for spaces, and {tokenizer.name} has none",
            "mlscale tokenize train --spaces prime makes one that has",
        )
    if not _knows_words(tokenizer):
        raise UserError(
            f"{tokenizer.name} joins words in its pieces, so a token may be of several words",
            "mlscale tokenize train --spaces prime makes one that keeps them apart",
        )


def _has_spaces(tokenizer: Tokenizer) -> bool:
    """Return whether a space in a text becomes a token."""
    with_spaces = tokenizer.encode("a b", stream="kept")
    return len(with_spaces.ids_T) > len(tokenizer.encode("a b", stream="removed").ids_T)


def _knows_words(tokenizer: Tokenizer) -> bool:
    """Return whether words between spaces have tokens of their own."""
    encoded = tokenizer.encode(PROBE, stream="removed")
    first_T, last_T = encoded.offsets_T2.T
    spans = [PROBE[first:last].strip() for first, last in zip(first_T, last_T, strict=True)]
    apart = not any(" " in span for span in spans)
    return apart and int(encoded.start_T.sum()) >= len(PROBE.split())
