"""The parts of a PPO iteration that replace waiting for the device: repeated and skipped steps."""

import pytest
import torch
from emulated_physics import MujocoSimulation

from mlscale.core.errors import WorkFailed
from mlscale.core.training.precision import allow_tf32
from mlscale.rl.robots import warp_physics
from mlscale.rl.walk import environment, ppo, robot_batch
from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.hyperparameters import PpoConfig
from mlscale.rl.walk.sampling import DeviceSampler
from mlscale.rl.walk.trainer import PpoTrainer

CONFIG = TrainConfig(
    num_envs=4,
    num_steps_per_env=4,
    terrain="mixed",
    randomize=("noise", "pushes"),
    learn=PpoConfig(hidden=(8,), epochs=1),
)


def train(robot, config=CONFIG):
    records = []
    trainer = PpoTrainer(config, robot, records.append, threads=1)
    trainer.environment._episode_steps_N[:] = torch.tensor([247, 122, 243, 0])
    trainer.advance()
    trainer.advance()
    return trainer, records


@pytest.fixture
def _gpu_sampling(monkeypatch):
    monkeypatch.setattr(environment, "make_sampler", DeviceSampler)
    monkeypatch.setattr(
        robot_batch, "make_physics", lambda *args: warp_physics.WarpPhysics(*args[:3])
    )


class DroppingSimulation(MujocoSimulation):
    """Reports dropped rows, and lets the robots sink, until the rows have doubled twice."""

    def take_control_step(self) -> None:
        super().take_control_step()
        if self.capacity.num_rows < 600:
            self.tensors["overflow"][1] = self.row_flag
            self.tensors["qpos"][:, 2] -= 0.05


@pytest.mark.usefixtures("_gpu_sampling")
def test_collector_repeats_rollout_after_overflow(robot, monkeypatch):
    monkeypatch.setattr(warp_physics, "WarpSimulation", MujocoSimulation)
    reference, expected = train(robot)
    monkeypatch.setattr(warp_physics, "WarpSimulation", DroppingSimulation)
    trainer, records = train(robot)
    for record, expected_record in zip(records, expected, strict=True):
        assert record == pytest.approx(expected_record, rel=1e-4, abs=1e-7)
    num_contacts, num_rows = reference.environment.robots.physics._simulation.capacity
    assert 2 * num_rows <= 336  # Warp's on-chip solver, even after one overflow
    assert trainer.environment.robots.physics._simulation.capacity == (num_contacts, 4 * num_rows)


@pytest.mark.nightly
@pytest.mark.usefixtures("_gpu_sampling")
def test_collector_on_warp_drops_no_contact(robot, monkeypatch):
    pytest.importorskip("mujoco_warp")
    _, expected = train(robot)
    monkeypatch.setattr("mlscale.rl.robots.warp_simulation.MAX_INITIAL_ROWS", 8)
    trainer, records = train(robot)
    assert min(trainer.environment.robots.physics._simulation.capacity) > 2
    assert trainer.environment.robots.physics._simulation.capacity.num_rows > 8
    for record, expected_record in zip(records, expected, strict=True):
        assert record == pytest.approx(expected_record, rel=1e-4, abs=1e-7)


def test_ppo_trainer_keeps_weights_and_log_if_loss_is_not_finite(robot, monkeypatch):
    trainer, records = train(robot)
    weights = [param.clone() for param in trainer.networks.parameters().values()]
    losses = iter([torch.nan, 1, 1, 1])  # Only the first minibatch diverges.
    monkeypatch.setattr(
        ppo, "compute_value_loss", lambda _, values_B, __: values_B.sum() * next(losses)
    )
    with pytest.raises(WorkFailed, match="NaN"):
        trainer.advance()
    assert (trainer.step, len(records)) == (32, 2)
    assert all(map(torch.equal, weights, trainer.networks.parameters().values()))


def test_ppo_trainer_uses_tf32_only_during_an_iteration_on_cuda(robot, monkeypatch):
    matmul = torch.backends.cuda.matmul
    before = matmul.fp32_precision
    trainer, _ = train(robot)
    seen = []
    monkeypatch.setattr(trainer._collector, "collect", lambda: seen.append(matmul.fp32_precision))
    monkeypatch.setattr(trainer, "_update_step", lambda: seen.append(matmul.fp32_precision))
    trainer.advance()
    monkeypatch.setattr("mlscale.rl.walk.trainer.allow_tf32", lambda _: allow_tf32("cuda"))
    trainer.advance()
    assert seen == [before, before, "tf32", "tf32"]
    assert matmul.fp32_precision == before != "tf32"
