"""The `batch` commands on custom tasks, compared with plain PyTorch loops."""

import dataclasses
import json
import random
from pathlib import Path

import custom_tasks
import pytest
import torch
from custom_tasks import task_reference
from inline_engine import InlineEngine
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F

import mlscale
from mlscale.batching.config import ProbeConfig, StudyConfig, TrainConfig
from mlscale.batching.controllers.schedules import FixedBatchSize
from mlscale.batching.loop import Batching
from mlscale.batching.probe import run as probe_run
from mlscale.batching.probe.branches import BatchSizeBranches
from mlscale.batching.study import run as study_run
from mlscale.batching.study.report import build_methods_table
from mlscale.batching.training.batch_sizes import fit_batch_sizes
from mlscale.batching.training.trainer import AdaptiveBatchTrainer, resolve_controller
from mlscale.cli.main import run_command
from mlscale.core.errors import DivergenceError, UserError
from mlscale.core.runs.checkpoints import load_checkpoint, save_checkpoint
from mlscale.core.runs.run import Run
from mlscale.supervised.tasks.custom import prepare_task
from mlscale.supervised.training.sampler import EpochSampler

CONSTANT_LR = {"schedule": "constant", "warmup": 0.0, "evaluations": 1}


def train(config, task, records=None, until=None, checkpoint=None, controller=None):
    log = ([] if records is None else records).append
    with AdaptiveBatchTrainer(config, task, "cpu", log, controller) as trainer:
        if checkpoint is not None:
            trainer.load_state_dict(*checkpoint)
        while trainer.step < (until or trainer.last_step):
            trainer.advance()
    return trainer


def make_sparse_tagging():
    """Few labels, so that some micro-batches have none, and frozen and unused parameters."""
    tagging = custom_tasks.tagging()

    def build_model():
        model = custom_tasks.Tagger()
        model.unused = nn.Linear(2, 2)
        model.blocks[0].requires_grad_(False)
        return model

    def collate(sequences):
        batch = tagging.collate(sequences)
        return batch | {"labels": batch["labels"].masked_fill(batch["input_ids"] < 11, -100)}

    def build_optimizer(params):
        groups = [{"params": params[:2]}, {"params": params[2:], "lr": 0.03}]
        return torch.optim.SGD(groups, lr=0.1, momentum=0.9, weight_decay=0.01)

    torch.manual_seed(0)
    return dataclasses.replace(
        tagging,
        model=build_model,
        train=custom_tasks._make_sequences(64),
        collate=collate,
        optimizer=build_optimizer,
    )


