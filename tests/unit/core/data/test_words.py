"""Word-level WikiText-2: tokenization, word IDs, both variants and the vocabulary limit."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.data.texts import build_vocabulary, encode_words, iter_words, load_wikitext2_words
from mlscale.core.errors import UserError

TRAIN = " \n = A <unk> = \n \n the cat and the dog \n"
TEST = " the cow \n and the cat"


@pytest.fixture
def wikitext_dir(tmp_path: Path) -> Path:
    (tmp_path / "wiki.train.tokens").write_text(TRAIN)
    (tmp_path / "wiki.test.tokens").write_text(TEST)
    return tmp_path


def test_iter_words_appends_eos_to_every_line() -> None:
    assert " ".join(iter_words(TRAIN)) == "<eos> = A <unk> = <eos> <eos> the cat and the dog <eos>"
    assert list(iter_words("a\tb  c\r\n\n")) == ["a", "b", "c", "<eos>", "<eos>"]
    assert list(iter_words("a\nb")) == ["a", "<eos>", "b", "<eos>"]
    assert list(iter_words("a\n ")) == ["a", "<eos>"]
    assert list(iter_words("")) == []
    # The other line boundaries of str.splitlines only separate words.
    assert list(iter_words("a\x0bb\u2028c\n")) == ["a", "b", "c", "<eos>"]


@given(st.lists(st.lists(st.sampled_from(["a", "b", "<unk>", "ü@"]))))
def test_iter_words_round_trips_space_joined_lines(lines: list[list[str]]) -> None:
    text = "".join(f" {' '.join(line)} \n" for line in lines)
    assert list(iter_words(text)) == [word for line in lines for word in (*line, "<eos>")]


def test_load_wikitext2_words_matches_expected_ids(wikitext_dir: Path) -> None:
    loaded = load_wikitext2_words(wikitext_dir)
    assert loaded.vocabulary == ("<unk>", "<eos>", "=", "the", "A", "and", "cat", "dog")
    assert loaded.train_P.tolist() == [1, 2, 4, 0, 2, 1, 1, 3, 6, 5, 3, 7, 1]
    assert loaded.test_P.tolist() == [3, 0, 1, 5, 3, 6, 1]  # cow occurs only in the test split
    assert loaded.source.name == "WikiText-2 (tokens) split at white space, 8 words known"
    assert loaded.source.origin == f"folder {wikitext_dir.as_posix()}"


def test_words_beyond_max_vocab_size_map_to_unk(wikitext_dir: Path) -> None:
    loaded = load_wikitext2_words(wikitext_dir, max_vocab_size=5)
    assert loaded.vocabulary == ("<unk>", "<eos>", "=", "the", "A")
    assert loaded.train_P.tolist() == [1, 2, 4, 0, 2, 1, 1, 3, 0, 0, 3, 0, 1]
    assert build_vocabulary(iter_words("b a b"), 2) == ("<unk>", "<eos>")
    assert build_vocabulary(iter([]), 9) == ("<unk>", "<eos>")


def test_encode_words_preserves_order() -> None:
    assert encode_words(iter("abca"), ("<unk>", "<eos>", "c", "a")).tolist() == [3, 0, 2, 3]


def test_wikitext2_raw_variant_is_tokenized_like_tokens_variant(wikitext_dir: Path) -> None:
    tokens_variant = load_wikitext2_words(wikitext_dir)
    for part in ("train", "test"):
        (wikitext_dir / f"wiki.{part}.raw").write_text("raw text\n")
    assert load_wikitext2_words(wikitext_dir).vocabulary == tokens_variant.vocabulary
    for part in ("train", "test"):
        (wikitext_dir / f"wiki.{part}.tokens").replace(wikitext_dir / f"wiki.{part}.raw")
    raw = load_wikitext2_words(wikitext_dir)
    assert raw.train_P.tolist() == tokens_variant.train_P.tolist()
    assert raw.source.name == "WikiText-2 (raw) split at white space, 8 words known"


def test_wikitext2_words_from_hub_match_local_files(hub, wikitext_dir: Path) -> None:
    for part, text in (("train", TRAIN), ("test", TEST)):
        rows = text.splitlines(keepends=True)
        hub.splits[part] = [{"text": row if row.strip() else ""} for row in rows]
    from_hub, expected = load_wikitext2_words(None), load_wikitext2_words(wikitext_dir)
    assert from_hub.train_P.tolist() == expected.train_P.tolist()
    assert from_hub.test_P.tolist() == expected.test_P.tolist()
    assert from_hub.source.sha256 == expected.source.sha256
    assert hub.requests[0] == ("Salesforce/wikitext", "wikitext-2-v1", "train")


def test_load_wikitext2_words_rejects_invalid_utf8(wikitext_dir: Path) -> None:
    (wikitext_dir / "wiki.train.tokens").write_bytes(b"caf\xe9 \n")
    with pytest.raises(UserError, match=r"wiki\.train\.tokens, line 1: invalid UTF-8"):
        load_wikitext2_words(wikitext_dir)
