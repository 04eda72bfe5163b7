"""Adaptive batches in the trainers that people use, with the real libraries."""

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
MICRO, EXAMPLES = 4, 96  # 24 micro-batches an epoch


class Numbers(torch.utils.data.Dataset):
    """Numbers to learn from; notes which were taken."""

    def __init__(self) -> None:
        self.taken: list[int] = []

    def __len__(self) -> int:
        return EXAMPLES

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


class Cycle(Controller):
    """Asks for 1 to 7 micro-batches in turn, by the samples learned from."""

    def next_batch(self, seen: ControllerInput) -> float:
        return MICRO * (1 + seen.samples // MICRO * 5 % 7)


def trainer(folder: Path, **settings):
    from transformers import TrainingArguments

    from mlscale.batching.hf_trainer import BatchingTrainer

    chosen = {
        "learning_rate": 0.05,
        "num_train_epochs": 2,
        "save_strategy": "steps",
        "save_steps": 15,
        "logging_steps": 7,
        **settings,
    }
    args = TrainingArguments(
        str(folder),
        per_device_train_batch_size=MICRO,
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
        **chosen,
    )
    return BatchingTrainer(
        Network(),
        args,
        train_dataset=Numbers(),
        controller=Cycle(),
        first_batch=2 * MICRO,
        min_batch=2 * MICRO,
        max_batch=7 * MICRO,
    )


@pytest.mark.parametrize("max_grad_norm", [1.0, 0.0])
def test_transformers_learns_from_every_example(tmp_path: Path, max_grad_norm: float) -> None:
    one = trainer(tmp_path, max_grad_norm=max_grad_norm)
    one.train()
    assert one.state.global_step == 48
    assert sorted(one.train_dataset.taken) == sorted([*range(EXAMPLES)] * 2)
    assert sum(record["batch"] for record in one.decisions) == 2 * EXAMPLES
    planned = [record["parts"] * MICRO for record in one.decisions]
    taken = [record["batch"] for record in one.decisions]
    cut = [k for k, (ours, wanted) in enumerate(zip(taken, planned, strict=True)) if ours < wanted]
    assert len(cut) <= 2  # only what was left at the end of an epoch
    assert len(set(taken)) > 3
    assert set(one.lr_scheduler.get_last_lr()) == {0.0}
    assert [entry["step"] for entry in one.state.log_history if "loss" in entry]
    assert all(0.5 < entry["loss"] < 2 for entry in one.state.log_history if "loss" in entry)


def test_transformers_resumes_in_the_middle_of_an_epoch(tmp_path: Path) -> None:
    whole = trainer(tmp_path / "whole")
    whole.train()
    found = (tmp_path / "whole").glob("checkpoint-*")
    checkpoints = sorted(found, key=lambda path: int(path.name.removeprefix("checkpoint-")))
    assert len(checkpoints) > 2
    shutil.copytree(checkpoints[0], tmp_path / "again" / checkpoints[0].name)
    again = trainer(tmp_path / "again")
    again.train(resume_from_checkpoint=True)
    done = len(whole.decisions) - len(again.decisions)
    assert 0 < done < len(whole.decisions)
    assert again.decisions == whole.decisions[done:]
    for ours, theirs in zip(again.model.parameters(), whole.model.parameters(), strict=True):
        torch.testing.assert_close(ours, theirs)


def test_transformers_leaves_accumulation_to_the_controller(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="what the controller decides"):
        trainer(tmp_path, gradient_accumulation_steps=4)


def test_accelerate_takes_planned_batches() -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model, data = Network(), Numbers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=48)
    loader = torch.utils.data.DataLoader(data, batch_size=MICRO, shuffle=True)
    model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
    records = []
    batching = accelerated(
        accelerator,
        model,
        optimizer,
        controller=Cycle(),
        micro_batch=MICRO,
        max_batch=7 * MICRO,
        log=records.append,
    )
    for _ in range(2):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            batching.step()
            schedule.step()
    batching.finish()
    assert sorted(data.taken) == sorted([*range(EXAMPLES)] * 2)
    assert sum(record["batch"] for record in records) == 2 * EXAMPLES
    assert all(one["batch"] == MICRO * one["parts"] for one in records[:-1])
    assert schedule.get_last_lr() == [0.0]
    with pytest.raises(UserError, match="accumulates gradients itself"):
        accelerated(Accelerator(cpu=True, gradient_accumulation_steps=2), model, optimizer)
