"""Tests of `tokenize train`: the template, custom special tokens, long words and determinism."""

import random
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoTokenizer

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.train import run as training
from mlscale.tokenize.train.config import TrainConfig

TEXT = "the river carries cold water past old mills\n" * 20


def train(directory: Path, text: str, **settings: Any) -> tuple[Any, list[str]]:
    """Train into `directory/run`; return the result and the notes."""
    directory.mkdir(exist_ok=True)
    (directory / "text.txt").write_text(text, encoding="utf-8")
    config = TrainConfig(corpus=(str(directory / "text.txt"),), **{"vocab_size": 200, **settings})
    run = open_run("tokenize.train", config, out=directory / "run")
    result = training.run(config, run)
    run.finish(result)
    return result, run.notes


def test_train_saves_template_that_only_transformers_applies(tmp_path):
    train(tmp_path, TEXT, spaces=("removed",))
    oracle = AutoTokenizer.from_pretrained(tmp_path / "run")
    pair = oracle("cold water", "old mills", return_token_type_ids=True)
    assert pair.tokens() == ["[CLS]", "cold", "water", "[SEP]", "old", "mills", "[SEP]"]
    assert pair.token_type_ids == [0, 0, 0, 0, 1, 1, 1]
    assert load_tokenizer(tmp_path / "run").encode("cold water").ids == pair.input_ids[1:3]


def test_train_reserves_special_tokens_and_does_not_learn_them(tmp_path):
    special = ("<GENE>", "<GENE>2")
    text = TEXT.replace("cold", "<GENE>").replace("old ", "<GENE>2")
    train(tmp_path, text, model=("all",), spaces=("all",), special_tokens=special)
    directories = sorted(tmp_path.glob("run/*-*/"))
    assert len(directories) == 9
    for directory in directories:
        tokenizer, oracle = load_tokenizer(directory), AutoTokenizer.from_pretrained(directory)
        assert [token for token in tokenizer.vocabulary if "GE" in token] == list(special)
        assert sorted(oracle.all_special_ids) == list(range(7))
        encoded = tokenizer.encode("the <GENE> water<GENE>2")
        assert encoded.ids == oracle("the <GENE> water<GENE>2", add_special_tokens=False).input_ids
        assert encoded.ids_T[encoded.ids_T < 7].tolist() == [5, 6]
    train(tmp_path / "small", text, special_tokens=special, vocab_size=110)
    assert load_tokenizer(tmp_path / "small/run").get_vocab_size() == 110


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"special_tokens": ("<a>", "<a>")}, "listed twice"),
        ({"model": ("unigramm",)}, "unigramm"),
        ({"special_tokens": ("[MASK]",)}, "built in"),
        ({"special_tokens": ("<a> <b>",)}, "whitespace"),
        ({"special_tokens": ("#",)}, "regular token"),
        ({"special_tokens": ("\u2581the",), "spaces": ("default",)}, "regular token"),
        ({"special_tokens": ("<a>",), "vocab_size": 102}, "6 special tokens"),
        ({"max_word_chars": 2, "long_words": "skip"}, "longer than --max-word-chars 2"),
    ],
)
def test_train_rejects_invalid_settings(settings, message, tmp_path):
    with pytest.raises(UserError, match=message):
        train(tmp_path, TEXT, **settings)


@pytest.mark.parametrize("alphabet", ["ACGT", "\u4e2d\u6587\u5b57\u8bcd"])
def test_train_splits_long_words_that_make_up_the_corpus(alphabet, tmp_path):
    sequence = "".join(random.Random(0).choices(alphabet, k=2_500))
    result, notes = train(tmp_path, f"{sequence}\n{sequence[::-1]}\n")
    assert notes[0].startswith("split 2 words longer than 1,000 characters (100% of the text)")
    assert result.metrics["corpus_words"].value == 2
    tokenizer = load_tokenizer(tmp_path / "run")
    ids = tokenizer.encode(sequence).ids
    assert tokenizer.decode(ids) == sequence
    assert len(ids) < len(sequence) / 2


def test_train_reports_skipped_long_words(tmp_path):
    _, notes = train(tmp_path, "ab " * 45 + "Z" * 10, max_word_chars=5)
    assert notes[0].startswith("skipped 1 word longer than 5 characters (10.0% of the text)")
    assert load_tokenizer(tmp_path / "run").token_to_id("ZZ") is None


def test_train_unigram_is_deterministic_with_unlearned_characters(tmp_path):
    for name in "ab":
        train(tmp_path / name, TEXT, model=("unigram",))
    first, second = ((tmp_path / name / "run/tokenizer.json").read_text() for name in "ab")
    assert first == second
