"""Configuration of `mlscale decentral bench` and `mlscale decentral report`.

Standard library only: `--help` imports this.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from mlscale.core.config.base import SeededConfig
from mlscale.core.config.fields import opt
from mlscale.core.config.options import encoding_option, report_option, seeds_option
from mlscale.core.config.validation import validate_fields
from mlscale.core.engine.config import SweepSettings
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import check_device_name
from mlscale.core.sweeps.options import (
    list_recorded_methods,
    lrs_option,
    names_option,
    versus_option,
)
from mlscale.core.trackers.options import TrackerNames, log_to_option
from mlscale.core.user_code.trust import is_class_reference
from mlscale.decentral.algorithms.names import OPTION_DEFAULTS, check_algorithm_name
from mlscale.decentral.graphs.names import MixingFormName, WeightingRuleName
from mlscale.decentral.options import (
    evaluated_replicas_option,
    mixing_form_option,
    mixing_weights_option,
)
from mlscale.decentral.plan.config import check_graph_names, check_world_sizes
from mlscale.decentral.training.config import (
    IMAGENET_RECIPE,
    EngineName,
    TrainConfig,
    TrainingRecipe,
)
from mlscale.supervised.tasks.options import is_custom_task

ADA_GRAPH_NAME = "ada"
BASELINE_ALGORITHM = "allreduce"
BASELINE_NAME = "all-reduce"
TUNING_SEED_OFFSET = 1_000_000
MAX_BENCH_REPLICAS = 1024
"""Size limit, because a simulation keeps all replicas in memory."""


ALGORITHMS_OR_GRAPHS_BY_OPTION = {
    "k0": {ADA_GRAPH_NAME},
    "gamma": {ADA_GRAPH_NAME},
    "inner_steps": {"local", "pga", "diloco"},
    "outer_lr": {"diloco"},
    "outer_momentum": {"diloco"},
    "codec": {"choco"},
}
"""The topologies or algorithms that use each specific option. Other runs keep its default."""
CLASS_OPTIONS_KEY = "class_options"
"""The record key of the options that a custom algorithm takes, for code that cannot import it."""
VERSUS_HELP = (
    "Reference of the paired differences: an algorithm (on the same graph), a graph (with the same "
    "algorithm) or ALGORITHM/GRAPH. Default: all-reduce."
)


def may_use_option(
    name: str, algorithm: str, graph: str | None, class_options: str | None = None
) -> bool:
    """Return whether a method may use one of `ALGORITHMS_OR_GRAPHS_BY_OPTION`.

    Args:
        name: The option.
        algorithm: The method's algorithm.
        graph: Its topology.
        class_options: The value of `CLASS_OPTIONS_KEY`. Default: a custom class may take any.
    """
    if is_class_reference(algorithm) and name in OPTION_DEFAULTS:
        return class_options is None or name in class_options.split(",")
    return not {algorithm, graph}.isdisjoint(ALGORITHMS_OR_GRAPHS_BY_OPTION.get(name, ()))


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchConfig(TrainingRecipe, SweepSettings):
    """Configuration of `mlscale decentral bench`."""

    holds_out_validation: ClassVar[bool] = True
    graphs: tuple[str, ...] = opt(
        ("complete", "exp", "torus", "ring", "onepeer", ADA_GRAPH_NAME),
        help="Comma-separated communication topologies to compare.",
        section="Comparison",
        metavar="NAMES",
        may_change=True,
    )
    n: tuple[int, ...] = opt(
        (8,),
        help="Comma-separated numbers of replicas to compare.",
        section="Comparison",
        ge=2,
        le=MAX_BENCH_REPLICAS,
        metavar="N[,N]",
        may_change=True,
    )
    algorithms: tuple[str, ...] = opt(
        ("atc",),
        help=(
            "Comma-separated decentralized algorithms: built-in names, FILE.py:CLASS or "
            "module:CLASS. The all-reduce baseline is always included."
        ),
        section="Comparison",
        metavar="NAMES",
        may_change=True,
    )
    versus: str | None = versus_option(help=VERSUS_HELP, section="Comparison")
    names: tuple[str, ...] = names_option(section="Comparison")
    seeds: int = seeds_option(5, per="configuration", section="Comparison")
    epochs: int = opt(
        20,
        help=(
            "Number of training epochs, adjusted so that every world size sees equally many "
            "examples."
        ),
        ge=1,
        section="Optimization",
    )
    lrs: tuple[float, ...] = lrs_option(
        (),
        help=(
            "Comma-separated base learning rates to try instead of --lr. Each method gets its "
            "best one, chosen on additional seeds that are not reported. Default: 1/8 to 16 times "
            "the default rate, unless --lr or a preset gives a rate, or --algorithms is only atc."
        ),
    )
    tuning_seeds: int = opt(
        1,
        help="Number of additional seeds that try every rate of --lrs.",
        ge=1,
        le=100,
        may_change=True,
        section="Optimization",
    )
    target_loss: float | None = opt(
        None,
        help=(
            "Test loss for which the steps and bytes are reported. Default: the lowest one that "
            "every run reaches, or a lower one if a run passes that before its first evaluation."
        ),
        may_change=True,
        metavar="LOSS",
        section="Comparison",
    )
    replica_engine: EngineName = opt(
        "simulate",
        help="Simulate all replicas of a run in one process, or run one process per replica.",
        section="Execution",
    )
    weights: WeightingRuleName = mixing_weights_option(flag=False)
    form: MixingFormName = mixing_form_option(flag=False)
    judged: int = evaluated_replicas_option()
    report: bool = report_option()
    log_to: TrackerNames = log_to_option(section="Execution")

    def __post_init__(self) -> None:
        """Validate the fields, topologies, algorithms and engines."""
        validate_fields(self)
        check_device_name(self.device)
        self.check_task_options()
        check_world_sizes(self.n)
        check_graph_names(tuple(name for name in self.graphs if name != ADA_GRAPH_NAME))
        if self.graphs.count(ADA_GRAPH_NAME) > 1:
            raise UserError(
                f"duplicate graph names in {','.join(self.graphs)}", "list each graph once"
            )
        for algorithm in self.algorithms:
            check_algorithm_name(algorithm, "--algorithms")
        if not self.algorithms or len(set(self.algorithms)) != len(self.algorithms):
            raise UserError(
                "--algorithms must list at least one algorithm, without duplicates",
                "e.g. --algorithms atc,tracking",
            )
        if len(set(self.lrs)) != len(self.lrs):
            raise UserError(f"--lrs requires distinct values, got {list(self.lrs)}")
        if self.replica_engine == "processes" and self.engine == "ray":
            raise UserError(
                "--replica-engine processes runs on this machine and does not support --engine ray",
                "use --engine local, or --replica-engine simulate",
            )

    @property
    def max_evaluated_replicas(self) -> int:
        """The maximum number of replicas to evaluate, stored as `judged`."""
        return self.judged

    @property
    def shared_lr(self) -> float | None:
        """The base learning rate of all methods, or None if each one is tuned."""
        if len(self.lrs) > 1:
            return None
        return self.lrs[0] if self.lrs else self.lr

    def list_shared_code(self) -> list[str]:
        """See `MethodSweepConfig`."""
        return [self.task] if self.model is None and is_custom_task(self.task) else []

    def list_changeable_options(
        self, stored: Mapping[str, Any], records: Sequence[Mapping[str, Any]]
    ) -> set[str]:
        """See `GrowingConfig`. Every record names its learning rate, wherever that came from."""
        class_options = {
            record.get("algorithm"): record.get(CLASS_OPTIONS_KEY) for record in records
        }
        algorithms = list_recorded_methods(stored, records, option="algorithms", field="algorithm")
        graphs = list_recorded_methods(stored, records, option="graphs", field="graph")
        unused = {
            name
            for name in ALGORITHMS_OR_GRAPHS_BY_OPTION
            if not any(
                may_use_option(name, str(algorithm), graph, class_options.get(algorithm))
                for algorithm, graph in itertools.product(algorithms, graphs)
            )
        }
        if unused >= set(self.explicit_options) ^ set(stored.get("explicit_options", ())):
            unused.add("explicit_options")
        return {"lr", "use_task_lr", *unused}

    def get_tuning_seeds(self) -> range:
        """Return the seeds that select the learning rates. Raising `seeds` does not change them."""
        is_high = self.seed >= 2 * TUNING_SEED_OFFSET  # this keeps them within the valid range
        first = self.seed + (-TUNING_SEED_OFFSET if is_high else TUNING_SEED_OFFSET)
        return range(first, first + (self.tuning_seeds if len(self.lrs) > 1 else 0))

    def training(
        self,
        algorithm: str,
        graph: str | None,
        n: int,
        *,
        seed: int,
        epochs: int,
        class_options: str | None = None,
    ) -> TrainConfig:
        """Build the configuration of one training run with `n` replicas.

        `graph` is None for an algorithm that uses no topology. Options that the method does not use
        keep their defaults; see `may_use_option`.
        """
        shared: dict[str, Any] = {
            field.name: getattr(self, field.name) for field in dataclasses.fields(TrainingRecipe)
        }
        defaults = {field.name: field.default for field in dataclasses.fields(TrainingRecipe)}
        for name in ALGORITHMS_OR_GRAPHS_BY_OPTION:
            if not may_use_option(name, algorithm, graph, class_options):
                shared[name] = defaults[name]
        shared["explicit_options"] = tuple(
            name
            for name in self.explicit_options
            if may_use_option(name, algorithm, graph, class_options)
        )
        overrides: dict[str, Any] = {
            "algorithm": algorithm,
            "graph": graph or "complete",
            "gpus": n,
            "holds_out_validation": True,
            "seed": seed,
            "epochs": epochs,
            "engine": self.replica_engine,
            "weights": self.weights if graph else "default",
            "form": self.form if graph else "plain",
            "judged": self.judged,
            "judged_every_epochs": epochs,  # last epoch only: evaluation costs more than training
        }
        return TrainConfig(**(shared | overrides))

    def drawn(self, epochs: int) -> list[TrainConfig]:
        """Return one configuration per topology at the smallest world size, for the graph plots."""
        return [
            self.training("atc", graph, min(self.n), seed=self.seed, epochs=epochs)
            for graph in self.graphs
        ]


def make_tiny_bench_config() -> BenchConfig:
    """Return a small benchmark preset that finishes in seconds."""
    return BenchConfig(
        graphs=("complete", "ring", "ada"),
        n=(4,),
        seeds=3,
        epochs=4,
        batch_size=8,
        lr=0.2,
        max_train_samples=256,
    )


def make_findings_bench_config() -> BenchConfig:
    """Return the preset that compares topologies with up to the paper's 1,008 replicas."""
    return BenchConfig(
        task="fashion_mnist-mlp",
        graphs=("exp", "ring", ADA_GRAPH_NAME),
        n=(8, 64, 1008),
        epochs=12,
        batch_size=8,
        lr=0.004,
        lr_scaling="sqrt",
        warmup_epochs=2.0,
        judged=8,
    )


