"""Trained vocabularies as plain data, and the byte-level alphabet.

The normalization and pre-tokenization pipeline is defined in `variants`.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from functools import cache
from typing import Literal

SubwordModel = Literal["bpe", "wordpiece", "unigram"]

UNK_TOKEN = "[UNK]"  # noqa: S105 - not a password
SPECIAL_TOKENS = ("[PAD]", UNK_TOKEN, "[CLS]", "[SEP]", "[MASK]")
"""Special tokens, which take the first IDs of every vocabulary."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Vocabulary:
    """Trained subword vocabulary, with its BPE merges or Unigram scores.

    Attributes:
        model: Subword algorithm.
        pieces: Tokens in ID order, starting with the special tokens.
        merges: BPE merges in training order; empty for other models.
        scores: Unigram log-probabilities in ID order; empty for other models.
    """

    model: SubwordModel
    pieces: tuple[str, ...]
    merges: tuple[tuple[str, str], ...] = ()
    scores: tuple[float, ...] = ()

    def sha256(self) -> str:
        """Hash the ordered tokens, merges and scores; equal vocabularies have equal hashes."""
        digest = hashlib.sha256()  # fields end in NUL, which no token contains
        for piece in self.pieces:
            digest.update(f"{piece}\0".encode())
        for left, right in self.merges:
            digest.update(f"\1{left}\0{right}\0".encode())
        for score in self.scores:
            digest.update(f"\2{score:.6f}\0".encode())
        return digest.hexdigest()

    def ids(self) -> dict[str, int]:
        """Return the mapping from token to ID."""
        return {piece: token_id for token_id, piece in enumerate(self.pieces)}


@cache
def get_byte_alphabet() -> tuple[str, ...]:
    """Return GPT-2's byte-to-character table: printable Latin-1 as is, the rest from U+0100.

    Source: Radford et al. 2019, whose released code defines the table.
    """
    printable = {*range(33, 127), *range(161, 173), *range(174, 256)}
    free = iter(range(256, 512))
    return tuple(chr(byte if byte in printable else next(free)) for byte in range(256))


@cache
def _get_char_to_byte() -> dict[str, int]:
    return {letter: byte for byte, letter in enumerate(get_byte_alphabet())}


def to_byte_level(text: str) -> str:
    """Convert text to its UTF-8 bytes, spelled in the byte-level alphabet."""
    return text.encode().decode("latin-1").translate(get_byte_alphabet())


def from_byte_level(piece: str) -> str:
    """Decode a byte-level token to text; incomplete characters become U+FFFD."""
    char_to_byte = _get_char_to_byte()
    if not all(char in char_to_byte for char in piece):
        return piece
    return bytes(char_to_byte[char] for char in piece).decode(errors="replace")
