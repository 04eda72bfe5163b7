"""Settings of the `mlscale interlock` commands. Standard library only: `--help` imports this."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from mlscale.core.config import Seeded, check_fields, opt
from mlscale.core.engine.config import JobSettings
from mlscale.core.errors import UserError
from mlscale.core.torchrun import torchrun_size

if TYPE_CHECKING:
    from collections.abc import Callable

NAMES = {"local": 1, "pairwise": 2}
PIPELINES = ("gpipe", "1f1b")
"""End-to-end training by torch's own pipelines."""
MIN_PIPELINE_TORCH = (2, 8)


def check_pipeline_support(strategy: str) -> None:
    """Reject GPipe and 1F1B on a torch whose schedules sum micro-batch gradients or hang.

    Raises:
        UserError: The strategy needs a newer torch.
    """
    if strategy not in PIPELINES:
        return
    from importlib.metadata import version

    installed = version("torch")
    if tuple(map(int, re.findall(r"\d+", installed)[:2])) < MIN_PIPELINE_TORCH:
        required = ".".join(map(str, MIN_PIPELINE_TORCH))
        raise UserError(
            f"{strategy} requires torch {required} or later: the pipeline schedules of torch "
            f"{installed} compute wrong gradients or hang",
            f"pip install 'torch>={required}', or use the end-to-end strategy",
        )


def reach_of(strategy: str, num_stages: int) -> int:
    """Return n, how many stages ahead a strategy's losses lie, the own one counted.

    Raises:
        UserError: There is no such strategy, or it needs more stages.
    """
    match = re.fullmatch(r"(\d+)-wise", strategy)
    reach = num_stages if strategy in ("end-to-end", *PIPELINES) else NAMES.get(strategy)
    reach = int(match[1]) if match else reach
    if reach is None or reach < 1:
        raise UserError(
            f"unknown strategy {strategy!r}",
            "strategies: local, pairwise, 3-wise, ..., end-to-end, gpipe, 1f1b",
        )
    if reach > num_stages:
        raise UserError(
            f"{strategy} training needs {reach} stages, not {num_stages}",
            "end-to-end follows the last loss from every stage",
        )
    return reach


