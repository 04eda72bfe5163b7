"""The scenarios of test_gossip_replicas.py, which share three ranks. It prints JSON."""

import copy
import json
import math
import sys
import time
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

import torch
import torch._dynamo  # once for all ranks
import torch.distributed as dist
from forked_ranks import count_collectives, run_on_ranks
from torch import nn

from mlscale.core.errors import MlscaleError
from mlscale.decentral import Gossip, OverlappedGossip
from mlscale.decentral.exchange import call_order

NUM_RANKS = 3
DILOCO = {"algorithm": "diloco", "inner_steps": 4}
LOCAL = {"algorithm": "local", "inner_steps": 4}
OVERLAPPED = DILOCO | {"overlap_sync": True}
ALGORITHMS = {
    **{name: {"algorithm": name} for name in ("atc", "awc", "sgp", "allreduce", "choco")},
    "d2": {"algorithm": "d2", "graph": "complete"},
    "local": LOCAL,
    "diloco": DILOCO,
    "diloco-bfloat16": DILOCO | {"sync_dtype": "bfloat16"},
    "diloco-overlapped": OVERLAPPED,
}


def make_gossip(lr=1.0, model=None, kind=Gossip, **options):
    model = model or nn.ParameterDict({"bias": torch.zeros(300), "weight": torch.zeros(1)})
    return kind(model, torch.optim.SGD(model.parameters(), lr=lr), **options)


def train(gossip, num_steps, **arguments):
    """Each step adds rank + 1 to every parameter."""
    for _ in range(num_steps):
        gossip.zero_grad()
        params = [param for param in gossip.model.parameters() if param.requires_grad]
        (-(1 + dist.get_rank()) * sum(param.sum() for param in params)).backward()
        gossip.step(**arguments)
    return gossip


def catch(function):
    try:
        function()
    except MlscaleError as error:
        return f"{type(error).__name__}: {error.message}; {error.hint}"
    return None


def check_mismatches():
    rank = dist.get_rank()

    def mean_on_one_rank(**options):
        gossip = train(make_gossip(**options), 2)
        if rank == 1:
            gossip.mean_state()
        train(gossip, 8)

    def other_call():
        gossip = make_gossip()
        gossip.disagreement() if rank == 2 else gossip.mean_state()

    def other_gossip():
        train([make_gossip(), make_gossip()][rank == 0], 2)

    scenarios = {
        "local": partial(mean_on_one_rank, **LOCAL),
        "atc": mean_on_one_rank,
        "overlapped": partial(mean_on_one_rank, kind=OverlappedGossip),
        "other_call": other_call,
        "other_gossip": other_gossip,
        "uneven_within_round": lambda: train(make_gossip(**LOCAL), 1 + (rank == 2)).finish(),
        "uneven_rounds": lambda: train(make_gossip(**LOCAL), 3 + 2 * (rank == 2)).finish(),
    }
    return {name: catch(scenario) for name, scenario in scenarios.items()}


def check_slow_ranks():
    """One rank is late for a step, and then another for a mean, each by several ticks."""
    gossip = make_gossip(**LOCAL)
    for slow_rank, num_steps in ((0, 4), (1, 2)):
        if dist.get_rank() == slow_rank:
            time.sleep(5 * call_order.TICK_S)
        train(gossip, num_steps)
    return gossip.mean_state()["weight"].item()


def check_own_collective():
    group = dist.new_group(timeout=timedelta(seconds=3))
    dist.barrier()
    gossip = train(make_gossip(group=group, **LOCAL), 3)
    if dist.get_rank() > 0:
        dist.barrier()
        return None
    error = catch(lambda: train(gossip, 1))
    dist.barrier()
    return error


def check_quiet_steps():
    gossip = make_gossip(**DILOCO)
    counts = [count_collectives()]
    counts += [train(gossip, 1) and count_collectives() for _ in range(8)]
    return [step for step in range(1, 9) if counts[step] > counts[step - 1]]


def check_samples():
    rank = dist.get_rank()
    averaging = {"outer_lr": 1.0, "outer_momentum": 0.0}
    results = {}
    for name in ("local", "diloco", "diloco-bfloat16"):
        gossip = make_gossip(**ALGORITHMS[name], **(averaging if name != "local" else {}))
        results[name] = train(gossip, 4, samples=[2, 0, 6][rank]).model.weight.item()
    results["no_samples"] = train(make_gossip(**LOCAL), 4, samples=0).model.weight.item()
    gossip = make_gossip(**LOCAL)
    with gossip.join():
        train(gossip, [4, 0, 2][rank], samples=5)
    results["join"] = gossip.model.weight.item()
    return results


