"""Settings of the `mlscale batch` commands. Standard library only: `--help` imports this."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from mlscale.core.config import Seeded, check_fields, opt
from mlscale.core.devices import check_device_name
from mlscale.core.engine.config import JobSettings
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Callable

LrRule = Literal["none", "root", "linear", "adascale"]


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """What is learned and how, whatever the batch: a base beside `Seeded`."""

    __slots__ = ()  # two bases cannot both have slots of their own

    task: str = opt("digits-cnn", help="What is learned: digits-cnn, fashion_mnist, text-gpt, ...")
    data_dir: Path | None = opt(None, help="Folder with the task's data.")
    max_train: int | None = opt(None, help="Training examples kept.", ge=1)
    epochs: int = opt(20, help="Passes over the data.", ge=1)
    micro_batch: int = opt(8, help="Examples that gradients are taken of at a time.", ge=1)
    optimizer: Literal["sgd", "adamw"] = opt("sgd", help="Of torch.")
    momentum: float = opt(0.9, help="Of sgd.", ge=0, le=1, flag=False)
    weight_decay: float = opt(1e-4, help="Of the optimizer.", ge=0, flag=False)
    schedule: Literal["cosine", "linear", "constant"] = opt(
        "cosine", help="How the learning rate falls, by samples."
    )
    warmup: float = opt(
        0.05, help="Share of the training that the learning rate rises.", ge=0, le=1, flag=False
    )
    lr_rule: LrRule = opt("root", help="How the learning rate follows the batch.")
    max_grad_norm: float | None = opt(None, help="Norm that gradients are cut to.", gt=0)
    evaluations: int = opt(20, help="Looks at the test examples.", ge=1, flag=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainConfig(Recipe, Seeded):
    """Settings of `mlscale batch train`."""

    controller: str = opt(
        "noise-scale",
        help="noise-scale:MULTIPLE, simigrad:COSINE, fixed, doubling:SAMPLES or seesaw.",
        metavar="NAME",
    )
    batch: int = opt(16, help="Examples of the first step.", ge=1)
    lr: float = opt(0.05, help="Largest learning rate, for the first batch.", gt=0)
    min_batch: int | None = opt(None, help="Least examples of a step.", ge=1)
    max_batch: int = opt(1024, help="Most examples of a step.", ge=1)
    keep_beta2: bool = opt(
        False, help="Let Adam's second moments look back over as many samples.", flag=False
    )
    measure_every: int = opt(1, help="Steps from one measurement to the next.", ge=1, flag=False)
    device: str = opt("auto", help="auto, cpu, cuda, cuda:N or mps.", may_change=True)
    checkpoint_every_s: float = opt(
        60.0, help="Seconds between checkpoints.", gt=0, may_change=True, flag=False
    )
    tensorboard: bool = opt(
        False, help="Write records for TensorBoard too (extra tensorboard).", may_change=True
    )

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        check_device_name(self.device)


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeConfig(Recipe, Seeded):
    """Settings of `mlscale batch probe`."""

    batch: int = opt(64, help="Examples of every step.", ge=2)
    lr: float = opt(0.05, help="Largest learning rate.", gt=0)
    branches: tuple[int, ...] = opt(
        (),
        help="Multiples of the batch to go on with from one checkpoint, as in 2,4,8.",
        metavar="N,N",
        ge=2,
    )
    branch_at: float = opt(
        0.5, help="Share of the training at which branches begin.", gt=0, le=0.99, flag=False
    )
    branch_epochs: float = opt(1.0, help="Passes over the data in a branch.", gt=0)
    branch_seeds: int = opt(5, help="Orders of the examples that each is tried with.", ge=2)
    device: str = opt("auto", help="auto, cpu, cuda, cuda:N or mps.", may_change=True)

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        check_device_name(self.device)
        if self.batch < 2 * self.micro_batch:
            raise UserError(
                f"--batch {self.batch} is less than two micro-batches of {self.micro_batch}",
                "gradients are compared between them: take a smaller --micro-batch",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class StudyConfig(Recipe, JobSettings, Seeded):
    """Settings of `mlscale batch study`."""

    fixed: tuple[int, ...] = opt(
        (16, 64, 256), help="Batches that stay as they are, with commas.", metavar="N,N", ge=1
    )
    controllers: tuple[str, ...] = opt(
        ("noise-scale", "simigrad", "doubling", "seesaw"),
        help="Controllers beside them, which begin with the smallest of these.",
        metavar="NAME,NAME",
    )
    lrs: tuple[float, ...] = opt(
        (0.02, 0.05, 0.15), help="Learning rates that each is tried with.", metavar="X,X", gt=0
    )
    seeds: int = opt(5, help="Training runs of each: seed, seed + 1, ...", ge=1, may_change=True)
    max_batch: int = opt(1024, help="Most examples of a step.", ge=1)
    tolerance: float = opt(
        0.02, help="Loss above the best fixed batch's that counts as its quality.", ge=0, flag=False
    )

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        check_device_name(self.device)
        for flag, values in (("fixed", self.fixed), ("lrs", self.lrs)):
            if not values or len(set(values)) != len(values):
                raise UserError(f"--{flag} needs one number or more, each once")
        if len(set(self.controllers)) != len(self.controllers):
            raise UserError("--controllers names one twice")


def tiny() -> TrainConfig:
    """Return a training that ends in seconds."""
    return TrainConfig(task="digits", epochs=2, max_train=400)


def tiny_probe() -> ProbeConfig:
    """Return a quick look."""
    return ProbeConfig(task="digits", epochs=2, max_train=400, branch_seeds=2)


def tiny_study() -> StudyConfig:
    """Return a quick look."""
    return StudyConfig(
        task="digits",
        epochs=2,
        max_train=400,
        fixed=(16, 64),
        lrs=(0.05,),
        seeds=2,
        controllers=("noise-scale", "seesaw"),
    )


TRAIN_PRESETS: dict[str, Callable[[], TrainConfig]] = {"tiny": tiny}
PROBE_PRESETS: dict[str, Callable[[], ProbeConfig]] = {"tiny": tiny_probe}
STUDY_PRESETS: dict[str, Callable[[], StudyConfig]] = {"tiny": tiny_study}
