"""Tests of chunked evaluation, in this process and on local workers."""

import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from stored_configs import resume_config

from mlscale.core.errors import UserError, WorkFailed
from mlscale.rl.qd.evaluation import evaluator
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.tasks.registry import make_task

NUMPY_SOURCE = """
import os, random, sys
import numpy as np
rng, weights, buffer = np.random.default_rng(), np.random.rand(6, 2), np.zeros(1000)
def noisy(g):
    noise = [np.random.rand(len(g)), rng.random(len(g)), [random.random() for _ in g]]
    return sum(map(np.array, noise)) + len(g), g @ weights
def late_torch(g):
    import torch
    return torch.rand(len(g)), g[:, :2]
def sizes(g): return [len(g)] * len(g), g[:, :2]
def reuses_buffer(g):
    buffer[: len(g)] = g[:, 0]
    return buffer[: len(g)], g[:, :2]
def raises(g): sys.exit("no license")
def crashes(g): os._exit(7)
def fixed_size(g): return np.full(37, len(g)), g[:, :2]
def fails_once(g, calls=[]):
    calls.append(1)
    return np.ones(len(g)) * (1 / (len(calls) - 1)), g[:, :2]
"""
TORCH_SOURCE = """
import torch
network, buffer = torch.nn.Linear(6, 2), torch.zeros(1000)
def noisy(g): return torch.rand(len(g)), network(g)
def reuses_buffer(g): return buffer[: len(g)].copy_(g[:, 0]), g[:, :2]
"""


@pytest.fixture(autouse=True)
def _task_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "arrays.py").write_text(NUMPY_SOURCE)
    (tmp_path / "tensors.py").write_text(TORCH_SOURCE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


def evaluate(
    name: str, first_indices: tuple[int, ...] = (0,), batch: int = 37, **changes: Any
) -> torch.Tensor:
    """Return rows of fitness, descriptors and the first gene, for one batch per first index."""
    settings = {"genes": 6, "trust": True} if ":" in name else {}
    config = replace(RunConfig(task=name, batch_size=batch), **settings, **changes)
    task = make_task(config)
    genomes_BD = task.sample(batch, torch.Generator().manual_seed(0))
    with evaluator.open_evaluator(config, task, "cpu") as opened:
        results = [opened.evaluate(genomes_BD, index) for index in first_indices]
    return torch.cat([torch.column_stack([*result, genomes_BD[:, 0]]) for result in results])


@pytest.mark.parametrize("name", ["arrays.py:noisy", "tensors.py:noisy"])
def test_evaluator_noise_depends_only_on_seed_and_position(name: str) -> None:
    random.seed(1)
    both = evaluate(name, (0, 37))
    assert random.random() == random.Random(1).random()
    assert len(both[:, 0].unique()) == 74
    assert torch.equal(both[37:], evaluate(name, (37,)))
    other_seed = evaluate(name, seed=1)
    assert not np.isin(other_seed[:, 0], both[:, 0]).any()
    assert torch.equal(other_seed[:, 1:], both[:37, 1:])


def test_evaluator_splits_by_chunk_size() -> None:
    assert set(evaluate("arrays.py:sizes")[:, 0].tolist()) == {4, 5}
    assert set(evaluate("arrays.py:sizes", batch=160)[:, 0].tolist()) == {10}
    assert evaluate("arrays.py:sizes", eval_chunk_size=36)[-2:, 0].tolist() == [36, 1]
    assert set(evaluate("arrays.py:sizes", eval_chunk_size=0)[:, 0].tolist()) == {37}


def test_evaluator_stops_splitting_only_if_the_function_needs_the_whole_batch() -> None:
    assert set(evaluate("arrays.py:fixed_size", (0, 37))[:, 0].tolist()) == {37}
    with pytest.raises(UserError, match="ZeroDivisionError"):
        evaluate("arrays.py:fails_once")


def test_stored_runs_keep_whole_batches_and_unit_bounds() -> None:
    stored = {"bounds": [0.0, 1.0]}
    config = resume_config("qd.run", RunConfig(), stored)
    assert (config.eval_chunk_size, config.bounds) == (0, (0.0, 1.0))


@pytest.mark.parametrize("file", ["arrays.py", "tensors.py"])
def test_evaluator_copies_reused_output_buffers(file: str) -> None:
    rows = evaluate(f"{file}:reuses_buffer")
    assert torch.equal(rows[:, 0], rows[:, -1])


def test_evaluator_reports_progress_and_stops_within_a_slow_batch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    progress: list[int] = []
    monkeypatch.setattr(evaluator, "MIN_SLOW_BATCH_S", 0.0)
    monkeypatch.setattr(evaluator, "is_stopping", lambda: len(progress) == 3)
    config = RunConfig(task="arrays.py:sizes", genes=6, trust=True)
    opened = evaluator.open_evaluator(config, make_task(config), "cpu", on_progress=progress.append)
    with opened, pytest.raises(KeyboardInterrupt):
        opened.evaluate(torch.zeros(16, 6), 100)
    assert progress == [100, 102, 104]


def test_open_evaluator_rejects_workers_that_cannot_fit() -> None:
    with pytest.raises(UserError, match="not enough") as caught:
        evaluate("arm", eval_workers=10**7)
    assert "--eval-workers" in str(caught.value.hint)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("arrays.py:noisy", {}),
        ("arrays.py:late_torch", {}),
        ("tensors.py:noisy", {}),
        ("CartPole-v1", {"episodes": 2}),
        ("arm", {"batch_size": 1001}),
        ("rastrigin", {"batch_size": 541}),
        ("quadruped", {"batch_size": 35}),
    ],
)
def test_workers_match_the_main_process_exactly(name: str, changes: dict[str, Any]) -> None:
    expected = evaluate(name, (0, 2000), **changes)
    for num_workers in (1, 3) if name == "arrays.py:noisy" else (2,):
        assert torch.equal(evaluate(name, (0, 2000), eval_workers=num_workers, **changes), expected)


@pytest.mark.slow
def test_workers_report_errors_and_crashes() -> None:
    for num_workers in (0, 2):
        with pytest.raises(UserError, match="raised SystemExit: no license") as caught:
            evaluate("arrays.py:raises", eval_workers=num_workers)
        assert caught.value.hint == "raised at arrays.py:15"
    with pytest.raises(WorkFailed, match="an evaluation worker exited with code 7"):
        evaluate("arrays.py:crashes", eval_workers=2)
