"""Notes of `tokenize eval` on training text, text without spaces and omitted metrics."""

import json
from pathlib import Path

import pytest

from mlscale.core.data.corpus import docstrings
from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.errors import UserError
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


def test_default_corpus_is_text_that_no_tokenizer_was_trained_on(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(docstrings, "_list_source_files", lambda _: [Path(__file__)])

    def find_evaluated_packages(trained):
        file = Path("bpe/mlscale_tokenizer.json")
        facts = json.loads(file.read_bytes())
        facts["corpus"]["version"] = trained
        file.write_text(json.dumps(facts))
        config = EvalConfig(tokenizers=(Path("bpe"),), gold=("none",))
        result = evaluation.run(config, Run("tokenize.eval", config))
        return docstrings.parse_package_names(result.protocol["text"]["version"])

    assert {"numpy", "python"} <= find_evaluated_packages("")
    assert find_evaluated_packages("numpy 2.0, python 3.13") == {"scipy"}
    with pytest.raises(UserError, match="trained on the default corpus"):
        find_evaluated_packages("numpy 2.0; scipy 1.13")


def test_eval_notes_text_without_spaces() -> None:
    Path("zh.txt").write_text("这部电影很好看\n", encoding="utf-8")
    assert "100% of the text is in scripts without spaces" in collect_notes("zh.txt")


def test_eval_notes_omitted_boundary_metrics() -> None:
    Path("gold.tsv").write_text("word\tparts\nunkind\tun|kind\n")
    notes = collect_notes("train", "gold.tsv")
    assert "omitted prefix F1 and suffix F1" in notes
    assert "omitted MorphScore for bpe" in notes
