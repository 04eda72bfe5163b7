"""Settings of `mlscale pretrain finetune`. Standard library only: `--help` imports this."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from mlscale.core.config import BadValue, Seeded, check_fields, opt
from mlscale.core.devices import check_device_name
from mlscale.core.engine.config import JobSettings

KindName = Literal["classes", "regression", "tags", "multilabel"]
FloorName = Literal["random-start", "bag-of-words"]


@dataclass(frozen=True, slots=True, kw_only=True)
class FinetuneConfig(Seeded, JobSettings):
    """Settings of `mlscale pretrain finetune`."""

    ckpt: Path = opt(help="Run of mlscale pretrain run, or any masked model.", argument=True)
    task: str = opt(
        help="Name, FILE, FOLDER or hf:OWNER/NAME; names: movies, rotten, brown-genre, "
        "brown-names, brown-tags, and GLUE's such as sst2.",
        metavar="TASK",
    )
    data: Path | None = opt(None, help="Where a named task is read from.", metavar="PATH")
    text: str | None = opt(None, help="Column of texts.", metavar="COLUMN")
    pair: str | None = opt(None, help="Column of second texts.", metavar="COLUMN")
    label: str | None = opt(
        None, help="Column of labels; several of 0 and 1 with commas between.", metavar="COLUMN"
    )
    kind: KindName | None = opt(
        None,
        help="What labels are: classes, regression, tags or multilabel; else guessed.",
        metavar="KIND",
    )
    seeds: int = opt(3, help="Training runs, for intervals.", ge=1, may_change=True)
    floors: tuple[FloorName, ...] = opt(
        (), help="Baselines: random-start, bag-of-words.", metavar="NAMES", may_change=True
    )
    epochs: int = opt(
        5, help="Passes over the texts; the best one on the development part counts.", ge=1
    )
    lr: float | None = opt(None, help="Largest learning rate; else by width.", gt=0)
    batch: int = opt(32, help="Texts of a step.", ge=1)
    train_texts: int | None = opt(None, help="Most texts to learn from.", ge=2)
    number_format: Literal["auto", "float32", "bfloat16"] = opt(
        "auto", help="Of activations.", flag=False
    )
    checkpoint_every_s: float = opt(
        60.0, help="Seconds between checkpoints.", ge=0, may_change=True, flag=False
    )
    length: int = opt(512, help="Most tokens of a text.", ge=8, flag=False)
    dropout: float = opt(
        0.1, help="Share of activations and attention weights dropped.", ge=0, le=0.9, flag=False
    )
    weight_decay: float = opt(0.1, help="Of matrices.", ge=0, flag=False)
    warmup_frac: float = opt(
        0.06, help="Share of training in which lr rises.", ge=0, le=1, flag=False
    )
    max_grad_norm: float = opt(
        1.0, help="Norm that gradients are scaled down to.", gt=0, flag=False
    )
    report: bool = opt(True, help="Write report.html.", may_change=True, flag=False)

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        check_device_name(self.device)
        if len(set(self.floors)) != len(self.floors):
            raise BadValue(("floors",), "must name each once", has_flag=True)


def tiny() -> FinetuneConfig:
    """Return settings for seconds; name a model and a task."""
    return FinetuneConfig(ckpt=Path("run"), task="movies", epochs=1, seeds=2, train_texts=256)


def paper() -> FinetuneConfig:
    """Return the recipe of the 2022 models; name a model and a task."""
    return FinetuneConfig(ckpt=Path("run"), task="sst2", epochs=20, lr=2e-5)


PRESETS = {"tiny": tiny, "paper": paper}