def check_writes():
    """Without gradients, a written model must stay as it is."""
    results = {}
    for name, options in ALGORITHMS.items():
        for resumes in (False, True):
            gossip = train(make_gossip(0.0, **options), 5)
            for param in gossip.model.parameters():
                param.data.fill_(5.0)
            if resumes:
                states = copy.deepcopy([gossip.model.state_dict(), gossip.state_dict()])
                gossip = make_gossip(0.0, **options)
                gossip.model.load_state_dict(states[0])
                gossip.load_state_dict(states[1])
            train(gossip, 9).finish()
            error = max((param - 5).abs().max().item() for param in gossip.model.parameters())
            results[f"{name}-{resumes}"] = error
    gossip = train(make_gossip(**OVERLAPPED), 5)
    gossip.model.weight.data.fill_(5.0)
    gossip.finish()
    return results | {"before_finish": abs(gossip.model.weight.item() - 5)}


def check_outer_step_beside_write():
    gossip = train(make_gossip(**DILOCO), 2)
    gossip.model.weight.data.zero_()
    train(gossip, 2)
    return [gossip.model.weight.item(), gossip.model.bias[0].item()]


def check_frozen_base():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(100, 100).requires_grad_(False), nn.Linear(2, 2))
    sizes = []

    def count(function, tensor, *args, **kwargs):
        sizes.append(tensor.numel())
        return function(tensor, *args, **kwargs)

    counters = {name: partial(count, getattr(dist, name)) for name in ("all_reduce", "broadcast")}
    with mock.patch.multiple(dist, **counters):
        state = train(make_gossip(model=model, **LOCAL), 2).mean_state()
    return [max(sizes), state["0.weight"].data_ptr() == model[0].weight.data_ptr()]


def check_loading():
    rank = dist.get_rank()

    def save(num_steps):
        gossip = train(make_gossip(**LOCAL), num_steps)
        return copy.deepcopy([gossip.model.state_dict(), gossip.state_dict()])

    def resume(states, *, is_loaded_first=False, **options):
        model = nn.ParameterDict({"bias": torch.zeros(300), "weight": torch.zeros(1)})
        if is_loaded_first:
            model.load_state_dict(states[0])
        gossip = make_gossip(model=model, **LOCAL, **options)
        if not is_loaded_first:
            model.load_state_dict(states[0])
        gossip.load_state_dict(states[1])
        assert train(gossip, 8 - states[1]["step"]).model.weight.item() == 16

    early, late, other_run, round_end = save(2), save(3), save(2), save(4)
    dist.broadcast_object_list(of_rank_zero := [early])
    without_digest = [early[0], {key: early[1][key] for key in early[1].keys() - {"digest"}}]
    scenarios = {
        "in_order": partial(resume, early),
        "first_at_round_end": partial(resume, round_end, is_loaded_first=True),
        "first_without_broadcast": partial(resume, early, is_loaded_first=True, broadcast=False),
        "first": partial(resume, early, is_loaded_first=True),
        "first_without_digest": partial(resume, without_digest, is_loaded_first=True),
        "steps": partial(resume, late if rank == 1 else early),
        "saves": partial(resume, other_run if rank == 1 else early),
        "one_file": partial(resume, of_rank_zero[0]),
    }
    return {name: catch(scenario) for name, scenario in scenarios.items()}


def check_statistics():
    """Compare the default statistics with those of `update_bn` on the batches of all ranks."""
    batches = torch.randn(NUM_RANKS, 6, 8, 3, generator=torch.Generator().manual_seed(0))
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    expected, resumed = copy.deepcopy(model), copy.deepcopy(model)
    gossip = make_gossip(0.1, model, **DILOCO)
    for batch in batches[dist.get_rank()]:
        gossip.zero_grad()
        model(batch).pow(3).mean().backward()
        gossip.step()
    states = copy.deepcopy([model.state_dict(), gossip.state_dict()])
    expected.load_state_dict(gossip.mean_state())
    means = [expected[1].running_var.clone()]
    torch.optim.swa_utils.update_bn(batches.flatten(0, 1), expected)
    with gossip.use_mean():
        means.append(model[1].running_var.clone())
    other = make_gossip(0.1, resumed, **DILOCO)
    resumed.load_state_dict(states[0])
    other.load_state_dict(states[1])
    error = catch(other.mean_state)
    other.load_state_dict(gossip.state_dict())
    means.append(other.mean_state()["1.running_var"])
    return [max(math.dist(mean, expected[1].running_var) for mean in means), error]


def run_checks():
    call_order.STEP_PATIENCE_S = 0.0
    return {name[6:]: check() for name, check in globals().items() if name.startswith("check_")}


if __name__ == "__main__":
    sys.stdout.write(json.dumps(run_on_ranks(NUM_RANKS, run_checks)))
