"""Tests of the quadruped task: batched controllers, fitness and descriptors."""

import math
from pathlib import Path

import pytest
import torch

from mlscale.core.runs import open_run
from mlscale.rl.qd import run as runs
from mlscale.rl.qd.config import RunConfig
from mlscale.rl.qd.tasks.quadruped import (
    CONTROLLER_LAYER_SHAPES,
    QuadrupedTask,
    compute_actions,
    unpack_controller_layers,
)
from mlscale.rl.robots.physics import RobotStates


def test_batched_controllers_match_per_genome_loop() -> None:
    task = QuadrupedTask()
    genomes = task.sample(5, torch.Generator().manual_seed(0)) + 0.1
    inputs = torch.randn(5, 36)
    actions = compute_actions(unpack_controller_layers(genomes), inputs)
    for genome, x, outputs in zip(genomes, inputs, actions, strict=True):
        start = 0
        for num_in, num_out in CONTROLLER_LAYER_SHAPES:
            weights = genome[start : start + num_in * num_out].reshape(num_in, num_out)
            start += num_in * num_out
            x = torch.tanh(x @ weights + genome[start : start + num_out])
            start += num_out
        assert start == task.num_genes
        assert torch.allclose(x, outputs, atol=1e-5)


def test_quadruped_with_zero_actions_stays_upright() -> None:
    still = torch.zeros(3, QuadrupedTask.num_genes)
    fitness, ends = QuadrupedTask("position").evaluate(still)
    assert fitness.tolist() == [1.0] * 3
    assert ends[:, 0].abs().max() < 0.2  # the robot leans back on its compliant joints
    assert ends[:, 1].abs().max() < 1e-6
    _, contacts = QuadrupedTask("gait").evaluate(still)
    assert contacts.min() > 0.9
    # Saturated actions on every joint incur the full action penalty of 0.1.
    driven = still.clone()
    driven[:, -12:] = 20.0
    fitness, _ = QuadrupedTask().evaluate(driven)
    assert fitness.max() <= 0.9 + 1e-6


def test_quadruped_fitness_is_zero_when_tipped_over(monkeypatch: pytest.MonkeyPatch) -> None:
    task, half = QuadrupedTask(), math.radians(80) / 2
    zeros = torch.zeros(2, 3)
    states = RobotStates(
        position_N3=torch.tensor([[0.5, 0.0, 0.3]] * 2),
        quaternion_N4=torch.tensor([[1.0, 0, 0, 0], [math.cos(half), 0, math.sin(half), 0]]),
        joints_N12=torch.zeros(2, 12),
        velocity_N3=zeros,
        angular_velocity_N3=zeros,
        joint_velocities_N12=torch.zeros(2, 12),
        contacts_N4=torch.ones(2, 4, dtype=torch.bool),
    )
    steps = [(states, torch.zeros(2, 12), torch.zeros(2, dtype=torch.bool))] * 100
    monkeypatch.setattr(task, "_rollout", lambda _: steps)
    fitness, ends = task.evaluate(torch.zeros(2, task.num_genes))
    assert fitness.tolist() == [1.0, 0.0]
    assert ends.tolist() == [[0.5, 0.0], [0.0, 0.0]]


def test_quadruped_evaluation_is_independent_of_batch() -> None:
    task = QuadrupedTask()
    genomes = task.sample(6, torch.Generator().manual_seed(1))
    together, alone = task.evaluate(genomes), task.evaluate(genomes[2:3])
    again = task.evaluate(genomes)
    assert torch.equal(together.descriptors_BK, again.descriptors_BK)
    assert torch.allclose(together.descriptors_BK[2], alone.descriptors_BK[0], atol=1e-3)
    assert len({tuple(position) for position in together.descriptors_BK.tolist()}) == 6


@pytest.mark.parametrize(("descriptor", "cells"), [("position", "8,8"), ("gait", "3,3,3,3")])
def test_quadruped_report_embeds_one_motion_per_elite(
    descriptor: str, cells: str, tmp_path: Path
) -> None:
    config = RunConfig(
        task="quadruped", descriptor=descriptor, cells=cells, batch=8, evaluations=16
    )
    run = open_run("qd.run", config, out=tmp_path / "run")
    result = runs.run(config, run)
    run.finish(result)
    num = round(result.metrics["coverage"].value * math.prod(map(int, cells.split(","))))
    html = (tmp_path / "run" / "report.html").read_text()
    assert html.count('"fps"') == num > 1
