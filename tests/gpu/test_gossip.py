"""`Gossip` on CUDA tensors equals the same training on the CPU, and `allreduce` equals DDP."""

import json

import gossip_on_gpu
import pytest
import torch
from runner import run_python


@pytest.mark.parametrize(("backend", "num_ranks"), [("gloo", 2), ("nccl", 1), ("nccl", 2)])
def test_gossip_on_gpu_matches_cpu(backend, num_ranks, tmp_path):
    if backend == "nccl" and torch.cuda.device_count() < num_ranks:
        pytest.skip("needs two CUDA devices")
    completed = run_python(gossip_on_gpu.__file__, backend, num_ranks, tmp_path)
    assert completed.returncode == 0, completed.stderr
    ranks = json.loads(completed.stdout.splitlines()[-1])
    assert len(ranks) == num_ranks
    for errors in ranks:
        assert errors.keys() == {*gossip_on_gpu.CASES, "allreduce against ddp"}
        assert max(errors.values()) < 1e-4, errors