@pytest.mark.parametrize("multiple", [1, 2])
def test_trainer_matches_plain_loop_with_ignored_labels(multiple: int) -> None:
    """From the second step, the batch size and the learning rates are `multiple` times larger."""
    definition = make_sparse_tagging()
    task = prepare_task(definition, "tagging")
    config = TrainConfig(
        epochs=1,
        micro_batch_size=2,
        batch_size=8,
        lr=0.1,
        lr_rule="linear",
        max_grad_norm=0.9,
        **CONSTANT_LR,
    )
    records = []
    trainer = train(config, task, records, until=56, controller=FixedBatchSize(multiple))

    model = task.make_model(config.seed)
    optimizer = definition.optimizer([param for param in model.parameters() if param.requires_grad])
    order, start, counts = EpochSampler(64, config.seed), 0, set()
    for record in records:
        size = 8 * multiple if start else 8
        batch = definition.collate([definition.train[i] for i in order.take(start, size)])
        labels, start = batch.pop("labels"), start + size
        counts |= set((labels != -100).reshape(size // 2, -1).sum(1).tolist())
        assert (record["step"], record["batch"]) == (start, size)
        if (labels == -100).all():
            assert record["loss"] is None
            continue
        for group, lr in zip(optimizer.param_groups, (0.1, 0.03), strict=True):
            group["lr"] = lr * size / 8
        optimizer.zero_grad()
        loss = F.cross_entropy(model(**batch).flatten(0, 1), labels.flatten())
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.9)
        optimizer.step()
        assert record["loss"] == pytest.approx(loss.item(), rel=1e-5)
    assert counts >= {0, 1, 2}
    torch.testing.assert_close(trainer.model.state_dict(), model.state_dict())


def test_trainer_skips_batches_without_labels() -> None:
    task, records = prepare_task(make_sparse_tagging(), "tagging"), []
    config = TrainConfig(
        epochs=1, micro_batch_size=1, batch_size=2, max_batch_size=2, evaluations=1
    )
    trainer = train(config, task, records)
    assert None in [record["loss"] for record in records]
    assert records[-1]["step"] == 64
    assert all(param.isfinite().all() for param in trainer.model.parameters())


def test_noise_scale_counts_examples_when_losses_average_labels() -> None:
    """Each example has 0 to 3 labels with the same gradient, so labels are not independent."""
    rng = torch.Generator().manual_seed(0)
    model, records = nn.Linear(50, 1, bias=False), []
    batching = Batching(
        model,
        torch.optim.SGD(model.parameters(), lr=0.0),
        controller=FixedBatchSize(measures=True),
        micro_batch_size=4,
        first_batch=32,
        log=records.append,
    )
    for _ in range(8 * 100):
        gradients, counts = (
            0.5 + torch.randn(4, 50, generator=rng),
            torch.randint(4, (4,), generator=rng),
        )
        if counts.any():
            model.weight.grad = (counts.float() @ gradients / counts.sum())[None]
        batching.step(weight=counts.sum())
    means = {key: sum(r[key] for r in records) / 100 for key in ("trace", "squared_gradient")}
    # Var(batch gradient) = 50 E[count^2] / E[count]^2 / batch size
    assert means == pytest.approx({"trace": 50 * 3.5 / 1.5**2, "squared_gradient": 12.5}, rel=0.05)
    assert {record["batch"] for record in records} == {32}


@pytest.mark.parametrize("is_scaled", [False, True])
@pytest.mark.parametrize("measures", [False, True])
def test_batching_takes_the_same_steps_without_finite_check(
    measures: bool, is_scaled: bool
) -> None:
    def run(check_finite):
        torch.manual_seed(0)
        model, records = nn.Linear(4, 2), []
        scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=is_scaled)
        batching = Batching(
            model,
            torch.optim.SGD(model.parameters(), lr=0.1),
            controller=FixedBatchSize(measures=measures),
            first_batch=2,
            max_grad_norm=0.5,
            scaler=scaler,
            log=records.append,
            check_finite=check_finite,
        )
        for index in range(12):
            overflow = torch.inf if is_scaled and index == 4 else 1.0
            scaler.scale(model(torch.randn(3, 4)).square().mean() * overflow).backward()
            batching.step(weight=1 + index % 3)
        return (
            model.state_dict(),
            [record["trace"] or 0.0 for record in records],
            scaler.get_scale(),
        )

    torch.testing.assert_close(run(False), run(True))


class StatefulModel(nn.Module):
    """Dropout, Python's generator, and non-persistent buffers that the forward pass changes."""

    def __init__(self):
        super().__init__()
        self.mlp = custom_tasks._make_mlp(3, dropout=0.2)
        self.register_buffer("mean", torch.zeros(4), persistent=False)
        self.register_buffer("history", None, persistent=False)
        self.register_buffer("ones", torch.ones(1).expand(4), persistent=False)
        self.register_buffer("phase", torch.ones(4, dtype=torch.complex64), persistent=False)

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.mean(0), random.random())
            self.history = x if self.history is None else torch.cat([self.history, x])
            x = x - self.history.mean(0)
        return self.mlp((x - self.mean) * self.ones * self.phase.real)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
def test_trainer_resumes_stateful_model_exactly(dtype: str, tmp_path: Path) -> None:
    definition = dataclasses.replace(custom_tasks.classification(), model=StatefulModel)
    task = prepare_task(definition, "stateful")
    config = TrainConfig(
        epochs=2, micro_batch_size=4, batch_size=8, lr=0.01, evaluations=2, dtype=dtype
    )
    expected_records, records = [], []
    expected = train(config, task, expected_records)
    save_checkpoint(tmp_path, 1, *train(config, task, records, until=50).state_dict())
    resumed = train(config, task, records, checkpoint=load_checkpoint(tmp_path, 1))
    assert records == expected_records
    assert len({record["batch"] for record in records}) > 1
    torch.testing.assert_close(
        resumed.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0
    )


def run_branches(records=(), **settings):
    config = ProbeConfig(
        epochs=2, micro_batch_size=4, batch_size=8, lr=0.01, branch_seeds=2, **settings
    )
    torch.manual_seed(0)
    task, run = prepare_task(custom_tasks.classification(), "task"), Run("batch.probe", config)
    run.records = list(records)
    branches = BatchSizeBranches(config, probe_run.make_train_config(config), task, run)
    run.rewind(0)
    branches.train()
    return run.records


def test_probe_branches_scale_the_learning_rate_with_adascale() -> None:
    unscaled, scaled = (run_branches(branches=(4,), lr_rule=rule) for rule in ("none", "adascale"))
    assert unscaled[1]["branch"] == 32
    assert scaled[0]["test_loss"] == pytest.approx(unscaled[0]["test_loss"])
    assert scaled[1]["test_loss"] != pytest.approx(unscaled[1]["test_loss"])


