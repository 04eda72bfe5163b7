"""The training step: bitwise-exact resuming, gradient clipping and divergence handling.

Shape letters: N replicas; P parameters.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from mlscale.core.checkpoints import load_checkpoint, save_checkpoint
from mlscale.core.errors import DivergenceError
from mlscale.decentral.algorithms.registry import ALGORITHMS, make_algorithm
from mlscale.decentral.exchange.simulated import SimulatedMixer
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.engines.simulate import StackedReplicas
from mlscale.decentral.training.replica import Replica
from mlscale.decentral.training.setup import (
    TrainingSetup,
    build_training_setup,
    stack_replica_batches,
)
from mlscale.decentral.training.trainer import Trainer, train_epoch

if TYPE_CHECKING:
    from pathlib import Path

SMALL_CONFIG = TrainConfig(max_train=64, gpus=4, batch=4, graph="ring", engine="simulate")


def build_small_setup(**changes: object) -> TrainingSetup:
    settings = {name: getattr(SMALL_CONFIG, name) for name in TrainConfig.__dataclass_fields__}
    return build_training_setup(TrainConfig(**(settings | changes)))


def build_simulated_trainer(setup: TrainingSetup) -> Trainer:
    task, seed = setup.task, setup.config.seed
    stack = StackedReplicas(
        task.make_model(seed), setup.config.gpus, task.loss, vmap_safe=task.vmap_safe
    )
    return setup.build_trainer(stack, SimulatedMixer(setup.get_mixing, seed))


def run_steps(setup: TrainingSetup, trainer: Trainer, first: int, last: int) -> list[list[float]]:
    """Run steps that cycle through the first epoch's batches, and return their losses."""
    losses = []
    for step in range(first, last):
        batches = [setup.get_batches(rank, 0) for rank in range(setup.config.gpus)]
        x_NB, y_NB = stack_replica_batches(batches, step % setup.steps_per_epoch)
        losses.append(trainer.step(x_NB, y_NB, 0.1 / (1 + step)).loss.tolist())
    return losses


@pytest.mark.parametrize("algorithm", ["atc", "awc"])
def test_trainer_step_with_zero_lr_only_applies_mixing_matrix(algorithm: str) -> None:
    setup = build_small_setup(algorithm=algorithm)
    trainer = build_simulated_trainer(setup)
    x_NP = trainer.replicas.x
    with torch.no_grad():
        x_NP.add_(torch.randn(x_NP.shape, generator=torch.Generator().manual_seed(0)))
    mixing = torch.tensor(setup.get_mixing(0).to_dense(), dtype=torch.float32)
    expected_NP = mixing @ x_NP.detach()
    x_NB, y_NB = stack_replica_batches([setup.get_batches(rank, 0) for rank in range(4)], 0)
    trainer.step(x_NB, y_NB, 0.0)
    torch.testing.assert_close(x_NP.detach(), expected_NP)


@pytest.mark.parametrize(
    ("algorithm", "optimizer"),
    [
        (name, optimizer)
        for name, kind in ALGORITHMS.items()
        for optimizer in ("sgd", "adamw")
        if optimizer == "sgd" or not kind.has_builtin_momentum
    ],
)
def test_trainer_resumes_bitwise_from_checkpoint(
    algorithm: str, optimizer: str, tmp_path: Path
) -> None:
    setup = build_small_setup(algorithm=algorithm, optimizer=optimizer, codec="quantise")
    first = build_simulated_trainer(setup)
    run_steps(setup, first, 0, 5)
    save_checkpoint(tmp_path, 5, *first.state_dict())
    uninterrupted = run_steps(setup, first, 5, 9)
    second = build_simulated_trainer(setup)
    second.load_state_dict(*load_checkpoint(tmp_path, 5))
    assert second.step_number == 5
    assert run_steps(setup, second, 5, 9) == uninterrupted
    assert torch.equal(first.replicas.x, second.replicas.x)
    assert not torch.equal(first.replicas.x[0], first.replicas.x[1]) or algorithm == "allreduce"


def test_trainer_state_dict_includes_buffers_and_json_state() -> None:
    def trainer() -> Trainer:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 4), nn.BatchNorm1d(4), nn.Linear(4, 10))
        stack = StackedReplicas(model, 2, F.cross_entropy)
        mixing = build_training_setup(SMALL_CONFIG).topology.at(0)
        algorithm = make_algorithm("local", stack.x.detach(), SimulatedMixer(lambda step: mixing))
        return Trainer(stack, algorithm, torch.optim.Adam(stack.parameters))

    x_NB, y_NB = torch.randn(2, 6, 1, 8, 8), torch.randint(10, (2, 6))
    first, second = trainer(), trainer()
    first.step(x_NB, y_NB, 0.01)
    tensors, state = first.state_dict()
    tensors = {name: item.clone() for name, item in tensors.items()}
    assert tensors["buffers/2.running_mean"].shape == (2, 4)
    second.load_state_dict(tensors, json.loads(json.dumps(state)))
    for item in (first, second):
        item.step(x_NB, y_NB, 0.01)
    for name, buffer in first.replicas.buffers().items():
        assert torch.equal(buffer, second.replicas.buffers()[name]), name
    assert torch.equal(first.replicas.x, second.replicas.x)


