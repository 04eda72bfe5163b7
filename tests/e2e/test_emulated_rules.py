"""The device emulation rejects the faults that it claims to. The checks are in `strict_checks`."""

import graphed_steps
import pytest
import strict_checks
import strict_device
from runner import run_python, start_python

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("device", ["cuda:3", "mps"])
def test_emulation_enforces_device_rules(device):
    result = run_python(strict_checks.__file__, env=strict_device.make_env(device))
    assert result.returncode == 0, result.stderr


def test_graphed_step_replays_or_falls_back():
    result = run_python(graphed_steps.__file__, env=strict_device.make_env("cuda:1"))
    assert result.returncode == 0, result.stderr


def run_nccl_ranks(directory, **env):
    env |= strict_device.make_env("cuda:2")
    ranks = [start_python(strict_checks.__file__, rank, directory, env=env) for rank in range(2)]
    return "".join(rank.communicate()[1] for rank in ranks)


def test_emulation_enforces_nccl_rules(tmp_path):
    stderr = run_nccl_ranks(tmp_path)
    assert "NCCL deadlock on rank" in stderr, stderr
    assert "found no partner" in stderr


@pytest.mark.nightly
def test_emulation_rejects_two_ranks_on_one_gpu(tmp_path):
    stderr = run_nccl_ranks(tmp_path, CUDA_VISIBLE_DEVICES="1,1", STRICT_NCCL_TIMEOUT="0.2")
    assert "Duplicate GPU detected: two ranks use cuda:1" in stderr


@pytest.mark.nightly
def test_fresh_interpreter_logs_its_usage(tmp_path):
    code = "import torch; (torch.eye(2, device=1) @ torch.eye(2, device=1)).cpu()"
    env = strict_device.make_env("cuda:2", tmp_path / "usage.jsonl")
    result = run_python("-c", code, env=env, fresh=True)
    assert result.returncode == 0, result.stderr
    usage = strict_device.read_usage(tmp_path / "usage.jsonl")
    assert (set(usage.ops), usage.matmuls, usage.syncs) == (
        {"cuda:1"},
        {"float32": 1},
        {"other": 1},
    )
