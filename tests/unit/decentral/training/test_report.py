"""The communication graph section of the `decentral train` report."""

from pathlib import Path

import pytest

from mlscale.core.report.blocks import FigureBlock, KeyValueList, ReportBlock
from mlscale.core.runs.results import Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.report import build_graph_sections, format_schedule_titles
from mlscale.decentral.training.setup import build_topology_schedule

pytestmark = pytest.mark.renders_figures


def build_graph_block(
    config: TrainConfig, directory: Path, status: RunStatus = "complete"
) -> ReportBlock:
    run = Run("decentral.train", config, directory)
    num_epochs = config.epochs if status == "complete" else 0
    run.records = [{"epoch": epoch + 1} for epoch in range(num_epochs)]
    (section,) = build_graph_sections(config, run, Result(study=run.study, status=status))
    assert section.title == "Communication graph"
    (block,) = section.blocks
    return block


@pytest.mark.parametrize(
    ("graph", "num_replicas", "status"),
    [("exp", 8, "complete"), ("onepeer", 4, "interrupted"), ("complete", 1, "failed")],
)
def test_training_report_plots_topology_for_any_run_status(
    graph: str, num_replicas: int, status: RunStatus, tmp_path: Path
) -> None:
    block = build_graph_block(TrainConfig(graph=graph, gpus=num_replicas), tmp_path, status)
    assert isinstance(block, FigureBlock)
    assert f"{graph} topology with {num_replicas} replica" in block.caption
    assert (tmp_path / "figures" / f"{graph}-n{num_replicas}.svg").read_text() == block.svg


def test_training_report_plots_every_ada_graph_with_hundreds_of_replicas(tmp_path: Path) -> None:
    config = TrainConfig(graph="ada", gpus=600, epochs=4)
    block = build_graph_block(config, tmp_path)
    assert isinstance(block, FigureBlock)
    assert "mixing matrix" in block.caption
    assert block.svg.count("<image") == len(build_topology_schedule(config).stages) == 4
    assert len(block.svg) < 200_000


def test_topology_schedule_titles_mark_unreached_graphs() -> None:
    schedule = build_topology_schedule(
        TrainConfig(graph="ada", gpus=16, epochs=6, k0=6, gamma="1")
    ).stages
    assert format_schedule_titles(schedule, 6, 1) == [
        "lattice-6\nepoch 1",
        "lattice-4\nepochs 2-3",
        "lattice-2\nepochs 4-6 (not reached)",
    ]


def test_training_report_omits_graph_plot_for_algorithm_without_topology(tmp_path: Path) -> None:
    block = build_graph_block(TrainConfig(algorithm="allreduce"), tmp_path)
    assert isinstance(block, KeyValueList)
    assert "allreduce" in block.entries["topology"]
    assert not (tmp_path / "figures").exists()


def test_training_report_notes_missing_edge_list_file(tmp_path: Path) -> None:
    block = build_graph_block(TrainConfig(graph=f"file:{tmp_path / 'edges.txt'}"), tmp_path)
    assert isinstance(block, KeyValueList)
    assert "edges.txt cannot be plotted" in block.entries["topology"]
