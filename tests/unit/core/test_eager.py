"""The eager-only optimizers, compared with those of `torch.optim`."""

import copy
import subprocess
import sys

import pytest
import torch

from mlscale.core.training import eager


def run_optimizer_steps(kind, settings):
    """Return the weights after each of four steps, restoring the state into a new optimizer."""
    weight = torch.linspace(-1, 1, 7).requires_grad_()
    state, seen = None, []
    for _ in range(4):
        optimizer = kind([weight], lr=0.1, weight_decay=0.1, **settings)
        optimizer.register_step_post_hook(lambda *_: seen.append(weight.tolist()))
        if state:
            optimizer.load_state_dict(state)
        optimizer.zero_grad()
        weight.sin().sum().backward()
        optimizer.step()
        state = copy.deepcopy(optimizer.state_dict())
    return seen


@pytest.mark.parametrize(
    ("name", "settings"),
    [("SGD", {"momentum": 0.9}), ("Adam", {}), ("Adam", {"fused": True}), ("AdamW", {})],
)
def test_eager_optimizers_match_torch_steps_state_and_hooks(name, settings):
    expected = run_optimizer_steps(getattr(torch.optim, name), settings)
    assert len(expected) == 4
    assert run_optimizer_steps(getattr(eager, name), settings) == expected


@pytest.mark.slow
def test_eager_optimizers_do_not_import_dynamo():
    code = """
import sys, torch
from mlscale.core.training import eager
for kind in (eager.SGD, eager.Adam, eager.AdamW):
    weight = torch.ones(1, requires_grad=True)
    optimizer = kind([weight], lr=0.1)
    weight.sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    optimizer.load_state_dict(optimizer.state_dict())
print("torch._dynamo" in sys.modules)
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "False"
