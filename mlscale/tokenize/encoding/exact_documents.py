r"""Split a text file into documents without dropping any of its text.

"a\n\n\nb\n" has the documents "a\n\n\n" and "b\n". Blank lines at the start of a file belong to its
first document.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

import numpy as np

from mlscale.tokenize.encoding.layout import TextLayout
from mlscale.tokenize.encoding.units import TEXT_START_BYTE

BLANK_BYTES = b" \t\r\n"
SEPARATOR_PATTERNS = {
    "lines": re.compile(rb"\n(?:[ \t\r\n]*\n)?"),
    "blank-lines": re.compile(rb"\n[ \t\r\n]*\n"),
}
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
            begin = len(text) - len(text.lstrip(BLANK_BYTES)) if start else 0
            separators = SEPARATOR_PATTERNS[layout.documents].finditer(text, begin)
            if ends := [match.end() for match in separators]:
                text = np.insert(np.frombuffer(text, np.uint8), ends, later_start[0]).tobytes()
        yield start + text
        start = b""
    if pending:
        yield start + pending
