"""Encoding worker: reads, encodes and writes shards one at a time.

Before encoding, each document is prefixed with the text start byte and its newlines are handled.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from mlscale.core.config.serialization import from_dict
from mlscale.core.data.corpus.config import TextReadOptions
from mlscale.core.data.corpus.records import (
    READ_CHUNK_BYTES,
    iter_hub_texts,
    iter_jsonl_texts,
    iter_line_blocks,
    iter_table_texts,
    iter_utf8_chunks,
)
from mlscale.core.data.text_files import TextFile
from mlscale.core.engine.jobs import Progress, Record
from mlscale.core.errors import UserError
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.tokenize.encoding.added_tokens import AddedTokenEncoder
from mlscale.tokenize.encoding.chunk_encoder import find_chunk_split_point
from mlscale.tokenize.encoding.config import DocumentBoundary, EncodeConfig, NewlineMode
from mlscale.tokenize.encoding.exact_documents import DOCUMENT_START_BYTE, iter_exact_documents
from mlscale.tokenize.encoding.joined_documents import JoinedDocumentEncoder
from mlscale.tokenize.encoding.layout import TextLayout
from mlscale.tokenize.encoding.selection import (
    MAX_SAMPLE_BYTES,
    WholeTextEncoder,
    is_exact_on_sample,
    make_bulk_encoder,
)
from mlscale.tokenize.encoding.shards import CorpusShard, SourceSpan, read_margins
from mlscale.tokenize.encoding.token_codes import (
    BulkEncoder,
    TokenCodes,
    get_eos_code,
    insert_eos_tokens,
)
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.encoding.word_encoder import is_plain_variant
from mlscale.tokenize.encoding.writing import ShardWriter
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

DOCUMENT_SEPARATORS = {
    "lines": re.compile(rb"\n(?:[ \t]*\n)*"),
    "blank-lines": re.compile(rb"\n[ \t\n]*\n"),
    "files": None,
}
"""Pattern that separates two documents in a text file, for each `--documents` mode."""
INITIAL_DOCUMENT_SEPARATORS = {"lines": b"\n", "blank-lines": b"\n\n", "files": TEXT_START_BYTE}
"""Separator prepended to a file so that its first document is treated like the others."""


def encode_shards(
    payload: Mapping[str, Any], finished: Sequence[Record], tokenizer: Tokenizer | None = None
) -> Iterator[Record | Progress]:
    """Encode the unfinished corpus shards assigned to a worker and write their token codes.

    `tokenizer` is the payload's tokenizer, if this process has already loaded it.

    Yields:
        Periodic progress in bytes read, and one record per written shard.
    """
    config = from_dict(EncodeConfig, payload["config"], where="the job")
    if not config.words:  # The encoder is then fast enough for page faults to matter.
        keep_freed_memory()
    tokenizer = tokenizer or load_tokenizer(config.tokenizer)
    encoder = _ShardEncoder(config, tokenizer, payload["stream"], payload.get("eos_id"))
    layout = TextLayout(**payload["layout"])
    finished_shards = {record["stretch"] for record in finished}
    for index, shard in payload["shards"]:
        if index not in finished_shards:
            writer = ShardWriter(
                Path(payload["folder"]),
                index,
                whole_documents=config.format == "parquet",
                words=config.words,
            )
            reader = _ShardReader(config, index, shard, layout)
            yield from encoder.encode(reader, writer)


class _ShardReader:
    """Iterator over a shard's documents that counts and hashes their text.

    Attributes:
        index: Index of the shard.
        layout: How text files are read.
        num_bytes: Bytes of text yielded so far.
        num_read: Bytes read from the shard's files so far.
        num_replaced: Newlines in text files that were replaced with spaces so far.
        digest: Running SHA-256 hash of the text.
    """

    def __init__(
        self,
        config: EncodeConfig,
        index: int,
        shard: CorpusShard,
        layout: TextLayout,
    ) -> None:
        self._config = config
        self.layout = layout
        self._shard = shard
        self.index = index
        self.num_bytes = 0
        self.num_read = 0
        self.num_replaced = 0
        self.digest = hashlib.sha256()

    def __iter__(self) -> Iterator[bytes]:
        config = self._config
        for data in read_shard(
            self._shard,
            rules=config.rules,
            column=config.text_column,
            layout=self.layout,
            on_progress=self._on_progress,
            on_replace=self._on_replace,
            trim_records=config.trim_records,
        ):
            # NumPy counts several times faster than `bytes.count`.
            is_text = np.frombuffer(data, np.uint8) < DOCUMENT_START_BYTE[0]
            self.num_bytes += int(np.count_nonzero(is_text))
            self.digest.update(data.replace(DOCUMENT_START_BYTE, TEXT_START_BYTE))
            yield data

    @property
    def joins_documents(self) -> bool:
        """Whether the shard has a text file whose documents are encoded as one text."""
        has_text = any(span["kind"] == "text" for span in self._shard["spans"])
        return has_text and self.layout.joins_documents

    def read_margins(self) -> tuple[bytes, bytes]:
        """Return the text before and after the shard, if it starts or ends inside a text file."""
        span = self._shard["spans"][0]  # Any others are whole files.
        if span["kind"] != "text" or span["end"] is None:
            return b"", b""
        read = partial(read_margins, Path(span["source"]), span["encoding"], layout=self.layout)
        return read(span["begin"])[0], read(span["end"])[1]

    def _on_progress(self, num_read: int) -> None:
        self.num_read = num_read

    def _on_replace(self, num_newlines: int) -> None:
        self.num_replaced += num_newlines


class _ShardEncoder:
    """Encoder of shards, which checks its bulk encoder on the first texts of each shard."""

    def __init__(
        self, config: EncodeConfig, tokenizer: Tokenizer, stream: TokenStream, eos_id: int | None
    ) -> None:
        self._config = config
        self._tokenizer = tokenizer
        self._stream = stream
        self._eos_id = eos_id
        self._encoder: BulkEncoder | None = None

    def encode(self, texts: _ShardReader, writer: ShardWriter) -> Iterator[Record | Progress]:
        """Encode and write one shard, yielding progress and then its record."""
        unk_id = self._tokenizer.unk_id
        eos_id = self._eos_id
        documents = tokens = words = unknown = 0
        for codes in self._encode_documents(texts):
            if self._config.words:
                words += int(np.count_nonzero(codes.word_starts()))
            if unk_id is not None:
                unknown += int(np.count_nonzero(codes.ids() == unk_id))
            if eos_id is not None:
                codes = insert_eos_tokens(codes, eos_id, is_first=not documents)
            writer.add(codes)
            documents += len(codes.starts_S)
            tokens += len(codes.codes_T)
            is_slow = isinstance(self._encoder, WholeTextEncoder)
            yield Progress({"stretch": texts.index, "bytes_read": texts.num_read, "slow": is_slow})
        if eos_id is not None and documents:
            last = np.array([get_eos_code(eos_id)], np.uint32)
            writer.add(TokenCodes(last, np.zeros(0, np.int64)))
            tokens += 1
        writer.close()
        yield {
            "stretch": texts.index,
            "files": writer.num_files,
            "documents": documents,
            "tokens": tokens,
            "words": words,
            "unknown_tokens": unknown,
            "text_bytes": texts.num_bytes,
            "replaced_newlines": texts.num_replaced,
            "text_sha256": texts.digest.hexdigest(),
        }

    def _encode_documents(self, texts: _ShardReader) -> Iterator[TokenCodes]:
        blocks = iter(texts)
        first = next(blocks, None)
        if first is None:
            return
        encoder = self._select_encoder(first[:MAX_SAMPLE_BYTES].replace(DOCUMENT_START_BYTE, b""))
        blocks = chain([first], blocks)
        if texts.joins_documents:
            yield from self._joiner.encode(blocks, encoder.encode_bytes, *texts.read_margins())
            return
        if not is_plain_variant(self._tokenizer):
            blocks = _align_blocks(blocks, partial(self._find_split_point, encoder))
        yield from map(encoder.encode_bytes, blocks)

    @cached_property
    def _joiner(self) -> JoinedDocumentEncoder:
        return JoinedDocumentEncoder(self._tokenizer)

    def _select_encoder(self, sample: bytes) -> BulkEncoder:
        tokenizer = self._tokenizer
        stream = self._stream
        config = self._config
        if self._encoder is None or not is_exact_on_sample(
            self._encoder, tokenizer, stream, sample, max_pieces=config.flota
        ):
            self._encoder = make_bulk_encoder(
                tokenizer, stream, max_pieces=config.flota, needs_words=config.words, sample=sample
            )
        return self._encoder

    def _find_split_point(self, encoder: BulkEncoder, data: bytes) -> int:
        """Return an offset at which a part of one document can be split, or -1."""
        if isinstance(encoder, AddedTokenEncoder):
            return encoder.find_split_point(data)
        if isinstance(encoder, WholeTextEncoder):
            return -1
        return find_chunk_split_point(data, self._tokenizer)


def _align_blocks(
    parts: Iterable[bytes], find_split_point: Callable[[bytes], int]
) -> Iterator[bytes]:
    """Regroup blocks of text so that a document is split only where the encoder can continue it."""
    pending: list[bytes] = []
    for part in parts:
        split = part.rfind(TEXT_START_BYTE)
        if split < 0:
            split = find_split_point(part)
        if split >= 0 and (block := b"".join([*pending, part[:split]])):
            yield block
            pending = [part[split:]]
        else:
            pending.append(part)
    if block := b"".join(pending):
        yield block


def iter_text_documents(
    blocks: Iterable[str],
    documents: DocumentBoundary,
    line_ends: NewlineMode,
    on_replace: Callable[[int], None] = lambda _: None,
) -> Iterator[bytes]:
    """Yield a text file's documents in blocks; a document may span several blocks.

    Blank lines never form a document. Newlines within a document are handled according to
    `line_ends`, and trailing ones are dropped. `on_replace` receives the number of newlines in
    each block that became spaces.
    """
    separator = DOCUMENT_SEPARATORS[documents]
    pending = INITIAL_DOCUMENT_SEPARATORS[documents]
    for block in blocks:
        data = block.encode()
        data = pending + (data.replace(b"\r\n", b"\n") if b"\r" in data else data)
        text = data.rstrip(b" \t\n")
        if text in (b"", TEXT_START_BYTE):
            pending = data
            continue
        pending = data[len(text) :]
        if separator is not None:
            text = separator.sub(TEXT_START_BYTE, text)
        if line_ends != "keep":
            on_replace(int(np.count_nonzero(np.frombuffer(text, np.uint8) == ord("\n"))))
            text = text.replace(b"\n", b" ")
        yield text
    last = pending.partition(b"\n")[0]  # trailing whitespace of the last non-blank line
    if last and not last.startswith(TEXT_START_BYTE):
        yield last


def iter_record_documents(
    texts: Iterable[str], line_ends: NewlineMode, *, trim: bool = False
) -> Iterator[bytes]:
    """Yield the texts of records as blocks of documents, skipping empty ones.

    A text is unchanged unless `trim` is set or `line_ends` is "space".
    """
    buffer: list[bytes] = []
    size = 0
    for text in texts:
        data = text.encode(errors="replace")
        if trim or line_ends == "space":
            data = data.replace(b"\r\n", b"\n").rstrip(b"\n")
        if data:
            buffer.append(
                TEXT_START_BYTE + (data.replace(b"\n", b" ") if line_ends == "space" else data)
            )
            size += len(data)
        if size >= READ_CHUNK_BYTES:
            yield b"".join(buffer)
            buffer = []
            size = 0
    if buffer:
        yield b"".join(buffer)


def read_shard(
    shard: CorpusShard,
    *,
    rules: TextReadOptions,
    column: str,
    layout: TextLayout,
    on_progress: Callable[[int], None],
    on_replace: Callable[[int], None] = lambda _: None,
    trim_records: bool = False,
) -> Iterator[bytes]:
    """Yield a shard's documents in blocks, reporting the bytes read to `on_progress`.

    See `iter_text_documents` for `on_replace`.

    Raises:
        UserError: A source is unreadable or is not text.
    """
    offset = 0
    buffer = b""
    line_ends = layout.line_ends
    from_records = partial(iter_record_documents, line_ends=line_ends, trim=trim_records)

    def from_text(file: TextFile, on_read: Callable[[int], None]) -> Iterator[bytes]:
        convert_cr = line_ends != "exact" or layout.converts_cr
        chunks = iter_utf8_chunks(file, on_read, convert_cr=convert_cr)
        blocks = iter_line_blocks(chunks, rules, file.name)
        if line_ends == "exact":
            return iter_exact_documents(blocks, layout, is_file_start=not file.begin)
        return iter_text_documents(blocks, layout.documents, line_ends, on_replace)

    for span in shard["spans"]:

        def on_span_progress(num_read: int, offset: int = offset) -> None:
            on_progress(offset + num_read)

        for part in _read_span(span, rules, column, from_records, from_text, on_span_progress):
            buffer += part
            if len(buffer) >= READ_CHUNK_BYTES:  # batch small files to amortize overhead
                yield buffer
                buffer = b""
        offset += span["size"]
    if buffer:
        yield buffer


def _read_span(
    span: SourceSpan,
    rules: TextReadOptions,
    column: str,
    from_records: Callable[[Iterable[str]], Iterator[bytes]],
    from_text: Callable[[TextFile, Callable[[int], None]], Iterator[bytes]],
    on_progress: Callable[[int], None],
) -> Iterator[bytes]:
    source = span["source"]
    kind = span["kind"]
    if kind == "hub":
        yield from from_records(iter_hub_texts(source, column))
        return
    path = Path(source)
    if kind == "table":
        texts = iter_table_texts(path, column, rules.errors, on_progress)
        yield from from_records(texts)
        return

    def read(file: TextFile) -> Iterator[bytes]:
        if kind == "records":
            return from_records(iter_jsonl_texts(file, column, on_progress))
        return from_text(file, on_progress)

    begin, end = span["begin"], span["end"]
    part = TextFile(path, source, span["encoding"], errors=rules.errors, begin=begin, end=end)
    try:
        yield from read(part)
    except UserError:
        if begin:  # reread from the start, so that the error has absolute positions
            for _ in read(replace(part, begin=0, end=None)):
                pass
        raise
