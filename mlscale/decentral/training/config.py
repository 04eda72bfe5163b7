"""Configuration of `mlscale decentral train`. Standard library only: `--help` imports this."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from mlscale.core.config.base import SeededConfig
from mlscale.core.config.fields import opt
from mlscale.core.config.options import device_option
from mlscale.core.config.validation import InvalidOptionError, validate_fields
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import check_device_name
from mlscale.core.system.torchrun import get_torchrun_world_size
from mlscale.core.trackers.options import TrackerNames, log_to_option
from mlscale.core.training.options import max_grad_norm_option, weight_decay_option
from mlscale.core.user_code.trust import is_class_reference
from mlscale.decentral.algorithms.names import (
    ALGORITHM_NAMES,
    OPTION_DEFAULTS,
    check_algorithm_name,
)
from mlscale.decentral.algorithms.sync_options import OUTER_SYNC_ALGORITHMS, SyncDtype, SyncOptions
from mlscale.decentral.elastic.addresses import check_listen_address, parse_coordinator
from mlscale.decentral.graphs.file_size import get_size_defaults, infer_world_size
from mlscale.decentral.graphs.names import MixingFormName, WeightingRuleName
from mlscale.decentral.options import (
    evaluated_replicas_option,
    mixing_form_option,
    mixing_weights_option,
)
from mlscale.supervised.tasks.options import (
    TaskOptions,
    continue_from_option,
    holds_out_validation_option,
    make_task_defaults,
)

LrScalingRule = Literal["none", "sqrt", "linear"]
EngineName = Literal["processes", "simulate"]
REPLICA_PRELOAD_MODULES = (
    "mlscale.decentral.training.engines.processes",
    "torch._dynamo",
    "PIL.Image",
)
"""Modules that replica processes preload: the worker, what optimizers import, and Pillow."""
AlphaConvention = Literal["total", "per-class"]
DEFAULT_ALPHA = 0.5
CodecName = Literal["top-k", "sign", "quantize"]
SLOW_LINKS_SECTION = "Slow links (local and diloco)"
ELASTIC_SECTION = "Elastic training (local and diloco)"
DEFAULT_LR = 0.05
DEFAULT_ELASTIC_REPLICAS = 2
MIN_TIMEOUT_IN_ROUNDS = 6
"""The last round of an epoch may take twice as long, and must fit in a third of the timeout."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingRecipe(SeededConfig, TaskOptions):
    """Task and optimizer options that `decentral train` and `decentral bench` share."""

    k0: int | None = opt(
        None, help="Initial number of neighbors in the adaptive Ada topology.", ge=1, flag=False
    )
    gamma: str | None = opt(
        None, help="Neighbors that the Ada topology drops per epoch, e.g. 0.5 or 1/3.", flag=False
    )
    codec: CodecName = opt(
        OPTION_DEFAULTS["codec"], help="Compression operator used by CHOCO-SGD.", flag=False
    )
    inner_steps: int | None = opt(
        None,
        help=(
            "Steps between global averages in local, pga and diloco. Default: 16, or 32 for diloco."
        ),
        ge=1,
        section="Optimization",
    )
    outer_lr: float = opt(
        OPTION_DEFAULTS["outer_lr"],
        help="Learning rate of DiLoCo's outer optimizer.",
        gt=0,
        flag=False,
    )
    outer_momentum: float = opt(
        OPTION_DEFAULTS["outer_momentum"],
        help="Nesterov momentum of DiLoCo's outer optimizer.",
        ge=0,
        le=1,
        flag=False,
    )
    explicit_options: tuple[str, ...] = opt(
        (),
        help=(
            "Options that a custom algorithm receives although they equal their defaults. It is "
            "set for those that you pass."
        ),
        flag=False,
    )
    epochs: int = opt(30, help="Number of training epochs.", ge=1, section="Optimization")
    batch_size: int = opt(16, help="Batch size per replica.", ge=1, section="Optimization")
    micro_batch_size: int | None = opt(
        None,
        help="Examples per forward and backward pass, for gradient accumulation. Default: all.",
        ge=1,
        section="Optimization",
    )
    optimizer: Literal["sgd", "adam", "adamw"] = opt(
        "sgd",
        help="Optimizer used by each replica, unless the task defines one.",
        section="Optimization",
    )
    lr: float = opt(
        DEFAULT_LR, help="Base learning rate, before --lr-scaling.", gt=0, section="Optimization"
    )
    momentum: float = opt(
        0.9,
        help="SGD momentum. Ignored by algorithms with built-in momentum (qg-dsgdm, decentlam).",
        ge=0,
        le=1,
        flag=False,
    )
    nesterov: bool = opt(False, help="Whether SGD uses Nesterov momentum.", flag=False)
    weight_decay: float = weight_decay_option(1e-4)
    decay_batch_norm: bool = opt(
        True,
        help="Whether weight decay applies to the parameters of batch norm layers.",
        flag=False,
    )
    lr_scaling: LrScalingRule = opt(
        "none",
        help="Rule for scaling the learning rate with the number of replicas.",
        section="Optimization",
    )
    lr_batch_size: int | None = opt(
        None,
        help=(
            "Global batch size at which --lr-scaling leaves --lr unchanged. Only larger batches "
            "then have a warmup. Default: the batch size of one replica."
        ),
        ge=1,
        le=2**30,
        flag=False,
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
        flag=False,
    )
    schedule: Literal["cosine", "constant", "step"] = opt(
        "cosine",
        help=(
            "Learning rate schedule after the warmup. step divides by 10 after 30, 60 and 80 of "
            "90 epochs, or after the same fractions of --epochs."
        ),
        section="Optimization",
    )
    max_grad_norm: float | None = max_grad_norm_option(None)
    split: Literal["iid", "dirichlet"] = opt(
        "iid",
        help="Partition of the training data across replicas: IID, or Dirichlet label skew.",
        section="Data",
    )
    reshuffle: bool = opt(
        False, help="Whether --split iid partitions the data again in every epoch.", flag=False
    )
    alpha: float = opt(
        DEFAULT_ALPHA,
        help=(
            "Concentration of --split dirichlet, by default summed over the classes. Lower values "
            "give more label skew."
        ),
        gt=0,
        section="Data",
    )
    alpha_convention: AlphaConvention = opt(
        "total",
        help=(
            "Meaning of --alpha. total: each class has the concentration alpha times its "
            "frequency (Hsu et al. 2019). per-class: each class has the concentration alpha, "
            "which gives less skew."
        ),
        section="Data",
    )
    checkpoint_every_s: float = opt(
        300.0,
        help="Seconds between checkpoints within an epoch. Every epoch also ends with one.",
        ge=0,
        flag=False,
        may_change=True,
    )
    timeout: float = opt(
        600.0,
        help="Heartbeat timeout in seconds, after which a process counts as failed.",
        gt=0,
        metavar="SECONDS",
        may_change=True,
        section="Execution",
    )
    device: str = device_option(help="Compute device: auto, cpu or cuda.", section="Execution")

    def __post_init__(self) -> None:
        """Validate the fields, the device name and the task options."""
        validate_fields(self)
        check_device_name(self.device)
        self.check_task_options()

    @property
    def algorithm_options(self) -> dict[str, Any]:
        """The options of the algorithm's constructor that the user has set."""
        return {
            name: getattr(self, name)
            for name, default in OPTION_DEFAULTS.items()
            if getattr(self, name) != default or name in self.explicit_options
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainConfig(TrainingRecipe):
    """Configuration of `mlscale decentral train`."""

    continue_from: Path | None = continue_from_option()
    holds_out_validation: bool = holds_out_validation_option()
    graph: str = opt(
        "exp",
        help=(
            "Communication topology, e.g. exp, ring, torus, onepeer, lattice-4, ada, file:PATH or "
            "FILE.py:FUNCTION."
        ),
        section="Gossip",
    )
    weights: WeightingRuleName = mixing_weights_option(section="Gossip")
    form: MixingFormName = mixing_form_option(section="Gossip")
    algorithm: str = opt(
        "atc",
        help=(
            f"Decentralized optimization algorithm: {', '.join(ALGORITHM_NAMES)}, or a subclass of "
            "mlscale.decentral.Algorithm as FILE.py:CLASS or module:CLASS."
        ),
        metavar="NAME",
        section="Gossip",
    )
    sync_dtype: SyncDtype = opt(
        "float32",
        help="Data type in which updates are sent. Rounding errors are added to the next update.",
        section=SLOW_LINKS_SECTION,
    )
    overlap_sync: bool = opt(
        False,
        help="Synchronize fragments of the model in turn while training continues.",
        section=SLOW_LINKS_SECTION,
    )
    round_seconds: float | None = opt(
        None,
        help=(
            "End each round after this time instead of after --inner-steps, and weight the "
            "replicas by the examples that they processed."
        ),
        gt=0,
        section=SLOW_LINKS_SECTION,
    )
    elastic: bool = opt(
        False,
        help="Train one replica of a run that machines may leave and join (elastic extra).",
        section=ELASTIC_SECTION,
    )
    coordinator: str | None = opt(
        None,
        help="Address of the coordinator. The replica that has this --address starts it.",
        metavar="HOST[:PORT]",
        may_change=True,
        section=ELASTIC_SECTION,
    )
    address: str | None = opt(
        None,
        help="IP address of this machine, on which the replica listens without authentication.",
        metavar="IP",
        may_change=True,
        section=ELASTIC_SECTION,
    )
    min_replicas: int = opt(
        DEFAULT_ELASTIC_REPLICAS,
        help="Training pauses while there are fewer replicas, and stops after --timeout.",
        ge=1,
        may_change=True,
        section=ELASTIC_SECTION,
    )
    gpus: int = opt(
        8,
        help=(
            "Number of replicas, which may exceed the number of GPUs (see --engine). With "
            "--elastic, the number at the start (default: 2). A graph file sets the default."
        ),
        ge=1,
        detect=get_torchrun_world_size,
        section="Gossip",
    )
    engine: Literal["auto", "processes", "simulate"] = opt(
        "auto",
        help=(
            "Run one process per replica, or simulate all replicas in a single process. auto "
            "simulates them on one GPU if there are too few GPUs."
        ),
        inherit=("auto",),
        section="Execution",
    )
    on_failure: Literal["stop", "continue"] = opt(
        "stop",
        help="Whether training stops or continues when a replica's process fails.",
        may_change=True,
        section="Execution",
    )
    judged: int = evaluated_replicas_option()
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
        """Validate the fields, the device name, the failure policy and the kind of rounds."""
        validate_fields(self)
        check_device_name(self.device)
        self.check_task_options()
        check_algorithm_name(self.algorithm, "--algorithm")
        if self.on_failure == "continue" and self.engine == "simulate":
            raise InvalidOptionError(
                ("on_failure",), "continue requires --engine processes", has_flag=True
            )
        self._check_sync_options()
        self._check_elastic_options()

    @property
    def option_needing_processes(self) -> str | None:
        """An option that the simulation does not support, if there is one."""
        used = {
            "--elastic": self.elastic,
            "--round-seconds": self.round_seconds,
            "--on-failure continue": self.on_failure == "continue",
        }
        return next((flag for flag, value in used.items() if value), None)

    @property
    def sync_options(self) -> SyncOptions | None:
        """The options for slow links, or None for the algorithm's plain form."""
        options = SyncOptions(self.sync_dtype, self.overlap_sync, self.round_seconds)
        return None if options.is_default and not self.elastic else options

    @property
    def max_evaluated_replicas(self) -> int:
        """The maximum number of replicas to evaluate, stored as `judged`."""
        return self.judged

    @property
    def eval_every_epochs(self) -> int:
        """The number of epochs between evaluations of replicas, stored as `judged_every_epochs`."""
        return self.judged_every_epochs

    def _check_sync_options(self) -> None:
        used = {
            "--elastic": self.elastic,
            "--round-seconds": self.round_seconds,
            "--overlap-sync": self.overlap_sync,
            "--sync-dtype": self.sync_dtype != "float32",
        }
        flag = next((flag for flag, value in used.items() if value), None)
        if flag and self.algorithm not in OUTER_SYNC_ALGORITHMS:
            raise UserError(f"{flag} requires --algorithm diloco or local, got {self.algorithm}")
        if self.elastic or self.round_seconds:
            if self.engine == "simulate":
                raise UserError(f"{flag} requires --engine processes")
            if self.split != "iid":
                raise UserError(f"{flag} redistributes the data, so it requires --split iid")
        if self.round_seconds and self.inner_steps:
            raise UserError("--round-seconds replaces --inner-steps", "use only one of them")
        if self.round_seconds and self.timeout < MIN_TIMEOUT_IN_ROUNDS * self.round_seconds:
            raise UserError(
                f"--round-seconds {self.round_seconds:g} is too long for --timeout "
                f"{self.timeout:g}",
                f"use --timeout {MIN_TIMEOUT_IN_ROUNDS * self.round_seconds:g} or more",
            )

    def _check_elastic_options(self) -> None:
        if not self.elastic:
            if self.coordinator or self.address or self.min_replicas != DEFAULT_ELASTIC_REPLICAS:
                raise UserError("--coordinator, --address and --min-replicas require --elastic")
            return
        if not self.coordinator or not self.address:
            raise UserError(
                "--elastic requires --coordinator and --address",
                "pass one machine's IP address as --coordinator everywhere, and each machine's own "
                "as --address",
            )
        parse_coordinator(self.coordinator)
        check_listen_address(self.address)
        if self.overlap_sync:
            raise UserError(
                "--overlap-sync cannot be combined with --elastic",
                "use --sync-dtype int8 and longer rounds to wait less",
            )


FINETUNING_DEFAULTS = {
    "optimizer": "adamw",
    "lr": 5e-5,
    "weight_decay": 0.01,
    "max_grad_norm": 1.0,
    "epochs": 3,
    "batch_size": 8,
}
"""The defaults of `--model` runs."""
DEFAULT_LR_FACTORS = (1 / 8, 1 / 4, 1 / 2, 1, 2, 4, 8, 16)
"""The default `--lrs` of `decentral bench`, as multiples of the default rate.

The grid is wide, because a method with larger steps wins if the best rate lies above it. Its lower
median must be 1, which `apply_task_lr` moves to the task's own rate.
"""
_get_task_defaults = make_task_defaults(FINETUNING_DEFAULTS)


def get_train_defaults(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults that depend on the given options."""
    defaults = _get_task_defaults(options) | _find_explicit_options(options)
    if options.get("elastic"):
        defaults["gpus"] = DEFAULT_ELASTIC_REPLICAS
    if "gpus" not in options and (size := infer_world_size([options.get("graph")])):
        defaults["gpus"] = size
    return defaults


def get_bench_defaults(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of `decentral bench` that depend on the given options."""
    defaults = (
        _get_task_defaults(options) | _find_explicit_options(options) | get_size_defaults(options)
    )
    # An algorithm can change the effective step size, so a shared rate would favor one of them.
    if set(_list_algorithms(options)) - {"atc"} and options.keys().isdisjoint(("lr", "lrs")):
        lr = defaults.get("lr", DEFAULT_LR)
        defaults["lrs"] = [factor * lr for factor in DEFAULT_LR_FACTORS]
    return defaults


def _list_algorithms(options: Mapping[str, Any]) -> list[str]:
    algorithms = options.get("algorithms") or options.get("algorithm") or ()
    if not isinstance(algorithms, list | tuple):
        algorithms = str(algorithms).split(",")
    return [str(name).strip() for name in algorithms]


def _find_explicit_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Record the options of a custom algorithm that are given, but equal their defaults."""
    is_custom = any(map(is_class_reference, _list_algorithms(options)))
    if not is_custom or "use_task_lr" in options:  # a run's config.json lists every default
        return {}
    names = [key for key, value in OPTION_DEFAULTS.items() if value and options.get(key) == value]
    return {"explicit_options": names}


def list_preloaded_modules(config: TrainConfig) -> tuple[str, ...]:
    """Return the modules that are imported once for all replica processes."""
    transformers = ("transformers.modeling_utils",) if config.model else ()
    return (*REPLICA_PRELOAD_MODULES, *transformers)


def make_tiny_config() -> TrainConfig:
    """Return a two-replica preset that trains in seconds."""
    return TrainConfig(gpus=2, epochs=2, batch_size=64)


IMAGENET_RECIPE: dict[str, Any] = {
    "task": "imagenet",
    "epochs": 90,
    "batch_size": 32,
    "optimizer": "sgd",
    "momentum": 0.9,
    "nesterov": True,
    "weight_decay": 1e-4,
    "decay_batch_norm": False,
    "lr": 0.1,
    "lr_scaling": "linear",
    "lr_batch_size": 256,
    "warmup_epochs": 5.0,
    "schedule": "step",
    "reshuffle": True,
}
"""ResNet-50 as in Goyal et al. 2017 (arXiv 1706.02677, sections 3, 5.1 and 5.3)."""


def make_imagenet_config() -> TrainConfig:
    """Return the preset of the standard 90-epoch ImageNet recipe."""
    return TrainConfig(**IMAGENET_RECIPE, judged=8, judged_every_epochs=10)


TRAIN_PRESETS: dict[str, Callable[[], TrainConfig]] = {
    "tiny": make_tiny_config,
    "imagenet": make_imagenet_config,
}
