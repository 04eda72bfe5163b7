"""Configuration of `mlscale decentral train`. Standard library only: `--help` imports this."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from mlscale.core.config import InvalidOptionError, SeededConfig, opt, validate_fields
from mlscale.core.devices import check_device_name
from mlscale.core.tasks.options import TASK_HELP, TaskOptions, make_task_defaults
from mlscale.core.torchrun import get_torchrun_world_size
from mlscale.core.trackers.options import TrackerNames, log_to_option
from mlscale.decentral.graphs.names import MixingFormName, WeightingRuleName

if TYPE_CHECKING:
    from collections.abc import Callable

LrScalingRule = Literal["none", "sqrt", "linear"]
EngineName = Literal["processes", "simulate"]
AlgorithmName = Literal[
    "atc",
    "awc",
    "sgp",
    "qg-dsgdm",
    "decentlam",
    "tracking",
    "d2",
    "choco",
    "pga",
    "local",
    "diloco",
    "allreduce",
]
REPLICA_PRELOAD_MODULES = ("mlscale.decentral.training.engines.processes", "PIL.Image")
"""Modules that replica processes preload: the worker and the image decoder."""
CodecName = Literal["top-k", "sign", "quantise"]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingRecipe(SeededConfig, TaskOptions):
    """Task and optimizer options that `decentral train` and `decentral bench` share."""

    task: str = opt("digits", help=TASK_HELP, section="Data")
    data_dir: Path | None = opt(None, help="Directory with the task's dataset.", section="Data")
    max_train: int | None = opt(
        None,
        help="Maximum number of training examples. Default: all.",
        ge=1,
        cli_name="max-train-samples",
        section="Data",
    )
    k0: int | None = opt(
        None, help="Initial number of neighbors in the adaptive Ada topology.", ge=1, flag=False
    )
    gamma: str | None = opt(
        None, help="Neighbors that the Ada topology drops per epoch, e.g. 0.5 or 1/3.", flag=False
    )
    codec: CodecName = opt("top-k", help="Compression operator used by CHOCO-SGD.", flag=False)
    inner_steps: int | None = opt(
        None,
        help=(
            "Steps between global averages in local, pga and diloco. Default: 16, or 32 for diloco."
        ),
        ge=1,
        flag=False,
    )
    outer_lr: float = opt(0.7, help="Learning rate of DiLoCo's outer optimizer.", gt=0, flag=False)
    outer_momentum: float = opt(
        0.9, help="Nesterov momentum of DiLoCo's outer optimizer.", ge=0, le=1, flag=False
    )
    epochs: int = opt(30, help="Number of training epochs.", ge=1, section="Optimization")
    batch: int = opt(
        16, help="Batch size per replica.", ge=1, cli_name="batch-size", section="Optimization"
    )
    micro_batch: int | None = opt(
        None,
        help="Examples per forward and backward pass, for gradient accumulation. Default: all.",
        ge=1,
        cli_name="micro-batch-size",
        section="Optimization",
    )
    optimizer: Literal["sgd", "adam", "adamw"] = opt(
        "sgd",
        help="Optimizer used by each replica, unless the task defines one.",
        section="Optimization",
    )
    lr: float = opt(
        0.05, help="Base learning rate, before --lr-scaling.", gt=0, section="Optimization"
    )
    momentum: float = opt(
        0.9,
        help="SGD momentum. Ignored by algorithms with built-in momentum (qg-dsgdm, decentlam).",
        ge=0,
        le=1,
        flag=False,
    )
    weight_decay: float = opt(1e-4, help="Weight decay of the optimizer.", ge=0, flag=False)
    lr_scaling: LrScalingRule = opt(
        "none",
        help="Rule for scaling the learning rate with the number of replicas.",
        section="Optimization",
    )
    warmup_epochs: float = opt(
        0.0,
        help="Epochs of linear warmup: from the base to the scaled learning rate, or else from 0.",
        ge=0,
        flag=False,
    )
    warmup_from_zero: bool = opt(
        True,
        help="Whether the warmup starts from 0 if the learning rate is not scaled.",
        legacy=False,
        flag=False,
    )
    schedule: Literal["cosine", "constant"] = opt(
        "cosine", help="Learning rate schedule after the warmup.", flag=False
    )
    max_grad_norm: float | None = opt(
        None, help="Maximum L2 norm for gradient clipping. Default: no clipping.", gt=0, flag=False
    )
    split: Literal["iid", "dirichlet"] = opt(
        "iid",
        help="Partition of the training data across replicas: IID, or Dirichlet label skew.",
        section="Data",
    )
    alpha: float = opt(
        0.5,
        help="Concentration of --split dirichlet. Lower values give more label skew.",
        gt=0,
        section="Data",
    )
    checkpoint_every_s: float = opt(
        300.0,
        help="Seconds between checkpoints within an epoch. Every epoch also ends with one.",
        ge=0,
        flag=False,
        may_change=True,
    )
    silence_limit_s: float = opt(
        600.0,
        help="Heartbeat timeout in seconds, after which a process counts as failed.",
        gt=0,
        flag=False,
        may_change=True,
    )
    device: str = opt(
        "auto", help="Compute device: auto, cpu or cuda.", may_change=True, section="Execution"
    )

    def __post_init__(self) -> None:
        """Validate the fields, the device name and the task options."""
        validate_fields(self)
        check_device_name(self.device)
        self.check_task_options()


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainConfig(TrainingRecipe):
    """Configuration of `mlscale decentral train`."""

    graph: str = opt(
        "exp",
        help="Communication topology, e.g. exp, ring, torus, onepeer, lattice-4, ada or file:PATH.",
        section="Gossip",
    )
    weights: WeightingRuleName = opt(
        "default",
        help="Weighting rule of the mixing matrix. Each topology has a default.",
        section="Gossip",
    )
    form: MixingFormName = opt(
        "plain", help="Form of the mixing matrix: plain W, or lazy (I + W) / 2.", section="Gossip"
    )
    algorithm: AlgorithmName = opt(
        "atc",
        help=(
            "Decentralized optimization algorithm: atc, awc, sgp, qg-dsgdm, decentlam, tracking, "
            "d2, choco, pga, local, diloco or allreduce."
        ),
        metavar="NAME",
        section="Gossip",
    )
    gpus: int = opt(
        8,
        help="Number of replicas: one per GPU, or CPU processes if there are too few GPUs.",
        ge=1,
        detect=get_torchrun_world_size,
        section="Execution",
    )
    engine: EngineName = opt(
        "processes",
        help="Run one process per replica, or simulate all replicas in a single process.",
        section="Execution",
    )
    on_failure: Literal["stop", "continue"] = opt(
        "stop",
        help="Whether training stops or continues when a replica's process fails.",
        may_change=True,
        section="Execution",
    )
    judged: int = opt(
        64,
        help="Maximum number of evenly spaced replicas that are evaluated individually.",
        ge=1,
        flag=False,
    )
    judged_every_epochs: int = opt(
        1,
        help=(
            "Epochs between evaluations of individual replicas. The last epoch is always evaluated."
        ),
        ge=1,
        flag=False,
    )
    log_to: TrackerNames = log_to_option(section="Execution")

    def __post_init__(self) -> None:
        """Validate the fields, the device name and the failure policy."""
        validate_fields(self)
        check_device_name(self.device)
        self.check_task_options()
        if self.on_failure == "continue" and self.engine == "simulate":
            raise InvalidOptionError(
                ("on_failure",), "continue requires --engine processes", has_flag=True
            )


FINETUNING_DEFAULTS = {
    "optimizer": "adamw",
    "lr": 5e-5,
    "weight_decay": 0.01,
    "max_grad_norm": 1.0,
    "epochs": 3,
    "batch": 8,
}
"""The defaults of `--model` runs."""
get_train_defaults = make_task_defaults(FINETUNING_DEFAULTS)


def list_preloaded_modules(config: TrainConfig) -> tuple[str, ...]:
    """Return the modules that are imported once for all replica processes."""
    transformers = ("transformers.modeling_utils",) if config.model else ()
    return (*REPLICA_PRELOAD_MODULES, *transformers)


def make_tiny_config() -> TrainConfig:
    """Return a two-replica preset that trains in seconds."""
    return TrainConfig(gpus=2, epochs=2, batch=64)


TRAIN_PRESETS: dict[str, Callable[[], TrainConfig]] = {"tiny": make_tiny_config}
