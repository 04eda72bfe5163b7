"""`Gossip` and `Batching` on emulated GPUs: results and host synchronizations of their steps."""

import json
from pathlib import Path

import gossip_on_gpu
import pytest
import strict_device
from runner import run_python

pytestmark = pytest.mark.slow

SCRIPT = """
import json, os, sys
import strict_device, torch, torch._dynamo, torch.distributed as dist
from mlscale import UserError
from mlscale.batching import Batching
from mlscale.decentral import Gossip

rank = int(os.fork() == 0)
torch.cuda.set_device(rank)
dist.init_process_group("cpu:gloo,cuda:nccl", sys.argv[1], rank=rank, world_size=2)
group = dist.new_group([0, 1])


def train(device, name, codec=None):
    torch.manual_seed(0)
    model, x = torch.nn.Linear(9, 3).to(device), torch.randn(2, 4, 9)[rank].to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if name == "batching":
        model = torch.nn.parallel.DistributedDataParallel(model)
        step = Batching(model, optimizer, first_batch=4, max_batch_size=4).step
    else:
        options = {"graph": "ring", "form": "lazy", "inner_steps": 2, "group": group}
        gossip = Gossip(model, optimizer, algorithm=name, codec=codec or "sign", **options)
        step = lambda: gossip.step(max_grad_norm=1.0)
    strict_device.reset_usage()
    for _ in range(2):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        step()
    usage = strict_device.usage
    counts = {"syncs": usage.syncs.total(), "copies": usage.blocking_copies.total()}
    return counts, next(model.parameters()).detach().cpu()


results = {}
cases = [(name,) for name in ("awc", "sgp", "tracking", "choco", "allreduce", "batching")]
for case in [*cases, ("choco", "top-k"), ("choco", "quantize")]:
    counts, weight = train(f"cuda:{rank}", *case)
    results[":".join(case)] = counts | {"error": float((weight - train("cpu", *case)[1]).norm())}

# Over NCCL, the ranks meet in the store.
model = torch.nn.ParameterDict({"weight": torch.full((1,), float(rank))}).to(f"cuda:{rank}")
gossip = Gossip(model, torch.optim.SGD(model.parameters()), algorithm="local", broadcast=False)
results["mean"] = gossip.mean_state()["weight"].item()
try:
    gossip.step() if rank else gossip.mean_state()
    gossip.finish()
except UserError as error:
    results["mismatch"] = error.message
if rank == 0:
    os.wait()
    print(json.dumps(results), flush=True)
os._exit(0)
"""


def test_steps_on_emulated_gpus_match_cpu_with_few_synchronizations(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    store = (tmp_path / "store").as_uri()
    completed = run_python(tmp_path / "train.py", store, env=strict_device.make_env("cuda:2"))
    assert completed.returncode == 0, completed.stderr
    results = json.loads(completed.stdout.splitlines()[-1])
    assert results.pop("mean") == 0.5
    assert "rank 0 is in gossip.mean_state() after step 0" in results.pop("mismatch")
    for name, result in results.items():
        # Stochastic rounding uses the device's generator.
        assert result["error"] < (1e-2 if name == "choco:quantize" else 1e-6), name
        if name == "batching":  # two micro-batches, one optimizer step
            assert result["syncs"] == 3
        else:
            assert (result["syncs"], result["copies"]) == (0, 0), name


def test_gossip_on_emulated_gpu_over_gloo_matches_cpu_and_ddp(tmp_path: Path) -> None:
    names = ["atc", "choco", "overlapped", "allreduce", "ddp"]
    env = strict_device.make_env("cuda:1")
    completed = run_python(gossip_on_gpu.__file__, "gloo", 2, tmp_path, *names, env=env)
    assert completed.returncode == 0, completed.stderr
    for errors in json.loads(completed.stdout.splitlines()[-1]):
        assert errors.keys() == {*names, "allreduce against ddp"}
        assert max(errors.values()) < 1e-5, errors
