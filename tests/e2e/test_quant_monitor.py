"""The outlier monitor in the Transformers `Trainer`, and with compiled and distributed models."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("accelerate")
import torch
from training_loops import (
    IGNORE_CHECKPOINTING_RENAME,
    assert_same_weights,
    collate,
    make_llama,
    make_sequences,
)
from transformers import Trainer, TrainingArguments

from mlscale.batching import BatchingTrainer
from mlscale.quant import OutlierMonitor, OutlierMonitorCallback, probe_model

pytestmark = [pytest.mark.slow, IGNORE_CHECKPOINTING_RENAME]
SEQUENCES = make_sequences([5, 8, 6, 8] * 4)
KEY = "outliers/max_abs"


def make_trainer(out, callbacks=(), trainer_class=Trainer, **arguments):
    defaults = {
        "max_steps": 7,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "gradient_checkpointing": True,
        "bf16": True,
        "learning_rate": 0.01,
        "logging_steps": 2,
        "eval_strategy": "steps",
        "eval_steps": 3,
        "save_steps": 3,
        "report_to": "none",
        "use_cpu": True,
        "disable_tqdm": True,
        "remove_unused_columns": False,
    }
    return trainer_class(
        make_llama(),
        TrainingArguments(str(out), **defaults | arguments),
        data_collator=collate,
        train_dataset=SEQUENCES,
        eval_dataset=SEQUENCES[:2],
        callbacks=list(callbacks),
    )


def get_curve(history, key):
    return [(entry["step"], entry[key]) for entry in history if key in entry]


def test_callback_logs_without_changing_training_and_resumes(tmp_path, monkeypatch):
    events = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    monkeypatch.setenv("TENSORBOARD_LOGGING_DIR", str(tmp_path / "events"))
    plain = make_trainer(tmp_path / "plain")
    plain.train()
    trainer = make_trainer(tmp_path, [OutlierMonitorCallback(every=3)], report_to="tensorboard")
    trainer.train()
    history = trainer.state.log_history
    curve = get_curve(history, KEY)

    assert_same_weights(trainer.model, plain.model)
    assert "training_step" not in vars(trainer)
    for key in ("loss", "eval_loss"):
        assert get_curve(history, key) == get_curve(plain.state.log_history, key)
    assert [step for step, _ in curve] == [3, 6]
    scalars = events.EventAccumulator(str(tmp_path / "events")).Reload().Scalars(f"train/{KEY}")
    assert [(scalar.step, scalar.value) for scalar in scalars] == curve

    state = json.loads((tmp_path / "checkpoint-3" / "trainer_state.json").read_text())
    assert get_curve(state["log_history"], KEY) == curve[:1]
    resumed = make_trainer(tmp_path / "resumed", [OutlierMonitorCallback(every=3)])
    resumed.train(resume_from_checkpoint=str(tmp_path / "checkpoint-3"))
    assert get_curve(resumed.state.log_history, KEY) == curve
    assert_same_weights(resumed.model, plain.model)


@pytest.mark.parametrize("is_fixed", [False, True])
def test_callback_matches_probe_on_first_micro_batch_or_fixed_batches(tmp_path, is_fixed):
    batch = collate(SEQUENCES[5:8] if is_fixed else SEQUENCES[4:6])
    callback = OutlierMonitorCallback(every=2, batches=batch if is_fixed else None)
    trainer = make_trainer(tmp_path, [callback], max_steps=2, train_sampling_strategy="sequential")
    trainer.train()
    rows = probe_model(trainer.model, batch).tables["layers"]
    # The probe sums over two halves of the batch, which rounds differently in float32.
    expected = pytest.approx(max(row["kurtosis"] for row in rows), rel=1e-6)
    assert get_curve(trainer.state.log_history, "outliers/kurtosis_max") == [(2, expected)]


def test_callback_follows_steps_of_batching_trainer(tmp_path):
    trainer = make_trainer(
        tmp_path, [OutlierMonitorCallback(every=5)], BatchingTrainer,
        gradient_accumulation_steps=1, max_steps=16,
    )  # fmt: skip
    trainer.train()
    assert [step // 5 for step, _ in get_curve(trainer.state.log_history, KEY)] == [1, 2, 3]


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # raised inside Dynamo
@pytest.mark.parametrize("in_place", [False, True])
def test_monitor_does_not_recompile(in_place):
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    model, batch = make_llama(), collate(SEQUENCES[:2])
    expected = OutlierMonitor(model).measure(batch)
    if in_place:
        model.model.layers[0].compile(backend=backend)
    else:
        model = torch.compile(model, backend=backend)
    model(**batch).loss.backward()
    num_graphs = len(graphs)
    assert OutlierMonitor(model).measure(batch) == expected
    model(**batch).loss.backward()
    assert len(graphs) == num_graphs > 0


@pytest.mark.nightly
def test_monitor_and_probe_under_ddp_and_fsdp(tmp_path):
    script = Path(__file__).with_name("quant_monitor_ranks.py")
    ranks = [
        subprocess.Popen([sys.executable, script, str(rank), tmp_path], stderr=subprocess.PIPE)
        for rank in range(2)
    ]
    try:
        for process in ranks:
            _, stderr = process.communicate(timeout=120)
            assert process.returncode == 0, stderr.decode()
    finally:
        for process in ranks:
            process.kill()
