"""Simulated replicas of image models on an emulated GPU: the cost of a step, and its results."""

import json
import shutil

import numpy as np
import pytest
import torch
from counted_commands import Command, make_small_resnet, run_on_emulated_gpu
from matrix import nightly
from PIL import Image

from mlscale.core.data.cifar10 import TEST_BATCH_FILE, TRAIN_BATCH_FILES

pytestmark = pytest.mark.slow

BATCH_SIZE = 2
EXTRA_STEPS = 3
STEP_CHECKPOINTS = "checkpoints/rank-all-steps"
CHUNK_LIMIT = "mlscale.decentral.training.stacked.MAX_GPU_CHUNK_INPUTS"
STEP_NAME = "backward pass of the replicas"


@pytest.fixture
def folder(tmp_path):
    """A directory with 200 random training images in CIFAR-10's format."""
    rng = np.random.default_rng(0)
    for name in (*TRAIN_BATCH_FILES, TEST_BATCH_FILE):
        rows = rng.integers(0, 256, (2 if name == TEST_BATCH_FILE else 40, 3073), np.uint8)
        rows[:, 0] %= 10
        rows.tofile(tmp_path / f"{name}.bin")
    unusual = {"decay_batch_norm": False, "weight_decay": 0.1, "max_grad_norm": 1}
    (tmp_path / "unusual.json").write_text(json.dumps(unusual))
    return tmp_path


def train(options, num_replicas, num_steps, device="cuda"):
    data = "--data-dir ." if "cifar10" in options else ""
    return (
        f"decentral train --engine simulate --graph exp --epochs 1 {data} {options}"
        f" --gpus {num_replicas} --batch-size {BATCH_SIZE} --device {device}"
        f" --max-train-samples {num_replicas * BATCH_SIZE * num_steps}"
    )


@pytest.mark.parametrize(
    ("options", "num_replicas"),
    [
        ("--task cifar10-cnn", 16),
        nightly("--task cifar10 --algorithm allreduce", 3),
        nightly("--task digits-resnet8 --optimizer adamw", 112),
        nightly("--task digits-resnet8 --config unusual.json", 8),
        nightly("--task digits --graph onepeer", 32),
    ],
)
def test_simulated_step_takes_few_operators_and_no_wait(options, num_replicas, folder):
    # The constant keeps the batches that recompute batch norm statistics equally many.
    patches = {"mlscale.decentral.training.mean_model.BATCH_NORM_CALIBRATION_EXAMPLES": 8}
    commands = {
        name: Command(train(options, num_replicas, num_steps), patches=patches)
        for name, num_steps in (("short", 2), ("long", 2 + EXTRA_STEPS))
    }
    short, long = run_on_emulated_gpu(commands, folder).values()
    assert long.result["environment"]["cuda_graphs"] == {STEP_NAME: True}, long.stderr
    counts = long.count_beyond(short)
    assert 0 < counts["ops"] <= 100 * EXTRA_STEPS
    assert counts["syncs"] == counts["blocking_copies"] == counts["host_copies"] == 0


@pytest.mark.nightly
def test_loading_of_decoded_images_takes_no_operator_per_replica(tmp_path):
    for split, count in (("train", 48), ("val", 1)):
        for name in ("cat", "dog"):
            (tmp_path / split / name).mkdir(parents=True)
            for index in range(count):
                Image.new("RGB", (9, 9), (index, 0, 0)).save(
                    tmp_path / split / name / f"{index}.png"
                )
    patches = {
        "mlscale.decentral.training.mean_model.BATCH_NORM_CALIBRATION_EXAMPLES": 8,
        "mlscale.supervised.tasks.imagenet.MODEL_INPUT_SIZE": 8,
        "mlscale.supervised.tasks.imagenet.make_resnet50": make_small_resnet,
    }
    options = "--task imagenet --data-dir . --loader-workers 0"
    commands = {f"run-{k}": Command(train(options, 16, k), patches=patches) for k in (2, 3)}
    short, long = run_on_emulated_gpu(commands, tmp_path).values()
    counts = long.count_beyond(short)
    assert 0 < counts["ops"] < 2 * 16
    assert counts["syncs"] == counts["blocking_copies"] == 0


@pytest.mark.parametrize(
    "options",
    [
        "--task digits-resnet8 --optimizer adam --lr 0.001",
        nightly("--task cifar10-cnn --algorithm allreduce --lr 0.01"),
    ],
)
def test_replayed_simulation_equals_the_eager_one_and_matches_the_cpu(options, folder):
    patches = {CHUNK_LIMIT: 2 * BATCH_SIZE * 64}  # The last chunk of digits has one replica.
    commands = {
        "replayed": Command(train(options, 3, 4), patches=patches),
        "eager": Command(train(options, 3, 4), is_eager=True, patches=patches),
        "cpu": Command(train(options, 3, 4, "cpu")),
    }
    outcomes = run_on_emulated_gpu(commands, folder)
    assert outcomes["replayed"].result["environment"]["cuda_graphs"] == {STEP_NAME: True}
    replayed, eager, cpu = (run.load_last_checkpoint()[0] for run in outcomes.values())
    torch.testing.assert_close(replayed, eager, rtol=0, atol=0)
    torch.testing.assert_close(replayed, cpu, rtol=1e-3, atol=1e-3)


@pytest.mark.nightly
def test_divergence_between_two_checks_of_the_loss_is_not_saved(folder):
    (folder / "often.json").write_text('{"checkpoint_every_s": 0}')
    options = "--task digits-cnn --lr 1e12 --config often.json"
    (run,) = run_on_emulated_gpu({"run": Command(train(options, 2, 12))}, folder).values()
    assert run.exit_code == 1
    assert "diverged" in run.stderr
    tensors, _ = run.load_last_checkpoint(STEP_CHECKPOINTS)
    assert tensors["x"].isfinite().all()


@pytest.mark.nightly
def test_bench_records_that_its_jobs_replay_their_steps(folder):
    bench = (
        "decentral bench --task digits-cnn --graphs ring --n 3 --seeds 1 --epochs 1 --workers 1"
        " --max-train-samples 64 --batch-size 4 --device cuda"
    )
    (run,) = run_on_emulated_gpu({"run": Command(bench)}, folder).values()
    assert run.result["environment"]["cuda_graphs"] == {STEP_NAME: True}, run.stderr


@pytest.mark.nightly
@pytest.mark.parametrize("optimizer", ["sgd", "adam"])
def test_resumed_simulation_equals_the_uninterrupted_one(optimizer, folder):
    options = f"--task cifar10-cnn --optimizer {optimizer} --lr 0.001"
    command = Command(train(options, 3, 3).replace("--epochs 1", "--epochs 2"))
    (whole,) = run_on_emulated_gpu({"whole": command}, folder).values()
    shutil.copytree(whole.path, folder / "resumed")
    shutil.rmtree(folder / "resumed" / "checkpoints" / "2")
    (resumed,) = run_on_emulated_gpu({"resumed": command}, folder).values()
    assert resumed.counts["matmuls"] < whole.counts["matmuls"]
    tensors, expected = (run.load_last_checkpoint()[0] for run in (resumed, whole))
    torch.testing.assert_close(tensors, expected, rtol=0, atol=0)
