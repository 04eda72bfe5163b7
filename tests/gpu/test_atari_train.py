"""Tests for Atari training and resumption on a CUDA device."""

import dataclasses
from pathlib import Path

import pytest

from mlscale.core.runs.checkpoints import load_checkpoint
from mlscale.core.runs.opening import open_run
from mlscale.rl.dqn.atari.presets import make_tiny_preset
from mlscale.rl.dqn.atari.train import run as train


@pytest.mark.parametrize("agent", ["dqn", "dqn_mbe", "dqn_rnd"])
def test_atari_train_runs_and_resumes_on_cuda(agent: str, tmp_path: Path) -> None:
    full_config = dataclasses.replace(make_tiny_preset(), agent=agent, device="cuda")
    for frames in (full_config.frames // 2, full_config.frames):
        config = dataclasses.replace(full_config, frames=frames)
        run = open_run("atari.train", config, out=tmp_path / "run")
        result = train(config, run)
        run.finish(result)
        assert result.status == "complete"
        assert run.device == "cuda"
    tensors, state = load_checkpoint(tmp_path / "run" / "checkpoints", full_config.steps)
    assert state["step"] == full_config.steps
    assert all(tensor.isfinite().all() for name, tensor in tensors.items() if "/" in name)
