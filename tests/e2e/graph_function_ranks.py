"""The checks of `Gossip` in test_graph_functions.py. Prints each of four ranks' results as JSON."""

import copy
import json
import random
import sys
import warnings
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

import numpy as np
import torch
import torch.distributed as dist
from forked_ranks import run_on_ranks
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from mlscale import UserError
from mlscale.decentral import Gossip, OverlappedGossip

NUM_STEPS = 7


def make_graph_function(calls):
    """Return a random function with state, whose weights depend on the dispersion."""

    def graph(n, step, epoch, dispersion):
        calls.append([step, epoch, dispersion and dispersion.cv])
        weight = 0.1 + 0.02 * len(calls) + 0.01 * random.random()
        weight += 0 if dispersion is None else min(dispersion.cv, 0.05)
        return [(rank, (rank + 1) % n, weight) for rank in range(n)]

    return graph


def build(graph, cls=Gossip, mesh=None, **options):
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    if mesh is not None:
        fully_shard(model, mesh=mesh)
    return cls(model, torch.optim.SGD(model.parameters(), lr=0.1), graph=graph, **options)


def make_inputs(replica, step):
    return torch.randn(3, generator=torch.Generator().manual_seed(100 * replica + step))


def train(gossip, steps, replica=None):
    for step in steps:
        gossip.optimizer.zero_grad()
        inputs = make_inputs(dist.get_rank() if replica is None else replica, step)
        gossip.model(inputs).sum().backward()
        gossip.step()
    return gossip


def flatten(gossip):
    return nn.utils.parameters_to_vector(gossip.model.parameters()).tolist()


def compute_first_dispersion():
    """Return the coefficient of variation after one SGD step, before any gossip."""
    torch.manual_seed(0)
    weight, bias = (param.detach() for param in nn.Linear(3, 2).parameters())
    norms = np.array(
        [[(weight - 0.1 * make_inputs(rank, 0)).norm(), (bias - 0.1).norm()] for rank in range(4)]
    )
    return float((norms.std(axis=0) / norms.mean(axis=0)).mean())


def catch_error(function):
    try:
        function()
    except UserError as error:
        return error.message
    return None


def check_adaptive():
    options = {"steps_per_epoch": 3, "dispersion_interval": 2}
    calls, first_calls = [], []
    whole = train(build(make_graph_function(calls), **options), range(NUM_STEPS))
    overlapped = build(make_graph_function([]), OverlappedGossip, **options)
    train(build(make_graph_function(first_calls), steps_per_epoch=1), range(2))
    result = {
        "calls": calls,
        "first_dispersion": [first_calls[1][2], compute_first_dispersion()],
        "sent_bytes": whole.traffic.sent_bytes,
        "whole": flatten(whole),
        "overlapped": flatten(train(overlapped, range(NUM_STEPS))),
        "resumed": [],
    }
    for step in (0, 4, 5):
        stopped = train(build(make_graph_function([]), **options), range(step))
        state = copy.deepcopy(stopped.state_dict())
        resumed = build(make_graph_function([]), **options)
        resumed.model.load_state_dict(stopped.model.state_dict())
        resumed.load_state_dict(state)
        result["resumed"].append(flatten(train(resumed, range(step, NUM_STEPS))))
    changed = build(make_graph_function([None]), **options)
    changed.model.load_state_dict(stopped.model.state_dict())
    result["changed"] = catch_error(lambda: changed.load_state_dict(state))
    return result


def check_uneven_inputs():
    calls = []
    gossip = build(make_graph_function(calls), steps_per_epoch=2)
    with gossip.join():
        train(gossip, range(2 + dist.get_rank()))
    return calls


def check_sharded():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("gossip", "shard"))
    dispersions = []
    for options in ({"mesh": mesh["shard"]}, {}):
        calls = []
        gossip = build(
            make_graph_function(calls), group=mesh["gossip"], steps_per_epoch=2, **options
        )
        train(gossip, range(3), dist.get_rank() // 2)
        dispersions.append(calls[-1][2])
    return dispersions


def check_files():
    path = Path(f"{dist.get_rank()}/g.csv")
    path.parent.mkdir()
    path.write_text("round,source,target\n0,0,1\n0,2,3\n1,0,2\n1,1,3\n")
    gossip = train(build(f"file:{path}"), range(3))
    result = {"file": [flatten(gossip), flatten(train(build("base-2"), range(3)))]}
    path.write_text("0 1\n1 2\n2 3\n")
    changed = build(f"file:{path}")
    changed.model.load_state_dict(gossip.model.state_dict())
    result["changed_file"] = catch_error(lambda: changed.load_state_dict(gossip.state_dict()))
    path.write_text(f"0 1\n1 2\n{dist.get_rank() % 3} 3\n")
    result["other_files"] = catch_error(lambda: build(f"file:{path}"))
    return result


def check_all():
    def diverging(n, epoch):
        return "ring" if epoch == 0 or dist.get_rank() else "complete"

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        path = Path(f"slots-{dist.get_rank()}.csv")
        path.write_text("slot,source,target\n0,0,1\n1,1,2\n2,2,3\n")
        build(f"file:{path}")
        plain = train(build(lambda n: "ring", dispersion_interval=2), range(4))
    return {
        **check_adaptive(),
        **check_files(),
        "uneven": check_uneven_inputs(),
        "sharded": check_sharded(),
        "plain_bytes": plain.traffic.sent_bytes,
        "warnings": [str(warning.message) for warning in caught],
        "diverging": catch_error(lambda: train(build(diverging, steps_per_epoch=2), range(4))),
        "no_epochs": catch_error(lambda: build(diverging)),
        "no_interval": catch_error(lambda: build(lambda dispersion: "ring")),
    }


if __name__ == "__main__":
    import torch._dynamo  # optimizers import it, which the ranks then need not repeat

    json.dump(run_on_ranks(4, check_all), sys.stdout)
