"""The rows of `breadth.py` for the commands and functions that read stored runs."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import Any

from breadth_rows.row import (
    INITIAL_OUTPUT_DIR,
    OUTPUT_DIR,
    SIZE_FILE,
    TORCH_LIBRARIES,
    WORKLOADS,
    Row,
    link_input,
    run_mlscale,
)

TRAIN_DEEP_MODEL = (
    "batch train --task workloads.py:make_deep_task --controller fixed --epochs 1 --lr 1e-4"
)
DECENTRAL_METHODS = {"allreduce": "--algorithm allreduce", "ring": "--graph ring"}


def write_run(size: int) -> None:
    """Train briefly."""
    run_mlscale("batch train --preset tiny --out run")


def write_many_runs(size: int) -> None:
    """Write copies of one run's JSON files."""
    link_input(write_run, 1, "run")
    for index in range(size):
        Path(f"runs/{index}").mkdir(parents=True)
        for path in Path("run").glob("*.json"):
            shutil.copyfile(path, f"runs/{index}/{path.name}")


def write_long_runs(size: int) -> None:
    """Write two copies of a run with many logged records."""
    link_input(write_run, 1, "run")
    record = json.loads(Path("run/metrics.jsonl").read_text().splitlines()[-1])
    for name in ("first", "second"):
        shutil.copytree("run", name)
        with Path(name, "metrics.jsonl").open("w") as file:
            for step in range(1, size // 2 + 1):
                values = {k: v * step for k, v in record.items() if type(v) in (int, float)}
                file.write(f"{json.dumps(record | values)}\n")


def write_run_with_metrics(size: int) -> None:
    """Write a copy of a run whose result has many metrics, such as one for each class."""
    link_input(write_run, 1, "run")
    shutil.copytree("run", "wide")
    result = json.loads(Path("run/result.json").read_text())
    accuracy = result["metrics"]["accuracy"]
    result["metrics"] |= {f"accuracy/class_{index}": accuracy for index in range(size)}
    Path("wide/result.json").write_text(json.dumps(result))


def write_decentral_runs(size: int) -> None:
    """Train briefly with two methods."""
    for name, flags in DECENTRAL_METHODS.items():
        run_mlscale(f"decentral train --preset tiny --engine simulate {flags} --out {name}")


def write_decentral_seeds(size: int) -> None:
    """Write copies of those runs as further seeds, with slightly different losses."""
    for name in DECENTRAL_METHODS:
        link_input(write_decentral_runs, 1, name)
        for seed in range(size):
            copy = Path(f"runs/{name}-{seed}")
            copy.mkdir(parents=True)
            for path in Path(name).glob("*.json"):
                (copy / path.name).write_text(
                    path.read_text().replace('"seed": 0', f'"seed": {seed}')
                )
            with (copy / "metrics.jsonl").open("w") as file:
                for line in Path(name, "metrics.jsonl").read_text().splitlines():
                    record = json.loads(line)
                    record["test_loss"] += seed * len(name) % 11 / 1_000
                    file.write(f"{json.dumps(record)}\n")


def train_deep_model(size: int, flags: str) -> None:
    """Train a model with many layers, from a task file that stays with the run."""
    shutil.copy(WORKLOADS, ".")
    Path(SIZE_FILE).write_text(str(size))
    try:
        run_mlscale(f"{TRAIN_DEEP_MODEL} {flags}")
    finally:
        Path(SIZE_FILE).unlink()  # it marks a complete input


def write_finished_run(size: int) -> None:
    """Train a model with many layers for one step."""
    train_deep_model(size, "--out run")


def write_interrupted_run(size: int) -> None:
    """Stop that training after the first of two steps, as Ctrl-C does."""
    os.environ["INTERRUPT_TRAINING"] = "1"
    try:
        train_deep_model(size, f"--batch-size 8 --micro-batch-size 8 --out {OUTPUT_DIR}")
    except SystemExit as error:
        if error.code != 130:
            raise
    Path(OUTPUT_DIR).rename(INITIAL_OUTPUT_DIR)


def list_runs(size: int) -> None:
    """Print the status and first metric of each run."""
    for path in sorted(Path("runs").glob("*/result.json")):
        result = json.loads(path.read_text())
        print(path.parent, result["status"], next(iter(result["metrics"].items())))


def plot_runs(size: int) -> None:
    """Plot the logged values of two runs."""
    import pandas as pd
    from matplotlib.figure import Figure

    figure = Figure()
    axes = figure.subplots()
    for name in ("first", "second"):
        axes.plot(pd.read_json(f"{name}/metrics.jsonl", lines=True).select_dtypes("number"))
    figure.savefig("out/curves.png")


def read_metrics() -> dict[str, Any]:
    """Return the value of each metric."""
    metrics = json.loads(Path("wide/result.json").read_text())["metrics"]
    return {name: metric["value"] for name, metric in metrics.items()}


def print_metrics(size: int) -> None:
    """Print each metric."""
    for name, value in read_metrics().items():
        print(f"{name:30} {value:.4g}")


def compare_metrics(size: int) -> None:
    """Print whether each metric is at least that of a baseline."""
    baseline = read_metrics()
    for name, value in read_metrics().items():
        print(f"{name:30} {value:.4g} {baseline[name]:.4g} {value >= baseline[name]}")


def load_stored_result(size: int) -> None:
    """Load the result of a run."""
    import mlscale

    mlscale.load_result("wide")


def report_seeds(size: int) -> None:
    """Give all runs to `decentral report`."""
    run_mlscale(f"decentral report {' '.join(map(str, sorted(Path('runs').iterdir())))} --out out")


def load_trained_model(size: int) -> None:
    """Load the model of a run."""
    import mlscale
    from breadth_rows.workloads import make_deep_mlp

    mlscale.load_model("run", make_deep_mlp(size))


def load_state_dict(size: int) -> Any:
    """Build the same model and load its weights."""
    from safetensors.torch import load_file

    from breadth_rows.workloads import make_deep_mlp

    model = make_deep_mlp(size)
    model.load_state_dict(load_file("run/model.safetensors"))
    return model


def continue_training(size: int) -> None:
    """Load the weights, train for one step, and save a checkpoint and the model."""
    import torch

    from breadth_rows.loops import compute_loss
    from breadth_rows.workloads import make_dataset

    model = load_state_dict(size)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
    compute_loss(model, make_dataset(16).tensors).backward()
    optimizer.step()
    with torch.no_grad():
        print(compute_loss(model, make_dataset(16, seed=1).tensors))
    torch.save([model.state_dict(), optimizer.state_dict()], "out/checkpoint.pt")
    torch.save(model.state_dict(), "out/model.pt")


METRICS: dict[str, Any] = {"write": write_run_with_metrics, "unit": "metrics"}
LAYERS: dict[str, Any] = {
    "unit": "layers",
    "usual": 60,
    "max_usual": 80,
    "libraries": TORCH_LIBRARIES,
}
ROWS = [
    Row(
        name="runs-list",
        job="runs list runs",
        write=write_many_runs,
        unit="runs",
        usual=11_000,
        plain=list_runs,
        plain_job="`json.loads` of each result",
    ),
    Row(
        name="runs-compare",
        job="runs compare first second --out out",
        write=write_long_runs,
        unit="records",
        usual=36_000,
        smallest=20,
        plain=plot_runs,
        plain_job="pandas and Matplotlib",
    ),
    Row(
        name="runs-show",
        job="runs show wide",
        usual=80_000,
        plain=print_metrics,
        plain_job="`json.loads` and `print`",
        **METRICS,
    ),
    Row(
        name="runs-check",
        job="runs check wide --baseline wide/result.json --only accuracy*:higher",
        usual=20_000,
        plain=compare_metrics,
        plain_job="`json.loads` and a comparison",
        **METRICS,
    ),
    Row(
        name="load_result",
        job=load_stored_result,
        usual=300_000,
        max_usual=400_000,
        plain=lambda _: read_metrics(),
        plain_job="`json.loads`",
        **METRICS,
    ),
    Row(name="runs-resume", job="runs resume out --trust", write=write_interrupted_run, **LAYERS),
    Row(
        name="batch-train-continue",
        job=f"{TRAIN_DEEP_MODEL} --continue-from run --out out",
        write=write_finished_run,
        plain=continue_training,
        plain_job="Load, take one step and save",
        **LAYERS,
    ),
    Row(
        name="load_model",
        job=load_trained_model,
        write=write_finished_run,
        plain=load_state_dict,
        plain_job="`load_state_dict`",
        **LAYERS,
    ),
    Row(
        name="decentral-report",
        job=report_seeds,
        write=write_decentral_seeds,
        unit="seeds",
        usual=350,
        smallest=2,
        libraries=TORCH_LIBRARIES,
    ),
]
