r"""Split a text file into documents without dropping any of its text.

"a\n\n\nb\n" has the documents "a\n\n\n" and "b\n". Blank lines at the start of a file belong to its
first document.

Shape suffixes: N bytes; L newlines.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np
from numpy.typing import NDArray

from mlscale.tokenize.encoding.config import DocumentBoundary
from mlscale.tokenize.encoding.layout import TextLayout
from mlscale.tokenize.encoding.units import TEXT_START_BYTE

BLANK_BYTES = b" \t\r\n"
NEWLINE = ord("\n")
DOCUMENT_START_BYTE = b"\xfd"
"""Starts a document that is encoded together with the one before it; it never occurs in UTF-8."""


def iter_exact_documents(
    blocks: Iterable[str], layout: TextLayout, *, is_file_start: bool = True
) -> Iterator[bytes]:
    """Yield the documents of a text file, or of a part of it, in blocks of any size."""
    later_start = DOCUMENT_START_BYTE if layout.joins_documents else TEXT_START_BYTE
    start = TEXT_START_BYTE if is_file_start else later_start
    pending = b""
    for block in blocks:
        data = pending + (block.replace("\r\n", "\n") if layout.converts_cr else block).encode()
        text = data.rstrip(BLANK_BYTES)  # a separator can continue in the next block
        pending = data[len(text) :]
        if not text:
            continue
        if layout.keeps_separators:
            starts = _find_document_starts(text, layout.documents)
            if start:  # The blank lines before a file's first text end no document.
                starts = starts[starts > len(text) - len(text.lstrip(BLANK_BYTES))]
            text = np.insert(np.frombuffer(text, np.uint8), starts, later_start[0]).tobytes()
        yield start + text
        start = b""
    if pending:
        yield start + pending


def _find_document_starts(text: bytes, documents: DocumentBoundary) -> NDArray[np.intp]:
    """Return the offsets of the lines that start a document, in a text that ends with no blank."""
    # Without its other whitespace, a blank line is two newlines in a row.
    visible_N = np.frombuffer(text.translate(None, b" \t\r"), np.uint8)
    newline_L = np.flatnonzero(visible_N == NEWLINE)
    is_end_L = visible_N[newline_L + 1] != NEWLINE
    if documents == "blank-lines":
        is_end_L &= visible_N[newline_L - 1] == NEWLINE
    return np.flatnonzero(np.frombuffer(text, np.uint8) == NEWLINE)[is_end_L] + 1
