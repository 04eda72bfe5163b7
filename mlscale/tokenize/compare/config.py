"""Configuration of `mlscale tokenize compare`. Imported by `--help`, so keep imports light."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from mlscale.core.config.fields import opt
from mlscale.core.config.options import resamples_option
from mlscale.tokenize.options import gold_option
from mlscale.tokenize.train.config import SENTENCEPIECE_COVERAGE, SUBWORD_MODELS, VocabularyConfig

DEFAULT_EXAMPLE_WORDS = (
    "unhappiness", "disagreement", "preprocessing", "unbelievably", "reinitialized",
    "nonlinearity", "hyperparameters", "tokenization",
)  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class CompareConfig(VocabularyConfig):
    """Configuration of `mlscale tokenize compare`."""

    models: tuple[Literal["bpe", "wordpiece", "unigram"], ...] = opt(
        SUBWORD_MODELS,
        help="Comma-separated subword models, each trained with and without word-boundary markers.",
        metavar="NAMES",
    )
    vocab_size: tuple[int, ...] = opt(
        (16_000,),
        help="Comma-separated vocabulary sizes to train and compare.",
        ge=6,
        metavar="SIZES",
    )
    tokenizers: tuple[Path, ...] = opt(
        (),
        help=(
            "Comma-separated existing tokenizers to include: directories, tokenizer.json files "
            "or SentencePiece models."
        ),
        metavar="PATHS",
    )
    flota: int | None = opt(
        None,
        help=(
            "Also evaluate the largest vocabularies with FLOTA, keeping the K longest subwords "
            "per word."
        ),
        ge=1,
        metavar="K",
    )
    gold: tuple[str, ...] = gold_option()
    words: tuple[str, ...] = opt(
        DEFAULT_EXAMPLE_WORDS,
        help="Comma-separated example words whose segmentations the report shows.",
        metavar="WORDS",
    )
    resamples: int = resamples_option()

    @property
    def sizes(self) -> tuple[int, ...]:
        """The distinct vocabulary sizes, in descending order."""
        return tuple(sorted(set(self.vocab_size), reverse=True))


def tiny_preset() -> CompareConfig:
    """Return a preset that compares all models on one package's docstrings in seconds."""
    return CompareConfig(corpus=("docstrings:gymnasium",), vocab_size=(3_000,), resamples=1_000)


def paper_preset() -> CompareConfig:
    """Return the preset with the models and vocabulary size of Gow-Smith et al. 2022."""
    return CompareConfig(
        models=("bpe", "unigram"), vocab_size=(16_000,), coverage=SENTENCEPIECE_COVERAGE
    )


COMPARE_PRESETS = {"tiny": tiny_preset, "paper": paper_preset}
