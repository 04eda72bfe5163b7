"""A trained vocabulary as plain values, and the letters that stand for bytes in it.

How text is cut before pieces are looked up is in `variants`.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from functools import cache
from typing import Literal

Model = Literal["bpe", "wordpiece", "unigram"]

UNKNOWN = "[UNK]"
SPECIALS = ("[PAD]", UNKNOWN, "[CLS]", "[SEP]", "[MASK]")
"""The first ids of every vocabulary."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Vocabulary:
    """What training leaves.

    Args:
        model: How pieces are chosen.
        pieces: By id, the special tokens first.
        merges: Of BPE, in the order of training; else empty.
        scores: Of Unigram, log-probabilities by id; else empty.
    """

    model: Model
    pieces: tuple[str, ...]
    merges: tuple[tuple[str, str], ...] = ()
    scores: tuple[float, ...] = ()

    def sha256(self) -> str:
        """Return the hash of pieces in order, merges and scores; equal for equal vocabularies."""
        digest = hashlib.sha256()  # each part ended by a character that none contains
        for piece in self.pieces:
            digest.update(f"{piece}\0".encode())
        for left, right in self.merges:
            digest.update(f"\1{left}\0{right}\0".encode())
        for score in self.scores:
            digest.update(f"\2{score:.6f}\0".encode())
        return digest.hexdigest()

    def ids(self) -> dict[str, int]:
        """Return the id of every piece."""
        return {piece: number for number, piece in enumerate(self.pieces)}


@cache
def letters() -> tuple[str, ...]:
    """Return the letter of every byte: itself where Latin-1 prints it, else one from U+0100 on.

    Source: Radford et al. 2019, whose released code defines the table.
    """
    shown = {*range(33, 127), *range(161, 173), *range(174, 256)}
    free = iter(range(256, 512))
    return tuple(chr(byte if byte in shown else next(free)) for byte in range(256))


@cache
def _byte_of() -> dict[str, int]:
    return {letter: byte for byte, letter in enumerate(letters())}


def to_letters(text: str) -> str:
    """Return the bytes of a text, as letters."""
    return text.encode().decode("latin-1").translate(letters())


def from_letters(piece: str) -> str:
    """Return the text of letters that stand for bytes; what is no whole character is U+FFFD."""
    byte_of = _byte_of()
    if not all(one in byte_of for one in piece):
        return piece
    return bytes(byte_of[one] for one in piece).decode(errors="replace")
