"""`mlscale decentral`: train without a central average, on any graph, and know what it costs."""

from __future__ import annotations

import typer

from mlscale.cli.execute import execute
from mlscale.cli.options import Common, takes
from mlscale.core.torchrun import torchrun_world
from mlscale.decentral.bench.config import BENCH_PRESETS, BenchConfig, ReportConfig
from mlscale.decentral.graphs.config import GraphsConfig
from mlscale.decentral.plan.config import PlanConfig
from mlscale.decentral.training.config import REPLICA_MODULES, TRAIN_PRESETS, TrainConfig

app = typer.Typer(no_args_is_help=True, rich_markup_mode=None)


@app.command("train")
@takes(TrainConfig, TRAIN_PRESETS)
def train(config: TrainConfig, common: Common) -> None:
    """Train replicas that average with their neighbors."""
    execute("decentral.train", config, common, name=f"{config.algorithm}-{config.graph}")


def prepare_train(config: TrainConfig) -> None:
    """Let the replicas' fork server import torch while this process does."""
    from mlscale.core.engine.process import prepare_fork_server

    if config.engine == "processes" and torchrun_world() is None:
        prepare_fork_server(REPLICA_MODULES, num_threads=1)


@app.command("bench")
@takes(BenchConfig, BENCH_PRESETS)
def bench(config: BenchConfig, common: Common) -> None:
    """Train on many graphs with many seeds and set them beside all-reduce."""
    execute("decentral.bench", config, common, name=config.task)


@app.command("report")
@takes(ReportConfig)
def report(config: ReportConfig, common: Common) -> None:
    """Set stored benchmarks and training runs side by side in a new report."""
    execute("decentral.report", config, common, name=config.runs[0].name)


@app.command("graphs")
@takes(GraphsConfig)
def graphs(config: GraphsConfig, common: Common) -> None:
    """List the graphs: degree, mixing, how far apart ranks stay."""
    study = "decentral.drawings" if config.draw else "decentral.graphs"
    execute(study, config, common, name="graphs")


@app.command("plan")
@takes(PlanConfig)
def plan(config: PlanConfig, common: Common) -> None:
    """Predict bytes and time of a step, every graph against all-reduce."""
    execute("decentral.plan", config, common)
