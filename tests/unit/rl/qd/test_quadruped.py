"""Tests of the quadruped task: batched controllers, fitness and descriptors."""

import base64
import math
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from fake_gpus import mock_gpus
from matrix import nightly

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.resources.devices import choose_device
from mlscale.core.runs.opening import open_run
from mlscale.rl.qd import run as runs
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.tasks import quadruped, quadruped_episodes
from mlscale.rl.qd.tasks.devices import get_task_support
from mlscale.rl.qd.tasks.quadruped import QuadrupedTask
from mlscale.rl.qd.tasks.quadruped_episodes import (
    CONTROLLER_LAYER_SHAPES,
    EpisodeRunner,
    compute_actions,
    unpack_controller_layers,
)
from mlscale.rl.robots import backends, warp_simulation
from mlscale.rl.robots.physics import CpuPhysics, RobotStates
from mlscale.rl.robots.robot import load_default_robot
from mlscale.rl.robots.warp_physics import WarpPhysics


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


@pytest.mark.nightly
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
    monkeypatch.setattr(CpuPhysics, "simulate", lambda _: None)
    monkeypatch.setattr(CpuPhysics, "_read_states", lambda *_: states)
    fitness, ends = task.evaluate(torch.zeros(2, task.num_genes))
    assert fitness.tolist() == [1.0, 0.0]
    assert ends.tolist() == [[0.5, 0.0], [0.0, 0.0]]


def assert_independent_of_batch(task: QuadrupedTask) -> None:
    genomes = task.sample(6, torch.Generator().manual_seed(1))
    genomes[3:] *= 3  # these robots fall
    together = task.evaluate(genomes)
    assert len({tuple(position) for position in together.descriptors_BK.tolist()}) == 6
    task.evaluate(torch.full_like(genomes, math.nan))
    for rows in ([5, 4, 3, 2, 1, 0], [4], [3, 0]):
        for actual, expected in zip(task.evaluate(genomes[rows]), together, strict=True):
            assert torch.equal(actual, expected[rows])


def test_quadruped_evaluation_is_independent_of_batch() -> None:
    assert_independent_of_batch(QuadrupedTask())


@pytest.fixture
def warp_simulations(monkeypatch: pytest.MonkeyPatch) -> list[WarpPhysics]:
    """Make the task treat the CPU as a GPU, and return the simulations that it creates."""
    pytest.importorskip("mujoco_warp")
    simulations = []

    def make_physics(robot, num, device, threads, **options):
        simulations.append(WarpPhysics(robot, num, "cpu", **options))
        return simulations[-1]

    monkeypatch.setattr(quadruped_episodes, "make_physics", make_physics)
    monkeypatch.setattr(EpisodeRunner, "fits", lambda runner, num, _: num <= runner.capacity)
    return simulations


@pytest.mark.nightly
def test_quadruped_on_warp_reuses_one_simulation_for_smaller_batches(warp_simulations) -> None:
    assert_independent_of_batch(QuadrupedTask())
    assert len(warp_simulations) == 1


@pytest.mark.nightly
def test_quadruped_on_warp_matches_mujoco(request: pytest.FixtureRequest) -> None:
    genomes = QuadrupedTask().sample(16, torch.Generator().manual_seed(0))
    expected = QuadrupedTask().evaluate(genomes)
    request.getfixturevalue("warp_simulations")
    fitness, ends = QuadrupedTask().evaluate(genomes)
    # Contacts amplify rounding errors, so a few robots end up much further apart than the median.
    for errors in ((fitness - expected.fitness_B).abs(), (ends - expected.descriptors_BK).abs()):
        assert errors.median() < 1e-4
        assert errors.max() < 0.05


@pytest.mark.nightly
def test_quadruped_on_warp_fails_if_contacts_are_dropped(warp_simulations, monkeypatch) -> None:
    rows = warp_simulation.compute_contact_capacity(load_default_robot().model)[1]
    monkeypatch.setattr(warp_simulation, "compute_contact_capacity", lambda _: (2, rows))
    with pytest.raises(WorkFailed, match="dropped contacts"):
        QuadrupedTask().evaluate(torch.zeros(2, QuadrupedTask.num_genes))


def test_quadruped_selects_physics_by_device(monkeypatch: pytest.MonkeyPatch) -> None:
    mock_gpus(monkeypatch, 1)
    monkeypatch.setattr(backends, "is_warp_installed", lambda: False)
    device, obstacle = choose_device("cuda", support=get_task_support("quadruped"))
    assert device == "cpu"
    assert "mlscale[gpu]" in obstacle.hint
    assert choose_device("auto", support=get_task_support("arm")).device == "cuda"
    task = QuadrupedTask()
    with pytest.raises(UserError, match="'gpu' extra"):
        task.set_device("cuda")
    task.check_resume({})  # checkpoints that name no backend were simulated with MuJoCo
    with pytest.raises(UserError, match="simulated with MuJoCo Warp"):
        task.check_resume({"physics": "MuJoCo Warp"})

    monkeypatch.setattr(backends, "is_warp_installed", lambda: True)
    monkeypatch.setattr(backends, "find_warp_problem", lambda device: None)
    task.set_device(choose_device("auto", support=get_task_support("quadruped")).device)
    assert task.protocol == {"physics": "MuJoCo Warp"}
    with pytest.raises(UserError, match="cannot continue with MuJoCo Warp"):
        task.check_resume({})


def test_quadruped_motions_end_at_stored_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quadruped, "MIN_REPLAY_BATCH_SIZE", 3)
    genomes = QuadrupedTask().sample(4, torch.Generator().manual_seed(1))
    genomes[3] *= 10
    fitness, ends = QuadrupedTask().evaluate(genomes)
    ends[2] += 0.5
    elites = SimpleNamespace(
        cells_F=torch.arange(4), genomes_FD=genomes, fitness_F=fitness, descriptors_FK=ends
    )
    motions = QuadrupedTask().build_visualization(elites).motions
    for motion, end in zip(motions[:2], ends, strict=False):
        points_mm = np.frombuffer(base64.b64decode(motion["points"]), "<i2").reshape(-1, 17, 3)
        assert points_mm[-1, 0, :2] == pytest.approx(1000 * end.numpy(), abs=0.6)
        assert (motion["num"] - 1) / motion["fps"] == 2.0
        assert not motion["texts"]
    assert "differs" in motions[2]["texts"]["0"]
    ((frame, caption),) = motions[3]["texts"].items()
    assert caption == "fallen"
    assert int(frame) / 50 == pytest.approx(float(fitness[3]) / 0.9, abs=0.04)


@pytest.mark.parametrize(("descriptor", "cells"), [("position", "8,8"), nightly("gait", "3,3,3,3")])
def test_quadruped_report_embeds_one_motion_per_elite(
    descriptor: str, cells: str, tmp_path: Path
) -> None:
    config = RunConfig(
        task="quadruped", descriptor=descriptor, cells=cells, batch_size=8, evaluations=16
    )
    run = open_run("qd.run", config, out=tmp_path / "run")
    result = runs.run(config, run)
    run.finish(result)
    num = round(result.metrics["coverage"].value * math.prod(map(int, cells.split(","))))
    html = (tmp_path / "run" / "report.html").read_text()
    assert html.count('"fps"') == num > 1
    assert "replay differs" not in html
