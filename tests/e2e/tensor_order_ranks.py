"""Two ranks whose models differ in their tensors, or in the order of them."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from mlscale import UserError
from mlscale.batching import Batching
from mlscale.decentral import Gossip, OverlappedGossip
from mlscale.interlock import Interlock

dist.init_process_group("gloo")
rank = dist.get_rank()
NAMES = "ba" if rank else "ab"


class Towers(nn.ModuleDict):
    def __init__(self, names="ab"):
        super().__init__({name: nn.Linear(2, 2) for name in names})

    def forward(self, x):
        return self.a(x) - 3 * self.b(x)


def wrap(model, wrapper=Gossip, **options):
    return wrapper(model, torch.optim.SGD(model.parameters(), lr=0.1), **options)


for wrapper in (Gossip, OverlappedGossip):
    with pytest.raises(UserError, match=r"order.*b\.weight.*a\.weight"):
        wrap(Towers(NAMES), wrapper, broadcast=False)
with pytest.raises(UserError, match=r"weight .*\(3, 2\).*\(2, 3\)"):
    wrap(nn.Linear(2 + rank, 3 - rank, bias=False))
with pytest.raises(UserError, match=r"a\.weight .* missing"):
    wrap(Towers(NAMES[0]))

# Buffers and frozen parameters are matched by name.
model = nn.Linear(2, 2)
for name in NAMES:
    value = torch.tensor(10.0 * (name == "b") + rank)
    model.register_buffer(name, value)
    model.register_parameter(f"frozen_{name}", nn.Parameter(value + 1, requires_grad=False))
gossip = wrap(model)
assert (model.a, model.b, model.frozen_a, model.frozen_b) == (0, 10, 1, 11)
model.a += 1 + rank
mean = gossip.mean_state()
assert (mean["a"], mean["b"]) == (1, 10)
model.b = torch.zeros(2 + rank, 3 - rank)
with pytest.raises(UserError, match=r"b is .*\(2, 3\)"):
    gossip.mean_state()

# The order of an optimizer's parameters does not matter to Batching, but the model's does.
for is_model_reordered in (False, True):
    model = DistributedDataParallel(Towers(NAMES if is_model_reordered else "ab"))
    before = model.module.a.bias.detach().clone()
    params = [param for name in NAMES for param in model.module[name].parameters()]
    batching = Batching(model, torch.optim.SGD(params, lr=1), controller="fixed")
    model(torch.ones(1, 2)).sum().backward()
    if is_model_reordered:
        with pytest.raises(UserError, match="order"):
            batching.step()
    else:
        assert batching.step()
        torch.testing.assert_close(model.module.a.bias.detach(), before - 1)

example = torch.randn(8, 2), torch.arange(8) % 2
with pytest.raises(UserError, match=r"order.*b\.weight"):
    Interlock(nn.Sequential(nn.Linear(2, 2), Towers(NAMES)), example)
model = nn.Sequential(nn.Linear(2, 2), Towers())
pipeline = Interlock(model, example)
model.append(nn.Linear(2, 2))
with pytest.raises(UserError, match=r"2\.weight was added"):
    pipeline.gather_model()
dist.destroy_process_group()
