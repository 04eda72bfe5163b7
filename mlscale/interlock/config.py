"""Configuration of the `mlscale interlock` commands. Standard library only: `--help` imports it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any, ClassVar, Literal

from mlscale.core.config.base import SeededConfig
from mlscale.core.config.fields import opt
from mlscale.core.config.options import checkpoint_interval_option, device_option, seeds_option
from mlscale.core.config.validation import validate_fields
from mlscale.core.engine.config import SweepSettings, heartbeat_timeout_option
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import check_device_name
from mlscale.core.sweeps.options import check_versus, lrs_option, tuning_seeds_option, versus_option
from mlscale.core.system.torchrun import get_torchrun_world_size
from mlscale.core.trackers.options import TrackerNames, log_to_option
from mlscale.core.training.options import max_grad_norm_option, warmup_option, weight_decay_option
from mlscale.interlock.strategies import (
    BASELINE_STRATEGIES,
    DEFAULT_STRATEGIES,
    TWO_STAGE_STRATEGIES,
    parse_method,
    parse_strategy_reach,
)
from mlscale.supervised.tasks.options import (
    TaskOptions,
    continue_from_option,
    holds_out_validation_option,
    task_option,
)

TiedEmbeddingsMode = Literal["auto", "tie", "untie"]


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanConfig(SeededConfig):
    """Configuration of `mlscale interlock plan`."""

    stages: tuple[int, ...] = opt(
        (4, 8),
        help="Comma-separated numbers of pipeline stages to simulate.",
        metavar="N,N",
        ge=2,
        le=64,
    )
    micro_batches: tuple[int, ...] = opt(
        (1, 2, 4, 8),
        help="Comma-separated numbers of micro-batches per batch to simulate.",
        metavar="N,N",
        ge=1,
        le=64,
    )
    head_time: float = opt(
        0.3,
        help="Compute time of an auxiliary head, relative to one stage's forward pass of a batch.",
        ge=0,
        le=100,
    )
    transfer_time: float = opt(
        0.0,
        help=(
            "Transfer time between adjacent stages, relative to one stage's forward pass of a "
            "batch."
        ),
        ge=0,
        le=100,
    )


@dataclass(frozen=True, kw_only=True)
class TrainingRecipe(TaskOptions):
    """Task, partition and optimizer settings shared by `interlock train` and `interlock bench`."""

    __slots__ = ()  # Multiple base classes cannot all have non-empty slots.

    task: str = task_option("digits-resnet8")
    split_points: tuple[int, ...] = opt(
        (),
        help=(
            "Comma-separated layer counts after which the network is split into stages. Default: "
            "balanced automatically."
        ),
        metavar="N,N",
        ge=1,
        section="Pipeline",
    )
    head_layers: int = opt(
        0, help="Number of extra blocks in each auxiliary head.", ge=0, le=8, section="Pipeline"
    )
    tied_embeddings: TiedEmbeddingsMode = opt(
        "auto",
        help=(
            "Weights that several stages share: keep them tied, which synchronizes those stages, "
            "or train separate copies. auto unties a Transformers model unless training is end to "
            "end."
        ),
        section="Pipeline",
    )
    epochs: int = opt(10, help="Number of training epochs.", ge=1, section="Optimization")
    batch_size: int = opt(
        64,
        help="Batch size per optimizer step.",
        ge=1,
        section="Optimization",
    )
    optimizer: Literal["sgd", "adamw"] = opt(
        "sgd", help="Optimizer used by each pipeline stage.", section="Optimization"
    )

    def get_recipe(self) -> dict[str, Any]:
        """Return the shared settings, as keyword arguments for another command's config."""
        return {field.name: getattr(self, field.name) for field in fields(TrainingRecipe)}


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainConfig(TrainingRecipe, SeededConfig):
    """Configuration of `mlscale interlock train`."""

    continue_from: Path | None = continue_from_option()
    holds_out_validation: bool = holds_out_validation_option()
    strategy: str = opt(
        "pairwise",
        help="Gradient routing strategy: local, pairwise, 3-wise, ..., end-to-end, gpipe or 1f1b.",
        section="Pipeline",
    )
    stages: int = opt(
        4,
        help="Number of pipeline stages.",
        ge=2,
        detect=get_torchrun_world_size,
        section="Pipeline",
    )
    micro_batches: int = opt(2, help="Number of micro-batches per batch.", ge=1, section="Pipeline")
    final_strategy: str | None = opt(
        None,
        help="Strategy to switch to for the final epochs, e.g. end-to-end. Default: no switch.",
        section="Pipeline",
    )
    switch_at: float = opt(
        0.5,
        help="Fraction of the epochs after which training switches to --final-strategy.",
        ge=0,
        le=1,
        section="Pipeline",
    )
    local_loss_weight: float | None = opt(
        None,
        help=(
            "Weight of a stage's own auxiliary loss, added to the downstream loss that trains it. "
            "Default: 1 for language models, otherwise 0."
        ),
        ge=0,
        section="Pipeline",
    )
    balance: Literal["flops", "time"] = opt(
        "flops",
        help=(
            "Cost that automatic split points balance across stages: FLOPs, or measured time, "
            "which varies between runs."
        ),
        section="Pipeline",
    )
    lr: float = opt(0.05, help="Peak learning rate.", gt=0, section="Optimization")
    weight_decay: float = weight_decay_option(1e-4)
    max_grad_norm: float | None = max_grad_norm_option(
        None,
        help=(
            "Maximum L2 norm for gradient clipping: of all stages if training is end to end or "
            "they have tied weights, otherwise of each stage. Default: no clipping."
        ),
        flag=True,
        section="Optimization",
    )
    schedule: Literal["cosine", "linear", "constant"] = opt(
        "cosine", help="Learning rate decay schedule after the warmup.", section="Optimization"
    )
    warmup: float = warmup_option(0.05)
    engine: Literal["processes", "one"] = opt(
        "processes",
        help="Run one process per stage, or all stages in one process. The results are identical.",
        section="Pipeline",
    )
    device: str = device_option(
        help="Compute device: auto, cpu, cuda, cuda:N or mps. Stages share GPUs if they must.",
        section="Execution",
    )
    checkpoint_every_s: float = checkpoint_interval_option(
        300.0, help="Seconds between checkpoints within an epoch.", gt=0, flag=False
    )
    timeout: float = heartbeat_timeout_option(
        600.0, help="Heartbeat timeout in seconds, after which a stage counts as failed."
    )
    log_to: TrackerNames = log_to_option(section="Execution")

    def __post_init__(self) -> None:
        """Validate the fields, the strategies, the micro-batches and the split points."""
        validate_fields(self)
        self.check_task_options()
        check_device_name(self.device)
        for strategy in (self.strategy, self.final_strategy):
            if strategy is not None:
                parse_strategy_reach(strategy, self.stages)
        if self.batch_size % self.micro_batches:
            raise UserError(
                f"--batch-size {self.batch_size} is not divisible by --micro-batches "
                f"{self.micro_batches}",
                "use --batch-size "
                f"{self.batch_size - self.batch_size % self.micro_batches or self.micro_batches}",
            )
        if self.strategy in BASELINE_STRATEGIES and (self.final_strategy or self.engine == "one"):
            raise UserError(
                f"--strategy {self.strategy} does not support --final-strategy or --engine one",
                "use --strategy end-to-end, which computes the same gradients",
            )
        if self.strategy == "1f1b" and self.micro_batches < self.stages:
            raise UserError(
                f"1f1b requires at least as many micro-batches as stages ({self.stages}), got "
                f"{self.micro_batches}",
                f"use --micro-batches {self.stages}, or --strategy gpipe",
            )
        if self.split_points and len(self.split_points) != self.stages - 1:
            raise UserError(
                f"--split-points requires {self.stages - 1} values for {self.stages} stages, got "
                f"{len(self.split_points)}"
            )

    def get_reach(self, epoch: int) -> int:
        """Return the n of the n-wise strategy that trains a zero-based epoch."""
        is_finishing = epoch >= self.switch_at * self.epochs
        strategy = self.final_strategy if is_finishing and self.final_strategy else self.strategy
        return parse_strategy_reach(strategy, self.stages)

    @property
    def reaches(self) -> set[int]:
        """The n of each n-wise strategy that trains some epoch."""
        return {self.get_reach(0), self.get_reach(self.epochs - 1)}

    @property
    def supports_local_loss(self) -> bool:
        """Whether some stage has an auxiliary head, but is trained on a downstream loss."""
        return any(1 < reach < self.stages for reach in self.reaches)

    @property
    def would_use_local_loss(self) -> bool:
        """Whether the local loss is disabled, and enabling it would change training."""
        return self.supports_local_loss and not self.local_loss_weight


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchConfig(TrainingRecipe, SweepSettings, SeededConfig):
    """Configuration of `mlscale interlock bench`."""

    holds_out_validation: ClassVar[bool] = True
    strategies: tuple[str, ...] = opt(
        DEFAULT_STRATEGIES,
        help=(
            "Comma-separated strategies to compare. A+B switches from A to B halfway through "
            "training, and A@W trains with a local loss weight of W."
        ),
        metavar="NAME,NAME",
        may_change=True,
        section="Comparison",
    )
    versus: str | None = versus_option(
        help=(
            "Strategy with which the others are compared. The recommendation always refers to "
            "end-to-end training, which is also the default."
        ),
        section="Comparison",
    )
    local_loss_weight: float | None = opt(
        None,
        help=(
            "Weight of a stage's own auxiliary loss, for the strategies without a suffix @W. "
            "Default: 1 for language models, otherwise 0."
        ),
        ge=0,
        section="Comparison",
    )
    target_loss: float | None = opt(
        None,
        help=(
            "Test loss at which the strategies' training times are compared. Default: each seed's "
            "final loss with local or end-to-end training, whichever is higher, or a lower loss "
            "if a strategy passes that before its first evaluation."
        ),
        may_change=True,
        section="Comparison",
    )
    evaluations_per_epoch: int = opt(
        1,
        help="Number of test set evaluations per epoch, for the time to the target loss.",
        ge=1,
        le=1_000,
        flag=False,
    )
    stages: int = opt(4, help="Number of pipeline stages.", ge=2, section="Pipeline")
    micro_batches: int = opt(
        4,
        help="Number of micro-batches per batch, for the speed and memory estimates.",
        ge=1,
        section="Pipeline",
    )
    head_time: float = opt(
        0.3,
        help="Compute time of an auxiliary head, relative to one stage's forward pass.",
        ge=0,
        flag=False,
    )
    lrs: tuple[float, ...] = lrs_option((0.02, 0.06, 0.2))
    tuning_seeds: int | None = tuning_seeds_option()
    seeds: int = seeds_option(5, per="strategy and learning rate", section="Comparison")
    accuracy_margin: float = opt(
        0.01,
        help="Non-inferiority margin: the largest acceptable accuracy loss (0.01 is one point).",
        ge=0,
        le=1,
        may_change=True,
        section="Comparison",
    )
    loss_margin: float = opt(
        0.05,
        help=(
            "Non-inferiority margin for tasks without accuracy: the largest acceptable relative "
            "increase in test loss."
        ),
        ge=0,
        may_change=True,
        section="Comparison",
    )
    log_to: TrackerNames = log_to_option()

    def __post_init__(self) -> None:
        """Validate the fields and the training configuration of each strategy."""
        validate_fields(self)
        self.check_task_options()
        check_device_name(self.device)
        if self.stages == 2 and self.strategies == DEFAULT_STRATEGIES:
            object.__setattr__(self, "strategies", TWO_STAGE_STRATEGIES)
        if "end-to-end" not in self.strategies or len({*self.strategies}) < len(self.strategies):
            raise UserError("--strategies must include end-to-end and must not contain duplicates")
        for strategy in self.strategies:
            self.training(strategy, self.lrs[0], self.seed, self.micro_batches)
        check_versus(self.versus, self.strategies)

    def list_changeable_options(
        self, stored: Mapping[str, Any], records: Sequence[Mapping[str, Any]]
    ) -> set[str]:
        """See `GrowingConfig`. Every record names its learning rate, wherever that came from."""
        del stored, records
        return {"use_task_lr"}

    def training(self, strategy: str, lr: float, seed: int, micro_batches: int = 1) -> TrainConfig:
        """Build the configuration of one single-process run. Accuracy is engine-independent."""
        (first, *finish), weight = parse_method(strategy)
        return TrainConfig(
            **self.get_recipe(),
            strategy=first,
            final_strategy=finish[0] if finish else None,
            local_loss_weight=self.local_loss_weight if weight is None else weight,
            stages=self.stages,
            lr=lr,
            seed=seed,
            micro_batches=micro_batches,
            engine="one",
            holds_out_validation=True,
        )


