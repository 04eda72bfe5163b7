"""The nine variants: three models by three treatments of spaces, on characters or on bytes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from tokenizers import (
    AddedToken,
    decoders,
    models,
    normalizers,
    pre_tokenizers,
)
from tokenizers import Tokenizer as Backend

from mlscale.tokenize.tokenizer import splitting
from mlscale.tokenize.tokenizer.splitting import CONTINUATION, MARKER, Spaces
from mlscale.tokenize.tokenizer.vocabulary import SPECIALS, UNKNOWN, Model

if TYPE_CHECKING:
    from tokenizers.decoders import Decoder
    from tokenizers.normalizers import Normalizer
    from tokenizers.pre_tokenizers import PreTokenizer

    from mlscale.tokenize.tokenizer.vocabulary import Vocabulary

Normalise = Literal["none", "nfc", "nfkc"]

LONGEST_WORD = 10_000
"""Characters (bytes, on bytes) from which on WordPiece takes a word for unknown."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Variant:
    """How a vocabulary is trained and used.

    Args:
        model: How pieces are chosen.
        spaces: What becomes of them.
        byte_level: Whether text is cut into bytes first, so that nothing is unknown.
        normalise: Unicode form that text is brought into.
    """

    model: Model
    spaces: Spaces
    byte_level: bool = False
    normalise: Normalise = "none"

    @property
    def marks_starts(self) -> bool:
        """Return whether pieces that begin a word carry the space in front of it."""
        return self.spaces == "default" and self.model != "wordpiece"

    @property
    def marks_continuations(self) -> bool:
        """Return whether pieces that continue a word are marked."""
        return self.spaces == "default" and self.model == "wordpiece"

    @property
    def marker(self) -> str:
        """Return the mark, "" in the forms without one."""
        if self.marks_continuations:
            return CONTINUATION
        if not self.marks_starts:
            return ""
        return splitting.BYTE_SPACE if self.byte_level else MARKER

    @property
    def is_lossless(self) -> bool:
        """Return whether decoding gives back any text that has no unknown characters."""
        return self.normalise == "none" and (self.spaces == "prime" or self.marks_starts)


def build(variant: Variant, vocabulary: Vocabulary) -> Backend:
    """Return the tokenizer of a variant, which reads special tokens in text as plain text."""
    backend = Backend(_model(variant, vocabulary))
    backend.normalizer = _normalizer(variant)
    backend.pre_tokenizer = _pre_tokenizer(variant)
    backend.decoder = _decoder(variant)
    backend.add_special_tokens([AddedToken(one, special=True) for one in SPECIALS])
    backend.encode_special_tokens = True
    return backend


def normalizer_of(normalise: Normalise) -> Normalizer | None:
    """Return what brings text into a Unicode form, None for none."""
    return {"none": None, "nfc": normalizers.NFC(), "nfkc": normalizers.NFKC()}[normalise]


def _model(variant: Variant, vocabulary: Vocabulary) -> Any:
    if vocabulary.model == "bpe":
        return models.BPE(vocab=vocabulary.ids(), merges=list(vocabulary.merges), unk_token=UNKNOWN)
    if vocabulary.model == "wordpiece":
        return models.WordPiece(
            vocab=vocabulary.ids(),
            unk_token=UNKNOWN,
            max_input_chars_per_word=LONGEST_WORD,
            continuing_subword_prefix=CONTINUATION if variant.marks_continuations else "",
        )
    scored = list(zip(vocabulary.pieces, vocabulary.scores, strict=True))
    return models.Unigram(scored, unk_id=vocabulary.pieces.index(UNKNOWN), byte_fallback=False)


def _normalizer(variant: Variant) -> Normalizer | None:
    form = normalizer_of(variant.normalise)
    steps = [form] if form else []
    if variant.marks_starts:
        steps.append(normalizers.Prepend(" " if variant.byte_level else MARKER))
        if not variant.byte_level:
            steps.append(normalizers.Replace(" ", MARKER))
    return normalizers.Sequence(steps) if steps else None


def _pre_tokenizer(variant: Variant) -> PreTokenizer:
    if variant.marks_starts:
        cut = splitting.spaced() if variant.byte_level else splitting.marked()
    elif variant.spaces == "prime":
        cut = splitting.kept()
    else:
        cut = splitting.removed()
    if not variant.byte_level:
        return cut
    to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    return pre_tokenizers.Sequence([cut, to_bytes])


def _decoder(variant: Variant) -> Decoder:
    if variant.marks_continuations:
        joined = decoders.WordPiece(prefix=CONTINUATION, cleanup=False)
        if not variant.byte_level:
            return joined
        spaces = decoders.Replace(" ", splitting.BYTE_SPACE)  # a bare space is no letter of a byte
        return decoders.Sequence([joined, spaces, decoders.ByteLevel()])
    if variant.byte_level:
        if not variant.marks_starts:
            return decoders.ByteLevel()
        return decoders.Sequence([decoders.ByteLevel(), decoders.Strip(" ", 1, 0)])
    if not variant.marks_starts:
        return decoders.Fuse()
    return decoders.Sequence(
        [decoders.Replace(MARKER, " "), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    )