def make_convergence_bench_config() -> BenchConfig:
    """Return the preset that compares the steps to a target loss, with a tuned rate per graph."""
    return dataclasses.replace(
        make_findings_bench_config(),
        graphs=("exp", "torus", "ring", ADA_GRAPH_NAME),
        n=(64, 256),
        epochs=16,
        lrs=(0.002, 0.004, 0.008, 0.016, 0.032),
        seed=1_000,
        seeds=10,
    )


def make_imagenet_bench_config() -> BenchConfig:
    """Return the preset that compares Ada with all-reduce in the standard ImageNet recipe."""
    return BenchConfig(
        **IMAGENET_RECIPE, graphs=(ADA_GRAPH_NAME,), replica_engine="processes", judged=8
    )


BENCH_PRESETS: dict[str, Callable[[], BenchConfig]] = {
    "tiny": make_tiny_bench_config,
    "findings": make_findings_bench_config,
    "findings_convergence": make_convergence_bench_config,
    "imagenet": make_imagenet_bench_config,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportConfig(SeededConfig):
    """Configuration of `mlscale decentral report`."""

    runs: tuple[Path, ...] = opt(
        help="Run directories of `mlscale decentral bench` or `train` to compare.",
        argument=True,
        metavar="RUN...",
    )
    versus: str | None = versus_option(help=VERSUS_HELP)
    names: tuple[str, ...] = names_option()
    encoding: str | None = encoding_option()

    def __post_init__(self) -> None:
        """Validate the fields and the list of runs."""
        validate_fields(self)
        if not self.runs or len(set(self.runs)) != len(self.runs):
            raise UserError("expected at least one run directory, without duplicates")
