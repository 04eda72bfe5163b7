"""The simulated mixer and simulated training runs: products, traffic and interruptions."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
import torch

from mlscale.core.runs.metrics_log import read_records
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.decentral.compression.registry import CODECS
from mlscale.decentral.exchange.simulated import SimulatedMixer
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.training import run as train
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.mean_model import compute_consensus_distance

if TYPE_CHECKING:
    from pathlib import Path

TINY_CONFIG = TrainConfig(
    gpus=3, epochs=3, batch_size=16, max_train_samples=96, engine="simulate", graph="ring"
)


@pytest.mark.parametrize("name", ["ring", "exp", "onepeer", "complete", "star"])
@pytest.mark.parametrize("num_ranks", [8, 40])
def test_simulated_mixer_multiplies_by_mixing_matrix(name: str, num_ranks: int) -> None:
    graph = make_graph(name, num_ranks)
    mixer = SimulatedMixer(graph.at)
    x_NP = torch.randn(num_ranks, 5, dtype=torch.float64)
    for step in range(2):
        expected = torch.from_numpy(graph.at(step).to_dense()) @ x_NP
        assert torch.allclose(mixer.start(x_NP, step)(), expected, atol=1e-12)
    sends = graph.at(0).degrees.mean() + graph.at(1).degrees.mean()
    if name == "complete":  # by doubling: log2 8, and 5 + 1 for the two set bits of 40
        sends = 2 * {8: 3, 40: 6}[num_ranks]
    assert mixer.traffic.sent_bytes == pytest.approx(40 * sends)


def test_simulated_mean_counts_all_reduce_traffic() -> None:
    mixer = SimulatedMixer(make_graph("ring", 4).at)
    x_NP = torch.arange(8.0).view(4, 2)
    assert mixer.mean(x_NP).tolist() == [[3, 4]] * 4
    assert mixer.traffic.sent_bytes == 2 * 8 * 3 / 4


def test_simulated_compression_depends_on_seed_rank_and_step() -> None:
    graph = make_graph("ring", 4)
    x_NP = torch.randn(1, 600).expand(4, 600)
    codec = CODECS["quantize"]
    q_NP, _ = SimulatedMixer(graph.at, seed=1).start_encoded(x_NP, 0, codec)
    same_NP, _ = SimulatedMixer(graph.at, seed=1).start_encoded(x_NP, 0, codec)
    assert torch.equal(q_NP, same_NP)
    assert not torch.equal(q_NP[0], q_NP[1])
    later_NP, _ = SimulatedMixer(graph.at, seed=1).start_encoded(x_NP, 1, codec)
    other_NP, _ = SimulatedMixer(graph.at, seed=2).start_encoded(x_NP, 0, codec)
    assert not torch.equal(q_NP, later_NP)
    assert not torch.equal(q_NP, other_NP)


def test_consensus_distance_matches_manual_computation() -> None:
    x_NP = np.array([[0, 0], [2, 0], [1, 3]], np.float32)
    assert compute_consensus_distance(x_NP) == pytest.approx((2 + 2 + 4) / 3)


class InterruptedRun(Run):
    """A run that receives Ctrl-C in the middle of an epoch."""

    def stop_in(self, epoch: int) -> InterruptedRun:
        outer = self.reporter

        class Reporter:
            def note(self, text: str) -> None:
                outer.note(text)

            def progress(self, done: float, total: float | None, text: str) -> None:
                if epoch < done < epoch + 1:
                    raise KeyboardInterrupt

        self.reporter = Reporter()
        return self


def read_records_without_timing(directory: Path) -> list[dict[str, Any]]:
    return [
        {name: value for name, value in record.items() if name != "seconds"}
        for record in read_records(directory / "metrics.jsonl")
    ]


def test_interrupted_simulation_resumes_exactly(tmp_path: Path) -> None:
    uninterrupted = open_run("decentral.train", TINY_CONFIG, out=tmp_path / "reference")
    uninterrupted.finish(train.run(TINY_CONFIG, uninterrupted))
    stopped = InterruptedRun("decentral.train", TINY_CONFIG, tmp_path / "stopped")
    (tmp_path / "stopped").mkdir()
    stopped.begin()
    with pytest.raises(KeyboardInterrupt):
        train.run(TINY_CONFIG, stopped.stop_in(2))
    stopped.finish(
        train.build_result(train.build_training_setup(TINY_CONFIG), stopped, "interrupted")
    )
    assert len(read_records(tmp_path / "stopped" / "metrics.jsonl")) == 2
    resumed = open_run("decentral.train", TINY_CONFIG, out=tmp_path / "stopped")
    resumed.finish(train.run(TINY_CONFIG, resumed))
    assert "resuming from the checkpoint of epoch 2" in resumed.notes
    assert read_records_without_timing(tmp_path / "stopped") == read_records_without_timing(
        tmp_path / "reference"
    )
    models = [
        (tmp_path / name / "model.safetensors").read_bytes() for name in ("stopped", "reference")
    ]
    assert models[0] == models[1]


def test_simulation_is_deterministic_per_seed(tmp_path: Path) -> None:
    logs = []
    for name, seed in (("one", 0), ("same", 0), ("other", 1)):
        config = TrainConfig(
            gpus=3,
            epochs=2,
            batch_size=16,
            max_train_samples=96,
            engine="simulate",
            graph="exp",
            seed=seed,
        )
        run = Run("decentral.train", config, None)
        train.run(config, run)
        logs.append(json.dumps([{**record, "seconds": 0} for record in run.records]))
        assert name
    assert logs[0] == logs[1] != logs[2]


def test_ada_traffic_decreases_as_graph_shrinks() -> None:
    config = TrainConfig(
        gpus=8,
        epochs=4,
        batch_size=4,
        max_train_samples=96,
        engine="simulate",
        graph="ada",
        k0=7,
        gamma="2",
    )
    run = Run("decentral.train", config, None)
    result = train.run(config, run)
    assert [record["neighbors"] for record in run.records] == [7, 4, 2, 2]
    num_bytes = 4 * train.build_training_setup(config).task.make_model(0)[1].weight.numel()
    assert run.records[0]["sent_bytes_per_step"] > 3 * num_bytes  # by doubling
    ratio = run.records[0]["sent_bytes_per_step"] / run.records[-1]["sent_bytes_per_step"]
    assert ratio == pytest.approx(3 / 2)
    graphs = [(stage["epoch"], stage["graph"]) for stage in result.protocol["graphs"]]
    assert graphs == [(1, "complete"), (2, "lattice-4"), (3, "lattice-2")]
