"""Settings of `mlscale decentral bench` and `report`.

Standard library only: `--help` imports this.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.config import Seeded, check_fields, opt
from mlscale.core.devices import check_device_name
from mlscale.core.engine.config import JobSettings
from mlscale.core.errors import UserError
from mlscale.decentral.graphs.names import FormName, WeightsName
from mlscale.decentral.plan.config import check_graphs, check_ranks
from mlscale.decentral.training.config import AlgorithmName, EngineName, Recipe, TrainConfig

if TYPE_CHECKING:
    from collections.abc import Callable

ADA = "ada"
BASELINE = "allreduce"
MOST_REPLICAS = 1024
"""A simulation holds them all."""


SOME_USE = {
    "k0": {ADA},
    "gamma": {ADA},
    "inner_steps": {"local", "pga", "diloco"},
    "outer_lr": {"diloco"},
    "outer_momentum": {"diloco"},
}
"""Settings for a few graphs or algorithms; training runs of others keep the defaults."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchConfig(Recipe, JobSettings):
    """Settings of `mlscale decentral bench`."""

    graphs: tuple[str, ...] = opt(
        ("complete", "exp", "torus", "ring", "onepeer", ADA),
        help="Graphs to compare, with commas.",
        metavar="NAMES",
    )
    n: tuple[int, ...] = opt(
        (8,), help="Numbers of replicas, with commas.", ge=2, le=MOST_REPLICAS, metavar="N[,N]"
    )
    algorithms: tuple[AlgorithmName, ...] = opt(
        ("atc",),
        help="Algorithms of train, with commas; all-reduce is always compared with.",
        metavar="NAMES",
    )
    seeds: int = opt(5, help="Training runs of each.", ge=1, may_change=True)
    epochs: int = opt(20, help="Passes over the data, at each n the same examples.", ge=1)
    replicas: EngineName = opt("simulate", help="All in one process, or a process for each.")
    weights: WeightsName = opt("default", help="Rule of the graphs' weights.", flag=False)
    form: FormName = opt("plain", help="Matrices W, or lazy: (I + W) / 2.", flag=False)
    judged: int = opt(
        64, help="Replicas whose own accuracy is measured, chosen evenly.", ge=1, flag=False
    )
    report: bool = opt(True, help="Draw figures and report.html.", flag=False)

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        check_device_name(self.device)
        check_ranks(self.n)
        check_graphs(tuple(name for name in self.graphs if name != ADA))
        if self.graphs.count(ADA) > 1:
            raise UserError("the same graph is named twice", "name each once")
        if not self.algorithms or len(set(self.algorithms)) != len(self.algorithms):
            raise UserError("--algorithms must name one or more, each once", "as in atc,tracking")
        if self.replicas == "processes" and self.engine == "ray":
            raise UserError(
                "--replicas processes talk to one another on this machine, not on Ray",
                "use --engine local, or --replicas simulate",
            )

    def training(
        self, algorithm: str, graph: str | None, n: int, *, seed: int, epochs: int
    ) -> TrainConfig:
        """Return the settings of one training.

        Args:
            algorithm: As the user names it.
            graph: As the user names it; None where the algorithm uses none.
            n: Replicas.
            seed: Of this training.
            epochs: Of this training.
        """
        shared: dict[str, Any] = {
            field.name: getattr(self, field.name) for field in dataclasses.fields(Recipe)
        }
        defaults = {field.name: field.default for field in dataclasses.fields(Recipe)}
        for name, users in SOME_USE.items():
            if not users & {algorithm, graph}:
                shared[name] = defaults[name]
        own: dict[str, Any] = {
            "algorithm": algorithm,
            "graph": graph or "complete",
            "gpus": n,
            "seed": seed,
            "epochs": epochs,
            "engine": self.replicas,
            "weights": self.weights if graph else "default",
            "form": self.form if graph else "plain",
            "judged": self.judged,
            "judged_every_epochs": epochs,  # the last alone: it costs more than training does
        }
        return TrainConfig(**(shared | own))

    def drawn(self, epochs: int) -> list[TrainConfig]:
        """Return settings with each graph at the fewest replicas, for a report to draw."""
        return [
            self.training("atc", graph, min(self.n), seed=self.seed, epochs=epochs)
            for graph in self.graphs
        ]


def tiny_bench() -> BenchConfig:
    """Return a benchmark that ends in seconds."""
    return BenchConfig(
        graphs=("complete", "ring", "ada"),
        n=(4,),
        seeds=3,
        epochs=4,
        batch=8,
        lr=0.2,
        max_train=256,
    )


BENCH_PRESETS: dict[str, Callable[[], BenchConfig]] = {"tiny": tiny_bench}


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportConfig(Seeded):
    """Settings of `mlscale decentral report`."""

    runs: tuple[Path, ...] = opt(
        help="Run directories of `mlscale decentral bench` and `train`.",
        argument=True,
        metavar="RUN...",
    )

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        if not self.runs or len(set(self.runs)) != len(self.runs):
            raise UserError("RUN... must name one run or more, each once")