def name_of(reach: int, num_stages: int) -> str:
    """Return the name of a strategy."""
    if reach == num_stages:
        return "end-to-end"
    return {number: name for name, number in NAMES.items()}.get(reach, f"{reach}-wise")


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanConfig(Seeded):
    """Settings of `mlscale interlock plan`."""

    stages: tuple[int, ...] = opt(
        (4, 8), help="Stages of the pipeline, with commas.", metavar="N,N", ge=2, le=64
    )
    micro_batches: tuple[int, ...] = opt(
        (1, 2, 4, 8), help="Micro-batches of a batch, with commas.", metavar="N,N", ge=1, le=64
    )
    head: float = opt(
        0.3, help="Time of a head, in forward passes of a batch through a stage.", ge=0, le=100
    )
    hop: float = opt(0.0, help="Time from one stage to the next, in the same unit.", ge=0, le=100)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainConfig(Seeded):
    """Settings of `mlscale interlock train`."""

    strategy: str = opt("pairwise", help="local, pairwise, 3-wise, ..., end-to-end, gpipe or 1f1b.")
    stages: int = opt(4, help="Parts that the network is cut into.", ge=2, found=torchrun_size)
    micro_batches: int = opt(2, help="Parts of a batch that are under way together.", ge=1)
    finish: str | None = opt(None, help="Strategy of the last epochs, as in end-to-end.")
    finish_at: float = opt(
        0.5, help="Share of the epochs after which that one takes over.", ge=0, le=1
    )
    cut: tuple[int, ...] = opt(
        (), help="Layers after which to cut, with commas; else balanced.", metavar="N,N", ge=1
    )
    balance: Literal["flops", "time"] = opt(
        "flops",
        help="What stages share evenly: operations, or seconds, which differ from run to run.",
    )
    head_layers: int = opt(0, help="Blocks of its own before each head.", ge=0, le=8)
    task: str = opt("digits-resnet8", help="What is learned: text-gpt, cifar10, ...")
    data_dir: Path | None = opt(None, help="Folder with the task's data.")
    max_train: int | None = opt(None, help="Training examples kept.", ge=1)
    epochs: int = opt(10, help="Passes over the data.", ge=1)
    batch: int = opt(64, help="Examples between two changes of the weights.", ge=1)
    optimizer: Literal["sgd", "adamw"] = opt("sgd", help="Of every stage.")
    lr: float = opt(0.05, help="Largest learning rate.", gt=0)
    weight_decay: float = opt(1e-4, help="Of the optimizer.", ge=0, flag=False)
    schedule: Literal["cosine", "linear", "constant"] = opt(
        "cosine", help="How the learning rate falls."
    )
    warmup: float = opt(0.05, help="Share of the training that it rises.", ge=0, le=1, flag=False)
    engine: Literal["processes", "one"] = opt(
        "processes", help="A process for each stage, or all in one: the same numbers."
    )
    silence_limit_s: float = opt(
        600.0,
        help="Seconds without a sign of life after which a stage is given up.",
        gt=0,
        flag=False,
        may_change=True,
    )

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        for strategy in (self.strategy, self.finish):
            if strategy is not None:
                reach_of(strategy, self.stages)
                check_pipeline_support(strategy)
        if self.batch % self.micro_batches:
            raise UserError(
                f"--batch {self.batch} does not divide into {self.micro_batches} micro-batches",
                f"use --batch {self.batch - self.batch % self.micro_batches or self.micro_batches}",
            )
        if self.strategy in PIPELINES and (self.finish or self.engine == "one"):
            raise UserError(
                f"{self.strategy} runs in processes, from the first epoch to the last",
                "end-to-end learns the same",
            )
        if self.strategy == "1f1b" and self.micro_batches < self.stages:
            raise UserError(
                f"1f1b needs a micro-batch for each of {self.stages} stages, or more",
                f"use --micro-batches {self.stages}, or gpipe",
            )
        if self.cut and len(self.cut) != self.stages - 1:
            raise UserError(f"--cut needs {self.stages - 1} places for {self.stages} stages")


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchConfig(JobSettings, Seeded):
    """Settings of `mlscale interlock bench`."""

    strategies: tuple[str, ...] = opt(
        ("local", "pairwise", "3-wise", "end-to-end", "local+end-to-end"),
        help="What to compare; with a plus, the second one trains the later half.",
        metavar="NAME,NAME",
    )
    stages: int = opt(4, help="Parts that the network is cut into.", ge=2)
    micro_batches: int = opt(4, help="Parts of a batch, for speed and memory.", ge=1)
    head: float = opt(
        0.3, help="Time of a head, in forward passes through a stage.", ge=0, flag=False
    )
    head_layers: int = opt(0, help="Blocks of its own before each head.", ge=0, le=8)
    task: str = opt("digits-resnet8", help="What is learned: text-gpt, cifar10, ...")
    data_dir: Path | None = opt(None, help="Folder with the task's data.")
    max_train: int | None = opt(None, help="Training examples kept.", ge=1)
    epochs: int = opt(10, help="Passes over the data.", ge=1)
    batch: int = opt(64, help="Examples between two changes of the weights.", ge=1)
    optimizer: Literal["sgd", "adamw"] = opt("sgd", help="Of every stage.")
    lrs: tuple[float, ...] = opt(
        (0.02, 0.06, 0.2), help="Learning rates that each is tried with.", metavar="X,X", gt=0
    )
    seeds: int = opt(5, help="Training runs of each: seed, seed + 1, ...", ge=1, may_change=True)
    accuracy_margin: float = opt(
        0.01,
        help="Non-inferiority margin: the largest acceptable accuracy loss (0.01 is one point).",
        ge=0,
        le=1,
        may_change=True,
    )

    def __post_init__(self) -> None:
        """Check the settings, as every training run would."""
        check_fields(self)
        if "end-to-end" not in self.strategies or len({*self.strategies}) < len(self.strategies):
            raise UserError("--strategies names each once, end-to-end among them")
        for strategy in self.strategies:
            self.training(strategy, self.lrs[0], self.seed, self.micro_batches)

    def training(self, strategy: str, lr: float, seed: int, micro_batches: int = 1) -> TrainConfig:
        """Return the settings of one training run; the quality does not depend on the engine."""
        first, _, finish = strategy.partition("+")
        return TrainConfig(
            strategy=first,
            finish=finish or None,
            stages=self.stages,
            task=self.task,
            data_dir=self.data_dir,
            max_train=self.max_train,
            epochs=self.epochs,
            batch=self.batch,
            optimizer=self.optimizer,
            head_layers=self.head_layers,
            lr=lr,
            seed=seed,
            micro_batches=micro_batches,
            engine="one",
        )


def tiny_bench() -> BenchConfig:
    """Return a quick look."""
    return BenchConfig(
        strategies=("local", "end-to-end"), epochs=2, max_train=400, batch=32, lrs=(0.06,), seeds=2
    )


BENCH_PRESETS: dict[str, Callable[[], BenchConfig]] = {"tiny": tiny_bench}


def tiny() -> TrainConfig:
    """Return a training that ends in seconds."""
    return TrainConfig(epochs=2, max_train=400, batch=32)


TRAIN_PRESETS: dict[str, Callable[[], TrainConfig]] = {"tiny": tiny}
