r"""Decide how text files become documents, from the options and from a tokenizer's vocabulary.

By default, a file gets the IDs that the tokenizer gives its whole text, and blank lines end its
documents. If the tokens of a short text have no newline, as with BERT and T5, newlines become
spaces instead.

Shape suffixes: V token IDs.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from mlscale.tokenize.encoding.config import DocumentBoundary, EncodeConfig, NewlineMode
from mlscale.tokenize.tokenizer.vocabulary import to_byte_level

if TYPE_CHECKING:
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream


@dataclass(frozen=True, slots=True)
class TextLayout:
    """How the text files of a corpus are read.

    Attributes:
        documents: The boundary between documents.
        line_ends: Handling of newlines; "auto" replaces them in text files, but not in records.
        converts_cr: Whether "exact" converts CRLF to LF, because the tokenizer has no CR.
        joins_documents: Whether the documents of a file are encoded as one text.
    """

    documents: DocumentBoundary
    line_ends: NewlineMode
    converts_cr: bool = False
    joins_documents: bool = False

    @property
    def keeps_separators(self) -> bool:
        """Whether a file has several documents, which end with the whitespace between them."""
        return self.line_ends == "exact" and self.documents != "files"


def resolve_text_layout(
    config: EncodeConfig, tokenizer: Tokenizer, stream: TokenStream
) -> TextLayout:
    """Return the layout that the options ask for, or by default the most faithful one."""
    is_exact = config.line_ends == "exact" or (
        config.line_ends == "auto" and tokenizer.spaces == "code"
    )
    documents = config.documents
    if documents == "auto":
        documents = "files" if is_exact else "blank-lines"
    if config.line_ends in ("space", "keep"):
        return TextLayout(documents, config.line_ends)
    if stream != "kept" or config.flota is not None or not _has_char(tokenizer, "\n"):
        return TextLayout(documents, "exact" if is_exact else "auto")
    converts_cr = not is_exact and not _has_char(tokenizer, "\r")
    return TextLayout(documents, "exact", converts_cr, joins_documents=not config.append_eos)


def count_char_in_tokens(tokenizer: Tokenizer, char: str) -> NDArray[np.uint16]:
    """Return the (V,) number of times that an ASCII control character occurs in each token."""
    vocabulary = tokenizer.vocabulary
    spelling = to_byte_level(char) if tokenizer.byte_level else char
    count_V = np.zeros(max(vocabulary.values()) + 1, np.uint16)
    for token in [token for token in vocabulary if spelling in token]:
        count_V[vocabulary[token]] = token.count(spelling)
    if (byte_token := f"<0x{ord(char):02X}>") in vocabulary:
        count_V[vocabulary[byte_token]] = 1
    for token_id, added in tokenizer.backend.get_added_tokens_decoder().items():
        if added.content != byte_token:
            count_V[token_id] = added.content.count(char)
    return count_V


def _has_char(tokenizer: Tokenizer, char: str) -> bool:
    """Return whether a character reaches the tokens, which a normalizer can also prevent."""
    ids = tokenizer.backend.encode(f"a{char}a{char}\na", add_special_tokens=False).ids
    return bool(count_char_in_tokens(tokenizer, char)[ids].any())
