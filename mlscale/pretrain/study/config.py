"""Settings of `mlscale pretrain study`. Standard library only: `--help` imports this."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from mlscale.core.config import BadValue, check_fields, opt
from mlscale.core.devices import check_device_name
from mlscale.core.engine.config import JobSettings
from mlscale.pretrain.finetune.config import FinetuneConfig, KindName
from mlscale.pretrain.training.config import BoundaryName, RunConfig, ScaleName
from mlscale.tokenize.corpus.config import CorpusConfig

ModelName = Literal["bpe", "wordpiece", "unigram"]


@dataclass(frozen=True, slots=True, kw_only=True)
class StudyConfig(CorpusConfig, JobSettings):
    """Settings of `mlscale pretrain study`."""

    corpus: tuple[str, ...] = opt(
        (),
        help="Files, folders, hf:OWNER/NAME, with commas; else docstrings of packages.",
        metavar="CORPUS",
    )
    tasks: tuple[str, ...] = opt(
        help="FILE.csv, hf:OWNER/NAME, or a name as in movies=PATH, with commas.",
        metavar="TASKS",
        may_change=True,
    )
    tokenizers: tuple[ModelName, ...] = opt(
        ("bpe", "wordpiece", "unigram"),
        help="Of these: bpe, wordpiece, unigram.",
        metavar="NAMES",
        may_change=True,
    )
    boundaries: tuple[BoundaryName, ...] = opt(
        ("none", "marker", "space-token", "binary", "wb-head"),
        help="As of pretrain run; none is what the others are compared with.",
        metavar="NAMES",
        may_change=True,
    )
    scales: tuple[ScaleName, ...] = opt(
        ("very-low",),
        help="Of these: very-low, low, medium, high.",
        metavar="NAMES",
        may_change=True,
    )
    seeds: int = opt(3, help="Training runs of each cell.", ge=1, may_change=True)
    epochs: float = opt(1.0, help="Passes over the text.", gt=0)
    batch_chars: int | None = opt(
        None, help="Characters of text in a step; else the scale's.", ge=2, flag=False
    )
    passage_chars: int = opt(
        1_000, help="Lines are joined to documents of so many characters.", ge=1, flag=False
    )
    tune_epochs: int = opt(5, help="Passes over a task's texts.", ge=1)
    plan: bool = opt(False, help="Say what would be trained, and train nothing.")
    vocab_size: int = opt(16_000, help="Pieces of each tokeniser.", ge=6, flag=False)
    kind: KindName | None = opt(
        None, help="What labels of tasks are; else found out from each.", flag=False
    )
    train_texts: int | None = opt(
        None, help="Most texts of a task to learn from.", ge=2, flag=False
    )
    num_validations: int = opt(
        20,
        help="Measurements on text held out in pre-training, for learning curves.",
        ge=1,
        flag=False,
    )
    checkpoint_every_s: float = opt(
        300.0, help="Seconds between checkpoints.", ge=0, may_change=True, flag=False
    )
    report: bool = opt(True, help="Draw figures and report.html.", flag=False)

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        check_device_name(self.device)
        for name in ("tasks", "tokenizers", "boundaries", "scales"):
            values = getattr(self, name)
            if not values or len(set(values)) != len(values):
                raise BadValue((name,), "must name one or more, each once", has_flag=True)
        if "none" not in self.boundaries:
            raise BadValue(
                ("boundaries",), "must have none, which others are compared with", has_flag=True
            )
        for scale in self.scales:
            self.pretraining("none", scale, seed=self.seed, tokenizer=None)

    def pretraining(
        self, boundary: BoundaryName, scale: ScaleName, *, seed: int, tokenizer: Path | None
    ) -> RunConfig:
        """Return the settings of a pre-training; `mlscale pretrain run` takes the same ones."""
        return RunConfig(
            corpus=self.corpus,
            column=self.column,
            errors=self.errors,
            long_lines=self.long_lines,
            max_line_bytes=self.max_line_bytes,
            tokenizer=tokenizer,
            vocab_size=self.vocab_size,
            boundary=boundary,
            scale=scale,
            seed=seed,
            epochs=self.epochs,
            batch_chars=self.batch_chars,
            passage_chars=self.passage_chars,
            device=self.device,
            threads=1,
            checkpoint_every_s=self.checkpoint_every_s,
            num_validations=self.num_validations,
        )

    def tuning(self, task: str, *, seed: int, ckpt: Path) -> FinetuneConfig:
        """Return the settings of a fine-tuning; `mlscale pretrain finetune` takes the same ones."""
        name, data = place_of(task)
        return FinetuneConfig(
            ckpt=ckpt,
            task=name,
            data=data,
            kind=self.kind,
            seed=seed,
            seeds=1,
            epochs=self.tune_epochs,
            train_texts=self.train_texts,
            device=self.device,
            checkpoint_every_s=self.checkpoint_every_s,
        )


def place_of(task: str) -> tuple[str, Path | None]:
    """Return a task's name and where it is read from, of `NAME=PATH` or a name alone."""
    name, _, path = task.partition("=")
    return (name, Path(path)) if path else (task, None)


def tiny() -> StudyConfig:
    """Return a grid that ends in a minute; name a task."""
    return StudyConfig(
        corpus=("docstrings:numpy",),
        tasks=("movies",),
        tokenizers=("bpe",),
        boundaries=("none", "marker", "binary"),
        seeds=2,
        epochs=0.1,
        tune_epochs=1,
        vocab_size=1_000,
        train_texts=256,
        num_validations=3,
    )


def laptop() -> StudyConfig:
    """Return a grid for three hours on two cores with 20 MB of text; name text and tasks."""
    return StudyConfig(
        tasks=("movies",),
        boundaries=("none", "marker", "space-token", "binary"),
        tune_epochs=3,
        vocab_size=8_000,
        passage_chars=400,
        train_texts=2_000,
        num_validations=8,
    )


PRESETS = {"tiny": tiny, "laptop": laptop}
