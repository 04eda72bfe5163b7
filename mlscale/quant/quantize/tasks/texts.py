"""Read the unlabeled texts of `--task`: plain text, or the texts of a table or a labeled file."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, cast

from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.labeled.column_names import NORMALIZED_KNOWN_COLUMNS
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.data.labeled.registry import detect_file_format, has_labeled_lines
from mlscale.core.data.source import hash_texts
from mlscale.core.data.text_files import TextFile, detect_text_file, read_text_file
from mlscale.quant.calibration.conversations import describe_rendering, iter_rendered_records
from mlscale.quant.calibration.dataset_reader import DatasetReader, name_text_roles
from mlscale.quant.calibration.sequences import get_content_length
from mlscale.quant.calibration.text import get_special_token_ids, is_table_file
from mlscale.quant.quantize.tasks.labeled import read_line_examples
from mlscale.quant.quantize.tasks.spool import iter_chunks

NUM_INSPECTED_CHARS = 4096
BLOCK_CHARS = 1 << 16
"""Running text is tokenized in blocks, so that memory does not grow with its length."""
CONTEXT_CHARS = 64
UP_TO_LAST_WORD_GAP = re.compile(r".*\w(?= \w)", re.DOTALL)


def is_plain_text(path: Path, columns: ColumnSelection) -> bool:
    """Return whether a file is not a table, whatever commas and quotes it contains.

    A file without a table's extension is still a table if its first line is a header, such as
    `id,text`, or a JSON object.
    """
    if is_table_file(path) or not path.is_file() or (columns.text and not columns.is_optional):
        return False
    first = read_text_file(path, NUM_INSPECTED_CHARS)[0].partition("\n")[0]
    cells = re.split(r"[,;\t]", first.strip())
    is_header = (
        len(cells) > 1
        and not any(" " in cell for cell in cells)
        and not NORMALIZED_KNOWN_COLUMNS.isdisjoint(map(normalize_column_name, cells))
    )
    return not is_header and not re.match(r'\s*\{\s*"[^"]*"\s*:', first)


def is_running_text(path: Path, columns: ColumnSelection) -> bool:
    """Return whether a file is plain text without labels, unlike a CoNLL or fastText file."""
    if not is_plain_text(path, columns):
        return False
    lines = read_text_file(path, NUM_INSPECTED_CHARS)[0].split("\n")[:-1]
    return not has_labeled_lines(path, lines)


def iter_texts(reader: DatasetReader, tokenizer: Any) -> Iterator[tuple[str, ...]]:
    """Yield the text or the pair of texts of each line or row. Conversations are rendered."""
    for shard in reader.shards:
        yield from iter_shard_texts(shard, reader, tokenizer)


def iter_shard_texts(
    shard: Path, reader: DatasetReader, tokenizer: Any
) -> Iterator[tuple[str, ...]]:
    """Like `iter_texts`, but for one file."""
    if is_running_text(shard, reader.columns):
        yield from zip(reader.iter_lines(shard))
    elif is_plain_text(shard, reader.columns):
        reader.add_notes([f"{shard}: the labels are not used"])
        rows = read_line_examples(shard, reader, detect_file_format(shard))
        yield from ((row.text,) for row in rows if row.text)
    else:
        with reader.open(shard, reads_all=True) as opened:
            if records := opened.find_records():
                reader.add_notes([describe_rendering(records, opened, tokenizer)])
                yield from zip(iter_rendered_records(opened.table, records, reader, tokenizer))
                return
            columns = name_text_roles(reader.resolve_texts(opened))
            for _, cells in reader.iter_rows(opened.table, columns, list(columns)):
                yield tuple(map(str, cells.values()))


def iter_sequences(
    shard: Path, reader: DatasetReader, tokenizer: Any, length: int
) -> Iterator[list[int]]:
    """Split running text into sequences of `length` tokens, as `--text` does, and a rest."""
    prefix, suffix = get_special_token_ids(tokenizer)
    content_length = get_content_length(length, len(prefix + suffix))
    file = detect_text_file(shard)
    reader.add_notes(file.notes)
    for ids in iter_chunks(_iter_token_ids(file, tokenizer), content_length):
        yield [*prefix, *ids, *suffix]


def _iter_token_ids(file: TextFile, tokenizer: Any) -> Iterator[int]:
    def encode(text: str) -> list[int]:
        return list(tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])

    context = ""
    rest = ""
    with file.open() as stream:
        cast("io.TextIOWrapper", stream).reconfigure(newline=None)
        while text := rest + (more := stream.read(BLOCK_CHARS)):
            # A block ends with a word, and is tokenized after the end of the previous one, so that
            # the tokenizer does not take it for the start of a text.
            match = UP_TO_LAST_WORD_GAP.match(text)
            block = match[0] if more and match else text
            yield from encode(context + block)[len(encode(context)) :]
            context = block[-CONTEXT_CHARS:]
            rest = text[len(block) :]


def describe_texts(reader: DatasetReader, texts: Iterable[str]) -> dict[str, Any]:
    """Consume the texts of a task, and return their provenance."""
    return reader.make_source(hash_texts(texts), "the texts, line by line").to_json()