@pytest.mark.parametrize("max_grad_norm", [None, 0.5])
@pytest.mark.parametrize("task", ["digits", "digits-cnn"])
def test_single_replica_matches_plain_training(task: str, max_grad_norm: float | None) -> None:
    setup = build_small_setup(
        task=task, gpus=1, batch=16, max_grad_norm=max_grad_norm, graph="complete"
    )
    replica = Replica(setup.task.make_model(0), setup.task.loss)
    trainer = Trainer(
        replica,
        make_algorithm("local", replica.x, SimulatedMixer(setup.get_mixing)),
        torch.optim.SGD(replica.parameters, lr=0.1, momentum=0.9),
        max_grad_norm,
    )
    model = setup.task.make_model(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    batches = setup.get_batches(0, 0)
    for step in range(3):
        x_B, y_B = batches.get_batch(step)
        loss = trainer.step(x_B, y_B, 0.1).loss
        optimizer.zero_grad()
        expected = setup.task.loss(model(x_B), y_B)
        expected.backward()
        if max_grad_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), max_grad_norm)
        optimizer.step()
        assert float(loss) == pytest.approx(float(expected.detach()), rel=1e-6)
    flat = torch.cat([param.detach().flatten() for param in model.parameters()])
    assert torch.allclose(replica.x, flat, atol=1e-6)


def test_all_reduce_clips_mean_gradient_like_large_batch_training() -> None:
    torch.manual_seed(0)
    model = nn.Linear(10, 3)
    sizes_N = torch.tensor([1.0, 1.0, 1.0, 9.0]).view(4, 1, 1)  # one replica's gradient is larger
    x_NB, y_NB = torch.randn(4, 8, 10) * sizes_N, torch.randint(3, (4, 8))
    F.cross_entropy(model(x_NB.flatten(0, 1)), y_NB.flatten()).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    expected_P = torch.cat(
        [(param - param.grad).detach().flatten() for param in model.parameters()]
    )  # type: ignore[operator]

    stack = StackedReplicas(model, 4, F.cross_entropy, vmap_safe=True)
    mixer = SimulatedMixer(build_training_setup(SMALL_CONFIG).get_mixing)
    algorithm = make_algorithm("allreduce", stack.x.detach(), mixer)
    optimizer = torch.optim.SGD(stack.parameters)
    Trainer(stack, algorithm, optimizer, max_grad_norm=0.5).step(x_NB, y_NB, 1.0)
    torch.testing.assert_close(stack.x.detach(), expected_P.expand(4, -1))


def test_nan_loss_raises_before_updating_parameters() -> None:
    setup = build_small_setup(algorithm="atc")
    trainer = build_simulated_trainer(setup)
    run_steps(setup, trainer, 0, 2)
    before = trainer.replicas.x.detach().clone()
    x_NB, y_NB = stack_replica_batches([setup.get_batches(rank, 0) for rank in range(4)], 0)
    x_NB[2, 0] = float("nan")
    with pytest.raises(DivergenceError) as raised:
        trainer.step(x_NB, y_NB, 0.1)
    assert str(raised.value) == "training diverged: the loss became nan in step 2"
    assert raised.value.hint == "try a lower --lr"
    assert torch.equal(trainer.replicas.x, before)


def test_train_epoch_yields_steps_and_returns_norms_before_gossip() -> None:
    setup = build_small_setup(algorithm="atc")
    trainer = build_simulated_trainer(setup)
    batches = [setup.get_batches(rank, 0) for rank in range(4)]
    epoch = train_epoch(
        trainer, 3, lambda step: stack_replica_batches(batches, step), lambda step: 0.1
    )
    assert [next(epoch), next(epoch), next(epoch)] == [1, 2, 3]
    with pytest.raises(StopIteration) as ended:
        next(epoch)
    result = ended.value.value
    assert tuple(result.loss.shape) == (4,)
    assert tuple(result.norms.shape) == (4, len(trainer.replicas.layout.names))
    # Replicas differ more before gossip than after it.
    after_NK = trainer.replicas.layout.compute_norms(trainer.replicas.x.detach())
    assert result.norms.std(dim=0).sum() > after_NK.std(dim=0).sum()
