"""Pipeline stages on GPUs over NCCL match single-process training on the CPU."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

pytestmark = pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two CUDA devices")
TRAIN_ARGS = ("-m", "mlscale", "interlock", "train", "--preset", "tiny", "--json", "--epochs", "1")


@pytest.mark.parametrize("strategy", ["local", "pairwise", "gpipe"])
def test_two_gpu_pipeline_matches_single_process_loss(tmp_path: Path, strategy: str) -> None:
    launched = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    plain = "end-to-end" if strategy == "gpipe" else strategy
    losses = []
    for command in (
        (*launched, *TRAIN_ARGS, "--strategy", strategy, "--device", "cuda"),
        (*TRAIN_ARGS, "--strategy", strategy, "--stages", "2", "--device", "cuda"),
        (*TRAIN_ARGS, "--strategy", plain, "--stages", "2", "--engine", "one", "--device", "cpu"),
    ):
        completed = subprocess.run(
            [sys.executable, *command], cwd=tmp_path, capture_output=True, text=True, timeout=600
        )
        assert completed.returncode == 0, completed.stderr
        losses.append(json.loads(completed.stdout)["metrics"]["test_loss"]["value"])
    assert losses[:2] == pytest.approx([losses[2]] * 2, rel=0.02)
