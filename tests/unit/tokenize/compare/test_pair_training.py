"""Tests of job planning and resuming when a comparison trains its tokenizers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.tokenize.compare import training as trained
from mlscale.tokenize.compare.config import CompareConfig
from mlscale.tokenize.compare.training import (
    COMPARED_SPACE_TREATMENTS,
    TokenizerPairTrainer,
    get_tokenizer_directory,
    plan_multi_size_jobs,
)
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.train.run import get_variant_name, make_variants
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.tokenize.train.training import VocabularyTrainingJob

SOURCE = {"sha256": "abc"}
CONFIG = CompareConfig(models=("bpe", "wordpiece"), vocab_size=(45, 60, 45))


@pytest.fixture
def words() -> WordCounts:
    counts = WordCounts()
    counts.add("the theatre there thence banana bandana cabana believable unbelieving\n" * 3)
    return counts


def test_plan_multi_size_jobs_retrains_only_unigram_per_size() -> None:
    variants = make_variants(CompareConfig(), CompareConfig().models, COMPARED_SPACE_TREATMENTS)
    jobs = plan_multi_size_jobs(variants, (60, 45))
    assert [(get_variant_name(job.training.source), job.sizes) for job in jobs] == [
        ("bpe-default", (60, 45)),
        ("bpe-prime", (60, 45)),
        ("wordpiece-default", (60, 45)),
        ("unigram-default", (60,)),
        ("unigram-default", (45,)),
        ("unigram-prime", (60,)),
        ("unigram-prime", (45,)),
    ]


@pytest.fixture
def corpus_alphabet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Omit the ASCII characters that the corpus lacks, so that tiny vocabularies suffice."""
    monkeypatch.setattr(trained, "select_alphabet", lambda *_: None)


@pytest.mark.usefixtures("corpus_alphabet")
def test_pair_trainer_matches_training_each_size_separately(words: WordCounts) -> None:
    pairs = TokenizerPairTrainer(CONFIG, Run("tokenize.compare", CONFIG), SOURCE).train_pairs(words)
    assert [(pair.model, pair.size) for pair in pairs] == [
        ("bpe", 60),
        ("bpe", 45),
        ("wordpiece", 60),
        ("wordpiece", 45),
    ]
    for pair in pairs:
        for member, spaces in ((pair.default, "default"), (pair.prime, "prime")):
            variant = TokenizerVariant(model=pair.model, spaces=spaces)  # type: ignore[arg-type]
            alone = train_vocabulary(variant, words, pair.size)
            assert member.tokenizer.vocabulary == alone.ids()


@pytest.mark.usefixtures("corpus_alphabet")
def test_pair_trainer_retrains_only_incomplete_tokenizers_on_resume(
    words: WordCounts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train(sha256: str) -> list[dict[str, int]]:
        run = open_run("tokenize.compare", CONFIG, out=tmp_path / "run")
        try:
            pairs = TokenizerPairTrainer(CONFIG, run, {"sha256": sha256}).train_pairs(words)
        finally:
            run.finish(Result(study="tokenize.compare", status="interrupted"))
        return [
            member.tokenizer.vocabulary for pair in pairs for member in (pair.default, pair.prime)
        ]

    first = train("abc")
    lost = (
        tmp_path
        / "run"
        / get_tokenizer_directory(TokenizerVariant(model="wordpiece", spaces="default"), 45)
    )
    (lost / "mlscale_tokenizer.json").unlink()
    trained_names, train_one = [], trained.run_training_job

    def train_again(training: VocabularyTrainingJob, *rest: Any) -> Any:
        trained_names.append(get_variant_name(training.source))
        return train_one(training, *rest)

    monkeypatch.setattr(trained, "run_training_job", train_again)
    assert train("abc") == first
    assert trained_names == ["wordpiece-default"]
    with pytest.raises(UserError, match="the corpus has changed"):
        train("another")


@pytest.mark.parametrize(("size", "byte_level"), [(60, False), (260, True)], ids=["ASCII", "bytes"])
def test_pair_trainer_rejects_too_small_vocab_size_before_training(
    size: int, byte_level: bool, words: WordCounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trained, "run_training_job", None)
    config = CompareConfig(models=("bpe",), vocab_size=(size, 400), byte_level=byte_level)
    with pytest.raises(UserError, match=f"--vocab-size {size} is too small"):
        TokenizerPairTrainer(config, Run("tokenize.compare", config), SOURCE).train_pairs(words)
