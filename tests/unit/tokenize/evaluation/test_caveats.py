"""Notes of `tokenize eval` on training text, text without spaces and omitted metrics."""

from pathlib import Path

import pytest

from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.runs.run import Run
from mlscale.tokenize.evaluation import run as evaluation
from mlscale.tokenize.evaluation.config import EvalConfig
from mlscale.tokenize.tokenizer.saving import serialize_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

TEXT = "unkind cats\n" * 9


@pytest.fixture(autouse=True)
def write_tokenizer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train").mkdir()
    Path("train/a.txt").write_text(TEXT)
    Path("train/b.txt").write_text("cats\n")
    corpus, words = open_corpus(["train"]), WordCounts()
    for block in corpus.iter_blocks(lambda *_: None):
        words.add(block)
    variant = TokenizerVariant(model="bpe", spaces="prime")
    vocabulary = train_vocabulary(variant, words, 45)
    Path("bpe").mkdir()
    files = serialize_tokenizer(variant, vocabulary, corpus=corpus.source().to_json())
    for name, content in files.items():
        Path("bpe", name).write_text(content, encoding="utf-8")


def collect_notes(corpus: str, gold: str = "none") -> str:
    config = EvalConfig(tokenizers=(Path("bpe"),), corpus=(corpus,), gold=(gold,), resamples=100)
    run = Run("tokenize.eval", config)
    evaluation.run(config, run)
    return "\n".join(run.notes)


def test_eval_notes_training_text() -> None:
    Path("copy.txt").write_text(TEXT + "cats\n")
    Path("other.txt").write_text("cats unkind\n")
    assert "corpus is the training corpus of bpe" in collect_notes("copy.txt")
    assert "shares a source with the training corpus" in collect_notes("train/a.txt")
    assert collect_notes("other.txt") == ""


def test_eval_notes_text_without_spaces() -> None:
    Path("zh.txt").write_text("这部电影很好看\n", encoding="utf-8")
    assert "100% of the text is in scripts without spaces" in collect_notes("zh.txt")


def test_eval_notes_omitted_boundary_metrics() -> None:
    Path("gold.tsv").write_text("word\tparts\nunkind\tun|kind\n")
    notes = collect_notes("train", "gold.tsv")
    assert "omitted prefix F1 and suffix F1" in notes
    assert "omitted MorphScore for bpe" in notes
