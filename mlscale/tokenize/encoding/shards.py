"""Splitting of a corpus into shards that workers can encode independently."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, TypedDict

from mlscale.core.data.corpus.formats import CorpusFileFormat
from mlscale.core.data.corpus.read import Corpus
from mlscale.core.system.encodings import UTF8_ENCODINGS, is_seekable_encoding
from mlscale.tokenize.encoding.config import DocumentBoundary
from mlscale.tokenize.encoding.cuts import TextCutter
from mlscale.tokenize.encoding.exact_documents import BLANK_BYTES
from mlscale.tokenize.encoding.layout import TextLayout

NEWLINE_PATTERN = re.compile(rb"\n")
BLANK_LINE_PATTERN = re.compile(rb"\n[ \t\r]*\n")
TRAILING_BLANK_PATTERN = re.compile(rb"\n[ \t\r]*\Z")
SEPARATOR_SCAN_BYTES = 1 << 16
MARGIN_BYTES = 1 << 14
"""A shard inside a file is encoded with this much text on each side, whose tokens are dropped."""
MAX_MERGED_FILE_BYTES = 1 << 20
"""Files up to this size are merged into a shared shard."""


class SourceSpan(TypedDict):
    """Contiguous range of whole documents in one corpus source.

    Attributes:
        source: File path or Hub dataset spec.
        begin: Start offset in bytes.
        end: End offset in bytes, or None for the whole source.
        size: Size on disk in bytes (compressed, if applicable), or 0 if unknown.
        kind: File kind as in `CorpusFileFormat`, or "hub".
        encoding: Text encoding of the file.
    """

    source: str
    begin: int
    end: int | None
    size: int
    kind: str
    encoding: str


class CorpusShard(TypedDict):
    """Unit of encoding work: one span of a large file, or several small files.

    Attributes:
        spans: The shard's spans, in corpus order.
        size: Total size of the spans in bytes.
    """

    spans: list[SourceSpan]
    size: int


def split_into_shards(
    corpus: Corpus, layout: TextLayout, shard_bytes: int, cutter: TextCutter | None = None
) -> list[CorpusShard]:
    """Split a corpus into shards deterministically.

    Compressed files, tables, Hub datasets and single-document text files are not split. With a
    `cutter`, a text file is split only where `read_margins` finds cuts on both sides.

    Raises:
        UserError: A file is not text, or its encoding cannot be detected.
    """
    shards: list[CorpusShard] = []
    for path in corpus.paths:
        for span in _iter_file_spans(path, corpus.get_format(path), layout, shard_bytes, cutter):
            if shards and _fits_previous_shard(span, shard_bytes - shards[-1]["size"]):
                shards[-1]["spans"].append(span)
                shards[-1]["size"] += span["size"]
            else:
                shards.append({"spans": [span], "size": span["size"]})
    for spec in corpus.hub:
        span = SourceSpan(source=spec, begin=0, end=None, size=0, kind="hub", encoding="")
        shards.append({"spans": [span], "size": 0})
    return shards


def _fits_previous_shard(span: SourceSpan, remaining_bytes: int) -> bool:
    """Return whether a span is a small file to append to the previous shard, saving overhead."""
    return span["end"] is None and span["size"] <= min(MAX_MERGED_FILE_BYTES, remaining_bytes)


def _iter_file_spans(
    path: Path,
    file_format: CorpusFileFormat,
    layout: TextLayout,
    shard_bytes: int,
    cutter: TextCutter | None,
) -> Iterator[SourceSpan]:
    size = path.stat().st_size
    begin = 0
    pattern = _get_document_separator(file_format, layout.documents)
    if pattern is None or size <= shard_bytes:
        yield _make_span(path, file_format, 0, None, size)
        return
    end = 0
    while end < size:
        end = _find_next_document_end(path, min(end + shard_bytes, size), pattern)
        if layout.keeps_separators and file_format.kind == "text":
            end = _skip_blank_lines(path, end)
            if (
                cutter
                and end < size
                and not _has_cuts(path, file_format.encoding, end, layout, cutter)
            ):
                continue
        yield _make_span(path, file_format, begin, end, end - begin)
        begin = end


def read_margins(path: Path, encoding: str, offset: int, layout: TextLayout) -> tuple[bytes, bytes]:
    """Return the UTF-8 text before and after an offset. Its far ends may have broken characters."""
    begin = max(0, offset - MARGIN_BYTES)
    with path.open("rb") as file:
        file.seek(begin)
        before = file.read(offset - begin)
        after = file.read(MARGIN_BYTES)
    if not begin:
        before = before.removeprefix(codecs.BOM_UTF8)

    def convert(data: bytes) -> bytes:
        text = data.decode("utf-8" if encoding in UTF8_ENCODINGS else encoding, "replace")
        return (text.replace("\r\n", "\n") if layout.converts_cr else text).encode()

    return convert(before), convert(after)


def _has_cuts(
    path: Path, encoding: str, offset: int, layout: TextLayout, cutter: TextCutter
) -> bool:
    """Return whether the tokens at an offset depend only on its margins."""
    before, after = read_margins(path, encoding, offset, layout)
    text = before + after
    has_start = offset <= MARGIN_BYTES
    has_end = offset + MARGIN_BYTES >= path.stat().st_size
    return (has_start or cutter.has_cut(text, 0, len(before))) and (
        has_end or cutter.has_cut(text, len(before), len(text))
    )


def _make_span(
    path: Path, file_format: CorpusFileFormat, begin: int, end: int | None, size: int
) -> SourceSpan:
    return {
        "source": str(path),
        "begin": begin,
        "end": end,
        "size": size,
        "kind": file_format.kind,
        "encoding": file_format.encoding,
    }


def assign_shards_to_workers(
    missing: Sequence[int], shards: Sequence[CorpusShard], num_workers: int
) -> list[list[int]]:
    """Partition the shard indices `missing` into at most `num_workers` groups of similar size.

    Adjacent shards stay together, because they tend to share words. No group is empty.
    """
    groups: list[list[int]] = [[] for _ in range(num_workers)]
    sizes = [max(1, shards[index]["size"]) for index in missing]
    total = sum(sizes)
    before = 0
    for index, size in zip(missing, sizes, strict=True):
        groups[num_workers * (2 * before + size) // (2 * total)].append(index)
        before += size
    return [group for group in groups if group]


def fingerprint_corpus(corpus: Corpus, *, with_times: bool) -> list[Any]:
    """Return the path and size of each corpus file, and optionally its modification time."""
    stats = [(str(path), path.stat()) for path in corpus.paths]
    if with_times:
        return [[name, stat.st_size, stat.st_mtime_ns] for name, stat in stats]
    return [[name, stat.st_size] for name, stat in stats]


def _get_document_separator(
    file_format: CorpusFileFormat, documents: DocumentBoundary
) -> re.Pattern[bytes] | None:
    """Return the pattern that ends a document, or None if the file cannot be split."""
    if file_format.is_compressed or not is_seekable_encoding(file_format.encoding):
        return None
    if file_format.kind == "records":
        return NEWLINE_PATTERN
    return {"lines": NEWLINE_PATTERN, "blank-lines": BLANK_LINE_PATTERN, "files": None}[documents]


def _skip_blank_lines(path: Path, position: int) -> int:
    """Return the offset of the first line from `position` on that is not blank."""
    with path.open("rb") as file:
        file.seek(position)
        while (line := file.readline(SEPARATOR_SCAN_BYTES)) and not line.strip(BLANK_BYTES):
            position += len(line)
    return position


def _find_next_document_end(path: Path, position: int, pattern: re.Pattern[bytes]) -> int:
    """Return the offset of the first document end after `position`, or the end of the file."""
    with path.open("rb") as file:
        file.seek(position)
        buffer = b""
        while window := file.read(SEPARATOR_SCAN_BYTES):
            buffer += window
            if match := pattern.search(buffer):
                return position + match.end()
            open_end = TRAILING_BLANK_PATTERN.search(buffer)
            consumed = open_end.start() if open_end else len(buffer)
            position += consumed
            buffer = buffer[consumed:]
        return position + len(buffer)
