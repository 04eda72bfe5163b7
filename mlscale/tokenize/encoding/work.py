"""What a process does: reads shards, encodes them, and writes each before it takes the next.

Texts are made ready first: START in front of each document, line ends dealt with.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.config import from_dict
from mlscale.core.data.text_files import TextFile
from mlscale.core.engine.jobs import Progress
from mlscale.core.errors import UserError
from mlscale.tokenize.corpus.records import (
    CHUNK_BYTES,
    chunks_of,
    hub_texts,
    line_texts,
    table_texts,
    whole_lines,
)
from mlscale.tokenize.encoding.choose import coder_for
from mlscale.tokenize.encoding.config import EncodeConfig
from mlscale.tokenize.encoding.cutting import START
from mlscale.tokenize.encoding.word_encoder import knows_units
from mlscale.tokenize.encoding.writing import PartWriter
from mlscale.tokenize.tokenizer.loading import load_tokenizer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from mlscale.core.engine.jobs import Record
    from mlscale.tokenize.corpus.config import Rules
    from mlscale.tokenize.encoding.coded import Coder
    from mlscale.tokenize.encoding.config import Documents, LineEnds
    from mlscale.tokenize.encoding.shards import Shard, Span

BETWEEN = {
    "lines": re.compile(rb"\n(?:[ \t]*\n)*"),
    "blank-lines": re.compile(rb"\n(?:[ \t]*\n)+"),
    "files": None,
}
"""What is between two documents of a text file."""
FIRST = {"lines": b"\n", "blank-lines": b"\n\n", "files": START}
"""What stands for that in front of the first."""


def encode_shards(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress]:
    """Encode the shards of a job that are not finished.

    Yields:
        The bytes read of a shard, now and then, and a record of each that is written.
    """
    config = from_dict(EncodeConfig, payload["config"], where="the job")
    tokenizer = load_tokenizer(config.tokenizer)
    coder = coder_for(tokenizer, payload["stream"], max_pieces=config.flota)
    done = {record["stretch"] for record in finished}
    for number, shard in payload["shards"]:
        if number in done:
            continue
        texts = _Texts(config, number, shard)
        parts = texts if knows_units(tokenizer) else _whole(texts)
        writer = PartWriter(Path(payload["folder"]), number)
        yield from _encode(coder, parts, writer, texts, tokenizer.unk_id)


class _Texts:
    """The documents of a shard, counted and hashed on the way.

    Attributes:
        number: Of the shard.
        num_bytes: Of text so far.
        num_read: Bytes of the shard's file so far.
        digest: Of the text.
    """

    def __init__(self, config: EncodeConfig, number: int, shard: Shard) -> None:
        self._config, self._shard = config, shard
        self.number = number
        self.num_bytes, self.num_read = 0, 0
        self.digest = hashlib.sha256()

    def __iter__(self) -> Iterator[bytes]:
        config = self._config
        for data in read_shard(
            self._shard,
            rules=config.rules,
            column=config.column,
            documents=config.documents,
            line_ends=config.line_ends,
            tell=self._told,
        ):
            self.num_bytes += len(data) - data.count(START)
            self.digest.update(data)
            yield data

    def _told(self, num_read: int) -> None:
        self.num_read = num_read


def _whole(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yield documents again so that none goes on from part to part."""
    held = b""
    for part in parts:
        held += part
        cut = held.rfind(START)
        if cut > 0:
            yield held[:cut]
            held = held[cut:]
    if held:
        yield held


def _encode(
    coder: Coder, parts: Iterable[bytes], writer: PartWriter, texts: _Texts, unk_id: int | None
) -> Iterator[Record | Progress]:
    documents = tokens = words = unknown = 0
    for part in parts:
        found = coder.code(part)
        writer.add(found)
        documents += len(found.starts_S)
        tokens += len(found.codes_T)
        words += int(found.word_starts().sum())
        unknown += 0 if unk_id is None else int((found.ids() == unk_id).sum())
        yield Progress({"stretch": texts.number, "bytes_read": texts.num_read})
    writer.close()
    yield {
        "stretch": texts.number,
        "files": writer.num_files,
        "documents": documents,
        "tokens": tokens,
        "words": words,
        "unknown_tokens": unknown,
        "text_bytes": texts.num_bytes,
        "text_sha256": texts.digest.hexdigest(),
    }


