"""Words: splitting and numbers by hand, both forms, the hub, the limit of the vocabulary."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.data.texts import build_vocabulary, encode_words, iter_words, load_wikitext2_words
from mlscale.core.errors import UserError

TRAIN = " \n = A <unk> = \n \n the cat and the dog \n"
TEST = " the cow \n and the cat"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "wiki.train.tokens").write_text(TRAIN)
    (tmp_path / "wiki.test.tokens").write_text(TEST)
    return tmp_path


def test_every_line_ends_with_a_word_of_its_own() -> None:
    assert " ".join(iter_words(TRAIN)) == "<eos> = A <unk> = <eos> <eos> the cat and the dog <eos>"
    assert list(iter_words("a\tb  c\r\n\n")) == ["a", "b", "c", "<eos>", "<eos>"]
    assert list(iter_words("a\nb")) == ["a", "<eos>", "b", "<eos>"]
    assert list(iter_words("a\n ")) == ["a", "<eos>"]
    assert list(iter_words("")) == []
    # What str.splitlines takes for a line's end is a word's end alone.
    assert list(iter_words("a\x0bb\u2028c\n")) == ["a", "b", "c", "<eos>"]


@given(st.lists(st.lists(st.sampled_from(["a", "b", "<unk>", "ü@"]))))
def test_lines_are_found_again(lines: list[list[str]]) -> None:
    text = "".join(f" {' '.join(line)} \n" for line in lines)
    assert list(iter_words(text)) == [word for line in lines for word in (*line, "<eos>")]


def test_numbers_by_hand(folder: Path) -> None:
    loaded = load_wikitext2_words(folder)
    assert loaded.vocabulary == ("<unk>", "<eos>", "=", "the", "A", "and", "cat", "dog")
    assert loaded.train_P.tolist() == [1, 2, 4, 0, 2, 1, 1, 3, 6, 5, 3, 7, 1]
    assert loaded.test_P.tolist() == [3, 0, 1, 5, 3, 6, 1]  # cow is in the test alone
    assert loaded.source.name == "WikiText-2 (tokens) split at white space, 8 words known"
    assert loaded.source.origin == f"folder {folder}"


def test_words_beyond_the_most_are_unknown(folder: Path) -> None:
    loaded = load_wikitext2_words(folder, max_vocab_size=5)
    assert loaded.vocabulary == ("<unk>", "<eos>", "=", "the", "A")
    assert loaded.train_P.tolist() == [1, 2, 4, 0, 2, 1, 1, 3, 0, 0, 3, 0, 1]
    assert build_vocabulary(iter_words("b a b"), 2) == ("<unk>", "<eos>")
    assert build_vocabulary(iter([]), 9) == ("<unk>", "<eos>")


def test_words_are_numbered_in_order() -> None:
    assert encode_words(iter("abca"), ("<unk>", "<eos>", "c", "a")).tolist() == [3, 0, 2, 3]


def test_raw_files_are_split_in_the_same_way(folder: Path) -> None:
    whole = load_wikitext2_words(folder)
    for part in ("train", "test"):
        (folder / f"wiki.{part}.raw").write_text("raw text\n")
    assert load_wikitext2_words(folder).vocabulary == whole.vocabulary
    for part in ("train", "test"):
        (folder / f"wiki.{part}.tokens").rename(folder / f"wiki.{part}.raw")
    raw = load_wikitext2_words(folder)
    assert raw.train_P.tolist() == whole.train_P.tolist()
    assert raw.source.name == "WikiText-2 (raw) split at white space, 8 words known"


def test_the_hub_has_the_words_of_the_files(hub, folder: Path) -> None:
    for part, text in (("train", TRAIN), ("test", TEST)):
        rows = text.splitlines(keepends=True)
        hub.splits[part] = [{"text": row if row.strip() else ""} for row in rows]
    found, expected = load_wikitext2_words(None), load_wikitext2_words(folder)
    assert found.train_P.tolist() == expected.train_P.tolist()
    assert found.test_P.tolist() == expected.test_P.tolist()
    assert found.source.sha256 == expected.source.sha256
    assert hub.asked[0] == ("Salesforce/wikitext", "wikitext-2-v1", "train")


def test_what_is_not_utf_8_is_refused(folder: Path) -> None:
    (folder / "wiki.train.tokens").write_bytes(b"caf\xe9 \n")
    with pytest.raises(UserError, match=r"WikiText-2 \(tokens\) in the folder .* is not UTF-8"):
        load_wikitext2_words(folder)
