"""Adaptive batch sizes with the real Transformers `Trainer` and Accelerate."""

import shutil
from pathlib import Path

import pytest

pytest.importorskip("accelerate")
import torch
from torch import nn

from mlscale.batching.controllers.base import Controller, ControllerInput
from mlscale.batching.loop import accelerated
from mlscale.core.errors import UserError

pytestmark = pytest.mark.slow
MICRO_BATCH, NUM_EXAMPLES = 4, 96  # 24 micro-batches per epoch


class RecordingDataset(torch.utils.data.Dataset):
    """A synthetic dataset that records which indices were read."""

    def __init__(self) -> None:
        self.taken: list[int] = []

    def __len__(self) -> int:
        return NUM_EXAMPLES

    def __getitem__(self, k: int) -> dict[str, torch.Tensor]:
        self.taken.append(k)
        rng = torch.Generator().manual_seed(k)
        return {"x": torch.randn(5, generator=rng), "labels": torch.tensor(k % 3)}


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 3))

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        logits = self.layers(x)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


class CyclingController(Controller):
    """Cycles through 1 to 7 micro-batches, depending on the number of samples processed."""

    def next_batch(self, state: ControllerInput) -> float:
        return MICRO_BATCH * (1 + state.samples // MICRO_BATCH * 5 % 7)


def make_trainer(output_dir: Path, **settings):
    from transformers import TrainingArguments

    from mlscale.batching.hf_trainer import BatchingTrainer

    arguments = {
        "learning_rate": 0.05,
        "num_train_epochs": 2,
        "save_strategy": "steps",
        "save_steps": 15,
        "logging_steps": 7,
        **settings,
    }
    args = TrainingArguments(
        str(output_dir),
        per_device_train_batch_size=MICRO_BATCH,
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
        **arguments,
    )
    return BatchingTrainer(
        Network(),
        args,
        train_dataset=RecordingDataset(),
        controller=CyclingController(),
        first_batch=2 * MICRO_BATCH,
        min_batch_size=2 * MICRO_BATCH,
        max_batch_size=7 * MICRO_BATCH,
    )


@pytest.mark.parametrize("max_grad_norm", [1.0, 0.0])
def test_batching_trainer_uses_every_example_once_per_epoch(
    tmp_path: Path, max_grad_norm: float
) -> None:
    hf_trainer = make_trainer(tmp_path, max_grad_norm=max_grad_norm)
    hf_trainer.train()
    assert hf_trainer.state.global_step == 48
    assert sorted(hf_trainer.train_dataset.taken) == sorted([*range(NUM_EXAMPLES)] * 2)
    assert sum(record["batch"] for record in hf_trainer.decisions) == 2 * NUM_EXAMPLES
    planned = [record["parts"] * MICRO_BATCH for record in hf_trainer.decisions]
    actual = [record["batch"] for record in hf_trainer.decisions]
    incomplete = [
        k for k, (size, full) in enumerate(zip(actual, planned, strict=True)) if size < full
    ]
    assert len(incomplete) <= 2  # only the last batch of each epoch
    assert len(set(actual)) > 3
    assert set(hf_trainer.lr_scheduler.get_last_lr()) == {0.0}
    assert [entry["step"] for entry in hf_trainer.state.log_history if "loss" in entry]
    assert all(0.5 < entry["loss"] < 2 for entry in hf_trainer.state.log_history if "loss" in entry)


def test_batching_trainer_resumes_mid_epoch(tmp_path: Path) -> None:
    uninterrupted = make_trainer(tmp_path / "whole")
    uninterrupted.train()
    paths = (tmp_path / "whole").glob("checkpoint-*")
    checkpoints = sorted(paths, key=lambda path: int(path.name.removeprefix("checkpoint-")))
    assert len(checkpoints) > 2
    shutil.copytree(checkpoints[0], tmp_path / "again" / checkpoints[0].name)
    resumed = make_trainer(tmp_path / "again")
    resumed.train(resume_from_checkpoint=True)
    num_steps_before_resume = len(uninterrupted.decisions) - len(resumed.decisions)
    assert 0 < num_steps_before_resume < len(uninterrupted.decisions)
    assert resumed.decisions == uninterrupted.decisions[num_steps_before_resume:]
    for actual, expected in zip(
        resumed.model.parameters(), uninterrupted.model.parameters(), strict=True
    ):
        torch.testing.assert_close(actual, expected)


def test_batching_trainer_rejects_gradient_accumulation_steps(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="gradient_accumulation_steps must be 1"):
        make_trainer(tmp_path, gradient_accumulation_steps=4)


def test_accelerated_uses_planned_batch_sizes() -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model, data = Network(), RecordingDataset()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=48)
    loader = torch.utils.data.DataLoader(data, batch_size=MICRO_BATCH, shuffle=True)
    model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
    records = []
    batching = accelerated(
        accelerator,
        model,
        optimizer,
        controller=CyclingController(),
        micro_batch_size=MICRO_BATCH,
        max_batch_size=7 * MICRO_BATCH,
        log=records.append,
    )
    for _ in range(2):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            batching.step()
            schedule.step()
    batching.finish()
    assert sorted(data.taken) == sorted([*range(NUM_EXAMPLES)] * 2)
    assert sum(record["batch"] for record in records) == 2 * NUM_EXAMPLES
    assert all(record["batch"] == MICRO_BATCH * record["parts"] for record in records[:-1])
    assert schedule.get_last_lr() == [0.0]
    with pytest.raises(UserError, match="accumulates gradients itself"):
        accelerated(Accelerator(cpu=True, gradient_accumulation_steps=2), model, optimizer)
