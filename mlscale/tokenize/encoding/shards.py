"""A corpus divided into shards that are encoded one by one, whoever does it."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, TypedDict

from mlscale.tokenize.corpus.read import ONE_BYTE

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from mlscale.tokenize.corpus.read import Corpus, FileForm
    from mlscale.tokenize.encoding.config import Documents

LINE, BLANK_LINE = re.compile(rb"\n"), re.compile(rb"\n[ \t\r]*\n")
BLANK_END = re.compile(rb"\n[ \t\r]*\Z")
WINDOW_BYTES = 1 << 16
SMALL_BYTES = 1 << 20
"""Files below this size are encoded together."""


class Span(TypedDict):
    """Whole documents that follow one another in a source.

    Keys:
        source: A file's path, or a set of the hub.
        begin: Where in the file it begins.
        end: Where it ends; None for all that the source has.
        size: Bytes of the file that it is, packed ones counted as they are; 0 where not known.
        kind: What the file holds, as in `FileForm`, or "hub".
        encoding: Of the file's text.
    """

    source: str
    begin: int
    end: int | None
    size: int
    kind: str
    encoding: str


class Shard(TypedDict):
    """What is encoded and written at once: a span of a large file, or small files together.

    Keys:
        spans: In order.
        size: Of all of them.
    """

    spans: list[Span]
    size: int


def divide(corpus: Corpus, documents: Documents, shard_bytes: int) -> list[Shard]:
    """Return the shards of a corpus, the same for the same files.

    Packed files, tables and sets of the hub are not divided, and neither is a text file that is
    one document.

    Raises:
        UserError: A file is no text, or its encoding cannot be told.
    """
    found: list[Shard] = []
    for path in corpus.paths:
        for span in _spans_of(path, corpus.form(path), documents, shard_bytes):
            if found and _is_small(span, shard_bytes - found[-1]["size"]):
                found[-1]["spans"].append(span)
                found[-1]["size"] += span["size"]
            else:
                found.append({"spans": [span], "size": span["size"]})
    for spec in corpus.hub:
        span = Span(source=spec, begin=0, end=None, size=0, kind="hub", encoding="")
        found.append({"spans": [span], "size": 0})
    return found


def _is_small(span: Span, room_bytes: int) -> bool:
    """Say whether a span is a small file, which goes to what comes before: each shard costs."""
    return span["end"] is None and span["size"] <= min(SMALL_BYTES, room_bytes)


def _spans_of(path: Path, form: FileForm, documents: Documents, shard_bytes: int) -> Iterator[Span]:
    size, begin = path.stat().st_size, 0
    pattern = _end_of_document(form, documents)
    if pattern is None or size <= shard_bytes:
        yield _span(path, form, 0, None, size)
        return
    while begin < size:
        end = _next_end(path, min(begin + shard_bytes, size), pattern)
        yield _span(path, form, begin, end, end - begin)
        begin = end


def _span(path: Path, form: FileForm, begin: int, end: int | None, size: int) -> Span:
    return {
        "source": str(path),
        "begin": begin,
        "end": end,
        "size": size,
        "kind": form.kind,
        "encoding": form.encoding,
    }


def shared_out(missing: Sequence[int], shards: Sequence[Shard], num_shares: int) -> list[list[int]]:
    """Return shards in shares of about one size, neighbors together: they share words.

    Args:
        missing: Numbers of the shards to share out.
        shards: All there are.
        num_shares: How many shares at most; none is empty.
    """
    shares: list[list[int]] = [[] for _ in range(num_shares)]
    sizes = [max(1, shards[number]["size"]) for number in missing]
    total, before = sum(sizes), 0
    for number, size in zip(missing, sizes, strict=True):
        shares[num_shares * (2 * before + size) // (2 * total)].append(number)
        before += size
    return [share for share in shares if share]


def fingerprint(corpus: Corpus) -> list[Any]:
    """Return what tells whether files are as they were: their sizes and times of change."""
    stats = [(path, path.stat()) for path in corpus.paths]
    return [[str(path), stat.st_size, stat.st_mtime_ns] for path, stat in stats]


def _end_of_document(form: FileForm, documents: Documents) -> re.Pattern[bytes] | None:
    """Return what ends a document of a file, None where the file cannot be divided."""
    if form.is_packed or form.encoding not in ONE_BYTE:
        return None
    if form.kind == "records":
        return LINE
    return {"lines": LINE, "blank-lines": BLANK_LINE, "files": None}[documents]


def _next_end(path: Path, position: int, pattern: re.Pattern[bytes]) -> int:
    """Return where the first document ends that ends behind a position, or the file."""
    with path.open("rb") as file:
        file.seek(position)
        held = b""
        while window := file.read(WINDOW_BYTES):
            held += window
            if match := pattern.search(held):
                return position + match.end()
            open_end = BLANK_END.search(held)
            cut = open_end.start() if open_end else len(held)
            position += cut
            held = held[cut:]
        return position + len(held)