def make_tiny_bench_config() -> BenchConfig:
    """Return a small benchmark preset that finishes in seconds."""
    return BenchConfig(
        strategies=("local", "end-to-end"),
        epochs=2,
        max_train_samples=400,
        batch_size=32,
        lrs=(0.06,),
        seeds=2,
    )


def make_image_findings_config() -> BenchConfig:
    """Return the preset of the published findings for a ResNet-8 on Fashion-MNIST."""
    return BenchConfig(
        task="fashion_mnist-resnet8",
        strategies=("local", "pairwise", "pairwise@1", "end-to-end"),
        max_train_samples=20_000,
        epochs=1,
        batch_size=32,
        lrs=(0.02, 0.06, 0.2, 0.6),
        tuning_seeds=1,
    )


def make_text_findings_config() -> BenchConfig:
    """Return the preset of the published findings for a byte-level GPT."""
    return BenchConfig(
        task="text-gpt-deep",
        strategies=("local", "pairwise", "end-to-end"),
        split_points=(3, 5, 7),  # two blocks per stage
        epochs=2,
        evaluations_per_epoch=3,
        batch_size=64,
        optimizer="adamw",
        lrs=(0.02, 0.05),
        tuning_seeds=1,
    )


def make_text_rates_findings_config() -> BenchConfig:
    """Return `findings_text` with more rates and new seeds, and also without the local loss.

    Two seeds choose each strategy's rate, and 15 more compare the strategies. The target loss is
    above the mean final loss of every strategy in `findings_text`.
    """
    return replace(
        make_text_findings_config(),
        strategies=("local", "pairwise@0", "pairwise", "end-to-end"),
        lrs=(0.004, 0.01, 0.02, 0.05, 0.1, 0.2),
        target_loss=2.0,
        evaluations_per_epoch=5,
        seed=1000,
        seeds=17,
        tuning_seeds=2,
    )


BENCH_PRESETS: dict[str, Callable[[], BenchConfig]] = {
    "tiny": make_tiny_bench_config,
    "findings_image": make_image_findings_config,
    "findings_text": make_text_findings_config,
    "findings_text_rates": make_text_rates_findings_config,
}


def make_tiny_config() -> TrainConfig:
    """Return a small training preset that finishes in seconds."""
    return TrainConfig(epochs=2, max_train_samples=400, batch_size=32)


TRAIN_PRESETS: dict[str, Callable[[], TrainConfig]] = {"tiny": make_tiny_config}
