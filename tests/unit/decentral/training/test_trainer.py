"""The training step: bitwise-exact resuming, gradient clipping and divergence handling.

Shape letters: N replicas; P parameters.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
import torch
from custom_tasks import task_reference
from matrix import nightly
from torch import nn
from torch.nn import functional as F

from mlscale.core.errors import DivergenceError
from mlscale.core.runs.checkpoints import load_checkpoint, save_checkpoint
from mlscale.decentral.algorithms.registry import ALGORITHMS
from mlscale.decentral.exchange.simulated import SimulatedMixer
from mlscale.decentral.training import factory
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.setup import TrainingSetup, build_training_setup
from mlscale.supervised.tasks.loader import BatchLoader

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.decentral.training.trainer import Trainer
    from mlscale.supervised.tasks.batch import Batch

SMALL_CONFIG = TrainConfig(
    max_train_samples=64, gpus=4, batch_size=4, graph="ring", engine="simulate"
)


def build_small_setup(**changes: Any) -> TrainingSetup:
    return build_training_setup(replace(SMALL_CONFIG, **changes))


def build_simulated_trainer(setup: TrainingSetup) -> Trainer:
    return factory.build_simulated_trainer(setup, SimulatedMixer(setup.get_mixing))


def load_batches(setup: TrainingSetup, step: int) -> list[Batch]:
    return next(setup.load_batches(BatchLoader(setup.task), range(setup.config.gpus), step))


def run_steps(setup: TrainingSetup, trainer: Trainer, first: int, last: int) -> list[list[float]]:
    """Run steps, and return their losses."""
    return [
        trainer.step(load_batches(setup, step), 0.1 / (1 + step)).loss.tolist()
        for step in range(first, last)
    ]


@pytest.mark.parametrize("algorithm", ["atc", "awc"])
def test_trainer_step_with_zero_lr_only_applies_mixing_matrix(algorithm: str) -> None:
    setup = build_small_setup(algorithm=algorithm)
    trainer = build_simulated_trainer(setup)
    x_NP = trainer.replicas.x
    with torch.no_grad():
        x_NP.add_(torch.randn(x_NP.shape, generator=torch.Generator().manual_seed(0)))
    mixing = torch.tensor(setup.get_mixing(0).to_dense(), dtype=torch.float32)
    expected_NP = mixing @ x_NP.detach()
    trainer.step(load_batches(setup, 0), 0.0)
    torch.testing.assert_close(x_NP.detach(), expected_NP)


@pytest.mark.parametrize(
    ("algorithm", "optimizer"),
    [
        (pytest.param if optimizer == "adamw" or kind.has_builtin_momentum else nightly)(
            name, optimizer
        )
        for name, kind in ALGORITHMS.items()
        for optimizer in ("sgd", "adamw")
        if optimizer == "sgd" or not kind.has_builtin_momentum
    ],
)
def test_trainer_resumes_bitwise_from_checkpoint(
    algorithm: str, optimizer: str, tmp_path: Path
) -> None:
    setup = build_small_setup(algorithm=algorithm, optimizer=optimizer, codec="quantize")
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


def test_trainer_loads_optimizer_state_in_released_format() -> None:
    setup = build_small_setup(task="digits-resnet8", gpus=2, optimizer="adam")
    first, second = build_simulated_trainer(setup), build_simulated_trainer(setup)
    run_steps(setup, first, 0, 1)
    tensors = {k: v.clone() for k, v in first.state_dict()[0].items() if "optimizer" not in k}
    for index, state in first._optimizers[0].optimizer.state_dict()["state"].items():
        tensors |= {f"optimizer/{index}/{name}": value for name, value in state.items()}
    second.load_state_dict(tensors, {"step": 1, "optimizer": {}})
    assert run_steps(setup, second, 1, 2) == run_steps(setup, first, 1, 2)
    torch.testing.assert_close(second.state_dict()[0], first.state_dict()[0], rtol=0, atol=0)


def test_rank_trainer_stops_gloo_from_preempting(monkeypatch):
    calls = []
    monkeypatch.setattr(factory, "stop_gloo_from_preempting", lambda: calls.append(None))
    setup = build_small_setup(gpus=1, graph="complete", algorithm="local")
    factory.build_rank_trainer(setup, 0, SimulatedMixer(setup.get_mixing))
    assert len(calls) == 1


@pytest.mark.parametrize("max_grad_norm", [None, 0.5])
@pytest.mark.parametrize("task", ["digits", "digits-cnn"])
def test_single_replica_matches_plain_training(task: str, max_grad_norm: float | None) -> None:
    setup = build_small_setup(
        task=task,
        gpus=1,
        batch_size=16,
        max_grad_norm=max_grad_norm,
        graph="complete",
        algorithm="local",
        weight_decay=0.0,
    )
    mixer: Any = SimulatedMixer(setup.get_mixing)
    trainer = factory.build_rank_trainer(setup, 0, mixer)
    model = setup.task.make_model(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for step in range(3):
        (batch,) = load_batches(setup, step)
        loss = trainer.step([batch], 0.1).loss
        optimizer.zero_grad()
        expected = F.cross_entropy(model(batch.inputs), batch.targets)
        expected.backward()
        if max_grad_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), max_grad_norm)
        optimizer.step()
        assert float(loss) == pytest.approx(float(expected.detach()), rel=1e-6)
    flat = torch.cat([param.detach().flatten() for param in model.parameters()])
    assert torch.allclose(trainer.replicas.x, flat, atol=1e-6)


def test_nan_loss_raises_before_updating_parameters() -> None:
    setup = build_small_setup(algorithm="atc")
    trainer = build_simulated_trainer(setup)
    run_steps(setup, trainer, 0, 2)
    before = trainer.replicas.x.detach().clone()
    batches = load_batches(setup, 2)
    batches[2].inputs[0] = float("nan")
    with pytest.raises(DivergenceError) as raised:
        trainer.step(batches, 0.1)
    assert str(raised.value) == "training diverged: the loss became nan in step 2"
    assert raised.value.hint == "try a lower --lr"
    assert torch.equal(trainer.replicas.x, before)


def test_trainer_step_returns_norms_before_gossip() -> None:
    setup = build_small_setup(algorithm="atc")
    trainer = build_simulated_trainer(setup)
    norms_NK = trainer.step(load_batches(setup, 0), 0.1, compute_norms=True).norms
    assert norms_NK is not None
    after_NK = trainer.replicas.layout.compute_norms(trainer.replicas.x.detach())
    assert norms_NK.std(dim=0).sum() > after_NK.std(dim=0).sum()


def test_dropout_differs_between_replicas_and_steps() -> None:
    setup = build_small_setup(task=task_reference("classification"))
    trainer, batches = build_simulated_trainer(setup), load_batches(setup, 0)[:1] * 4
    losses = [loss for _ in range(2) for loss in trainer.step(batches, 0.0).loss.tolist()]
    assert len({round(loss, 5) for loss in losses}) == 8


@pytest.mark.parametrize("algorithm", list(ALGORITHMS))
def test_float16_overflow_skips_the_update_but_not_the_gossip_round(algorithm: str) -> None:
    setup = build_small_setup(
        task=task_reference("regression"), dtype="float16", algorithm=algorithm, form="lazy"
    )
    trainer, batches = build_simulated_trainer(setup), load_batches(setup, 0)
    tensors, state = trainer.state_dict()
    state["scalers"] = [scaler | {"scale": 8.0} for scaler in state["scalers"]]
    trainer.load_state_dict(tensors, state)
    before_P = trainer.replicas.x[1].clone()
    batches[1].targets.fill_(1e6)
    norms_NK = trainer.step(batches, 0.1, compute_norms=True).norms
    assert norms_NK is not None
    tensors, state = trainer.state_dict()
    assert all(tensor.isfinite().all() for tensor in tensors.values())
    skipped = [True] * 4 if algorithm == "allreduce" else [False, True, False, False]
    assert [scaler["scale"] == 4 for scaler in state["scalers"]] == skipped
    norms_K = trainer.replicas.layout.compute_norms(before_P)
    assert [torch.allclose(row_K, norms_K) for row_K in norms_NK] == skipped
    if algorithm == "atc":
        assert not torch.allclose(trainer.replicas.x[1], before_P)


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_mixed_precision_step_is_close_to_float32(dtype: str) -> None:
    updates = []
    for name in ("float32", dtype):
        setup = build_small_setup(dtype=name, max_grad_norm=0.5)
        trainer = build_simulated_trainer(setup)
        before_NP = trainer.replicas.x.detach().clone()
        run_steps(setup, trainer, 0, 2)
        updates.append(trainer.replicas.x.detach() - before_NP)
    assert 0 < (updates[1] - updates[0]).norm() < 0.1 * updates[0].norm()
