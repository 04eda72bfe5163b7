"""Tests of decoding arbitrary byte chunks into blocks of whole lines."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.data.corpus.config import TextReadOptions
from mlscale.core.data.corpus.records import iter_line_blocks, iter_utf8_chunks
from mlscale.core.data.text_files import TextFile
from mlscale.core.errors import UserError

SPLIT_LONG_LINES = TextReadOptions(long_lines="cut", max_line_bytes=10)


def read_blocks(
    data: bytes, chunk_size: int = 4, rules: TextReadOptions | None = None
) -> list[str]:
    chunks = [data[first : first + chunk_size] for first in range(0, len(data), chunk_size)]
    return list(iter_line_blocks(chunks, rules or TextReadOptions(), "a.txt"))


@given(
    st.text(st.characters(exclude_characters="\0\ufeff", exclude_categories=["Cs"])),
    st.integers(1, 9),
)
def test_iter_line_blocks_yields_all_text_in_whole_lines(text: str, chunk_size: int) -> None:
    blocks = read_blocks(text.encode(), chunk_size)
    assert "".join(blocks) == text
    assert all(block.endswith("\n") for block in blocks[:-1])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_iter_utf8_chunks_converts_bare_carriage_returns(encoding: str, tmp_path: Path) -> None:
    path = tmp_path / "t.txt"
    path.write_bytes("one\rtwo\r".encode(encoding))
    assert (
        b"".join(iter_utf8_chunks(TextFile(path, "t", encoding), lambda _: None)) == b"one\ntwo\n"
    )
    path.write_bytes("50 %\r100 %\ndone\n".encode(encoding))
    chunks = iter_utf8_chunks(TextFile(path, "t", encoding), lambda _: None)
    assert b"".join(chunks) == b"50 %\r100 %\ndone\n"


def test_iter_line_blocks_strips_bom_but_counts_its_bytes() -> None:
    assert read_blocks(b"\xef\xbb\xbfa\n") == ["a\n"]
    with pytest.raises(UserError, match="byte 5 is NUL"):
        read_blocks(b"\xef\xbb\xbfa\n\0\n")


def test_iter_line_blocks_reports_line_of_invalid_byte() -> None:
    with pytest.raises(UserError, match=r"a\.txt, line 3: invalid UTF-8") as caught:
        read_blocks("ab\ncd\nef\xe9\n".encode("latin-1").replace(b"ef", b"efg"))
    assert "--errors replace" in str(caught.value.hint)
    assert read_blocks(b"caf\xe9\n", rules=TextReadOptions(errors="replace")) == ["caf\ufffd\n"]
    with pytest.raises(UserError, match=r"a\.txt is a binary file: byte 7"):
        read_blocks(b"ab\ncdef\0")


def test_iter_line_blocks_rejects_overlong_line_with_its_number() -> None:
    rules = TextReadOptions(max_line_bytes=10)
    assert "".join(read_blocks(b"a\n" + b"b" * 10 + b"\nc\n", rules=rules)) == "a\nbbbbbbbbbb\nc\n"
    for chunk_size in (3, 100):
        with pytest.raises(UserError, match="line 2 is longer than 10 bytes"):
            read_blocks(b"a\n" + b"b" * 11 + b"\nc\n", chunk_size, rules)


def test_iter_line_blocks_splits_long_lines_at_spaces_or_char_boundaries() -> None:
    blocks = read_blocks(b"one two three four five six", 5, SPLIT_LONG_LINES)
    assert "".join(blocks) == "one two three four five six"
    assert all(block.endswith(" ") for block in blocks[:-1])
    assert all(len(block) <= 15 for block in blocks)
    wide = "\u4e2d" * 20
    blocks = read_blocks(wide.encode(), 5, SPLIT_LONG_LINES)
    assert "".join(blocks) == wide
    assert len(blocks) > 3