def test_probe_branches_are_independent_and_resume() -> None:
    records = run_branches(branches=(2, 4))
    assert run_branches(branches=(4,)) == [record for record in records if record["branch"] != 16]
    finished = [record | {"kept": True} for record in records[:4]]
    assert run_branches(finished, branches=(2, 4)) == finished[:3] + records[3:]
    with pytest.raises(UserError, match="batch size 128 trains on only 64 samples"):
        run_branches(branches=(16,))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, 64),
        ({"max_batch_size": 40}, 40),
        ({"max_batch_size": None}, 32),
        ({"batch_size": 72}, "--batch-size 72 exceeds the 64 training examples"),
        ({"batch_size": 8}, "--batch-size 8 is less than two micro-batches of 8"),
        ({"batch_size": 32, "max_batch_size": 16}, "exceeds the maximum batch size 16"),
    ],
)
def test_fit_batch_sizes_suits_the_dataset(settings: dict, expected: int | str) -> None:
    config = TrainConfig(**settings)
    task = prepare_task(custom_tasks.regression(), "regression")
    arguments = config, task, resolve_controller("noise-scale", 1), Run("batch.train", config)
    if isinstance(expected, int):
        assert fit_batch_sizes(*arguments).max_batch_size == expected
    else:
        with pytest.raises(UserError, match=expected):
            fit_batch_sizes(*arguments)


def run_study(monkeypatch, loss, lrs=(0.05,)):
    torch.manual_seed(0)
    task = prepare_task(dataclasses.replace(custom_tasks.regression(), loss=loss), "regression")
    task = dataclasses.replace(task, validation=task.test)
    monkeypatch.setattr(study_run, "make_job_engine", lambda *_, **__: InlineEngine())
    monkeypatch.setattr(study_run, "load_task", lambda _: task)
    monkeypatch.setattr(study_run, "prepare_task", lambda config, _: (config, task))
    config = StudyConfig(
        epochs=1, lrs=lrs, seeds=2, controllers=(), evaluations=2, weight_decay=0.0
    )
    return study_run.run(config, Run("batch.study", config))


def test_study_handles_tiny_negative_losses(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run_study(monkeypatch, lambda x, y: 1e-7 * (F.mse_loss(x, y) - 100), lrs=(1e5,))
    rows = result.tables["methods"]
    assert [row["method"] for row in rows] == ["fixed 16", "fixed 64"]
    assert rows[0]["verdict"] == "best fixed"
    assert rows[0]["steps_to_quality"] or rows[0]["max_steps_to_quality"]
    assert rows[0]["metrics"]["mae"]["mean"] > 0
    table = build_methods_table(rows, result.protocol)
    assert table.columns[3].show(table.rows[0][3]).endswith("e\N{MINUS SIGN}6")


def test_study_fails_if_every_run_diverges(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(DivergenceError, match="every training run diverged"):
        run_study(monkeypatch, F.mse_loss, lrs=(1e30,))


@pytest.mark.slow
def test_commands_report_regression_without_accuracy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(study_run, "make_job_engine", lambda *_, **__: InlineEngine())
    definition = custom_tasks.regression()
    for command, options, model_files in (
        ("train", "", "model.safetensors"),
        ("probe", "--batch-size 16 --branches 2 --branch-seeds 2", "model.safetensors"),
        ("study", "--lrs 0.05 --seeds 2 --controllers simigrad", "models/*/model.safetensors"),
    ):
        arguments = ["--task", task_reference("regression"), "--epochs", "3", "--out", command]
        assert run_command(["batch", command, *arguments, *options.split()]) == 0
        texts = [(tmp_path / command / name).read_text() for name in ("report.html", "result.json")]
        for text in (capsys.readouterr().out, *texts):
            text = text.replace(str(tmp_path), "")
            assert "mae" in text.lower()
            assert not any(word in text.lower() for word in ("accuracy", "acc.", "nats"))
        paths = list((tmp_path / command).glob(model_files))
        assert len(paths) == (2 if command == "study" else 1)
        definition.model().load_state_dict(load_file(paths[0]))


@pytest.mark.slow
def test_train_uses_the_learning_rate_of_the_task_optimizer(tmp_path: Path) -> None:
    config = tmp_path / "constant.json"
    config.write_text(json.dumps(CONSTANT_LR))
    for name, options, lr in (("default", {}, 0.01), ("given", {"lr": 0.002}, 0.002)):
        task = task_reference("classification")
        mlscale.run(
            "batch.train", task=task, epochs=1, config=config, out=tmp_path / name, **options
        )
        lines = (tmp_path / name / "metrics.jsonl").read_text().splitlines()
        assert {json.loads(line)["lr"] for line in lines} == {lr}