def documents_in(
    blocks: Iterable[str], documents: Documents, line_ends: LineEnds
) -> Iterator[bytes]:
    """Yield the documents of a text file; one may go on from part to part.

    Args:
        blocks: Whole lines.
        documents: What a document is. Lines that are blank are none.
        line_ends: What becomes of line ends inside a document; those at its end are dropped.
    """
    between = BETWEEN[documents]
    held = FIRST[documents]
    for block in blocks:
        data = held + block.encode().replace(b"\r\n", b"\n")
        text = data.rstrip(b" \t\n")
        if text in (b"", START):
            held = data
            continue
        held = data[len(text) :]
        yield _parted(text, between, line_ends)
    last = held.partition(b"\n")[0]  # what is left of the last line that is not blank
    if last and not last.startswith(START):
        yield last


def _parted(text: bytes, between: re.Pattern[bytes] | None, line_ends: LineEnds) -> bytes:
    if between is not None:
        text = between.sub(START, text)
    return text.replace(b"\n", b" ") if line_ends == "space" else text


def documents_of_records(texts: Iterable[str], line_ends: LineEnds) -> Iterator[bytes]:
    """Yield records' texts, many together; empty ones are left out."""
    held: list[bytes] = []
    size = 0
    for text in texts:
        data = text.encode(errors="replace").replace(b"\r\n", b"\n").rstrip(b"\n")
        if data:
            held.append(START + (data.replace(b"\n", b" ") if line_ends == "space" else data))
            size += len(data)
        if size >= CHUNK_BYTES:
            yield b"".join(held)
            held, size = [], 0
    if held:
        yield b"".join(held)


def read_shard(
    shard: Shard,
    *,
    rules: Rules,
    column: str,
    documents: Documents,
    line_ends: LineEnds,
    tell: Callable[[int], None],
) -> Iterator[bytes]:
    """Yield the documents of a shard.

    Args:
        shard: What to read.
        rules: What text has to be like.
        column: Where records have their text.
        documents: What a text file's documents are.
        line_ends: What becomes of line ends inside them.
        tell: Called with how many bytes of the shard were read.

    Raises:
        UserError: It cannot be read or is no text.
    """
    before, held = 0, b""
    for span in shard["spans"]:

        def told(done: int, before: int = before) -> None:
            tell(before + done)

        for part in _of_span(span, rules, column, documents, line_ends, told):
            held += part
            if len(held) >= CHUNK_BYTES:  # small files together take as long as a large one
                yield held
                held = b""
        before += span["size"]
    if held:
        yield held


def _of_span(
    span: Span,
    rules: Rules,
    column: str,
    documents: Documents,
    line_ends: LineEnds,
    tell: Callable[[int], None],
) -> Iterator[bytes]:
    source, kind = span["source"], span["kind"]
    if kind == "hub":
        yield from documents_of_records(hub_texts(source, column), line_ends)
        return
    path = Path(source)
    if kind == "table":
        texts = table_texts(path, column, rules.errors, tell)
        yield from documents_of_records(texts, line_ends)
        return

    def read(file: TextFile) -> Iterator[bytes]:
        if kind == "records":
            return documents_of_records(line_texts(file, column, tell), line_ends)
        return documents_in(whole_lines(chunks_of(file, tell), rules, source), documents, line_ends)

    begin, end = span["begin"], span["end"]
    part = TextFile(path, source, span["encoding"], errors=rules.errors, begin=begin, end=end)
    try:
        yield from read(part)
    except UserError:
        if begin:  # say it again with the line or byte counted from the file's beginning
            for _ in read(replace(part, begin=0, end=None)):
                pass
        raise
