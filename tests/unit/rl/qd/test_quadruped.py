"""The quadruped's networks by a slow loop, and what its robots are said to have done."""

import math
from pathlib import Path

import pytest
import torch

from mlscale.core.runs import open_run
from mlscale.rl.qd import run as runs
from mlscale.rl.qd.config import RunConfig
from mlscale.rl.qd.tasks.quadruped import LAYERS, Quadruped, act, unpacked
from mlscale.rl.robots.physics import States


def test_each_network_sees_its_own_inputs() -> None:
    task = Quadruped()
    genomes = task.sample(5, torch.Generator().manual_seed(0)) + 0.1
    inputs = torch.randn(5, 36)
    found = act(unpacked(genomes), inputs)
    for genome, x, outputs in zip(genomes, inputs, found, strict=True):
        start = 0
        for num_in, num_out in LAYERS:
            weights = genome[start : start + num_in * num_out].reshape(num_in, num_out)
            start += num_in * num_out
            x = torch.tanh(x @ weights + genome[start : start + num_out])
            start += num_out
        assert start == task.num_genes
        assert torch.allclose(x, outputs, atol=1e-5)


def test_a_robot_that_does_nothing_stays_up() -> None:
    still = torch.zeros(3, Quadruped.num_genes)
    fitness, ends = Quadruped("position").evaluate(still)
    assert fitness.tolist() == [1.0] * 3
    assert ends[:, 0].abs().max() < 0.2  # it leans back on its soft joints
    assert ends[:, 1].abs().max() < 1e-6
    _, downs = Quadruped("gait").evaluate(still)
    assert downs.min() > 0.9
    # Every joint driven half a radian away, all the time, costs a tenth
    driven = still.clone()
    driven[:, -12:] = 20.0
    fitness, _ = Quadruped().evaluate(driven)
    assert fitness.max() <= 0.9 + 1e-6


def test_a_robot_on_its_head_is_not_upright(monkeypatch: pytest.MonkeyPatch) -> None:
    task, half = Quadruped(), math.radians(80) / 2
    zeros = torch.zeros(2, 3)
    states = States(
        position_N3=torch.tensor([[0.5, 0.0, 0.3]] * 2),
        quaternion_N4=torch.tensor([[1.0, 0, 0, 0], [math.cos(half), 0, math.sin(half), 0]]),
        joints_N12=torch.zeros(2, 12),
        velocity_N3=zeros,
        turning_N3=zeros,
        joint_speeds_N12=torch.zeros(2, 12),
        touches_N4=torch.ones(2, 4, dtype=torch.bool),
    )
    steps = [(states, torch.zeros(2, 12), torch.zeros(2, dtype=torch.bool))] * 100
    monkeypatch.setattr(task, "_move", lambda _: steps)
    fitness, ends = task.evaluate(torch.zeros(2, task.num_genes))
    assert fitness.tolist() == [1.0, 0.0]
    assert ends.tolist() == [[0.5, 0.0], [0.0, 0.0]]


def test_a_robot_does_the_same_alone_and_among_others() -> None:
    task = Quadruped()
    genomes = task.sample(6, torch.Generator().manual_seed(1))
    together, alone = task.evaluate(genomes), task.evaluate(genomes[2:3])
    again = task.evaluate(genomes)
    assert torch.equal(together.descriptors_BK, again.descriptors_BK)
    assert torch.allclose(together.descriptors_BK[2], alone.descriptors_BK[0], atol=1e-3)
    assert len({tuple(place) for place in together.descriptors_BK.tolist()}) == 6


@pytest.mark.parametrize(("descriptor", "cells"), [("position", "8,8"), ("gait", "3,3,3,3")])
def test_the_page_has_the_motion_of_each_robot(descriptor: str, cells: str, tmp_path: Path) -> None:
    config = RunConfig(
        task="quadruped", descriptor=descriptor, cells=cells, batch=8, evaluations=16
    )
    run = open_run("qd.run", config, out=tmp_path / "run")
    result = runs.run(config, run)
    run.finish(result)
    num = round(result.metrics["coverage"].value * math.prod(map(int, cells.split(","))))
    page = (tmp_path / "run" / "report.html").read_text()
    assert page.count('"pictures_per_s"') == num > 1
