"""Checks of `GraphedStep` that hold on an emulated and on a real GPU.

Usage: python graphed_steps.py [CHECK...]
"""

import itertools
import sys

import torch

from mlscale.core.resources.graph_outcomes import GraphOutcome, receive_graph_outcomes
from mlscale.core.training.graphs import GraphedStep

NUM_STEPS = 6


def run(step, after_step=lambda: None) -> list[GraphOutcome]:
    outcomes = []
    with receive_graph_outcomes(outcomes.append):
        for _ in range(NUM_STEPS):
            step()
            after_step()
    return outcomes


def train(*, is_graphed: bool):
    """Train with dropout, batch norm, a generator and a schedule. Return all that this changes."""
    torch.manual_seed(0)
    layers = [torch.nn.Linear(8, 8, bias=False), torch.nn.BatchNorm1d(8), torch.nn.Dropout()]
    model = torch.nn.Sequential(*layers).cuda()
    generator = torch.Generator("cuda").manual_seed(1)
    lr = torch.tensor(0.1, device="cuda")
    optimizer = torch.optim.Adam(model.parameters(), lr=lr, fused=True)
    calls = []

    def step() -> None:
        calls.append(None)
        optimizer.zero_grad()
        x = torch.randn(16, 8, device="cuda", generator=generator)
        (model(x) - x).square().mean().backward()
        optimizer.step()

    options = {"state": model.buffers, "optimizers": [optimizer], "generators": [generator]}
    graphed = GraphedStep(step, "cuda", name="step", **options)
    outcomes = run(graphed if is_graphed else step, lambda: lr.mul_(0.5))
    state = [*model.state_dict().values(), generator.get_state(), torch.cuda.get_rng_state()]
    return state, outcomes, len(calls)


def check_replays_equal_eager_steps() -> None:
    state, outcomes, num_calls = train(is_graphed=True)
    assert outcomes == [GraphOutcome("step")], outcomes
    assert num_calls == 3
    torch.testing.assert_close(state, train(is_graphed=False)[0])


def check_host_read_falls_back() -> None:
    def accumulate(*, is_graphed: bool):
        torch.manual_seed(0)
        total = torch.zeros(3, device="cuda")

        def step() -> None:
            total.add_(torch.rand(3, device="cuda"))
            total.add_(total.sum().item())

        graphed = GraphedStep(step, "cuda", name="step", state=lambda: [total])
        return total, run(graphed if is_graphed else step)

    total, (outcome,) = accumulate(is_graphed=True)
    assert "capture failed" in outcome.failure
    assert torch.equal(total, accumulate(is_graphed=False)[0])


def check_mismatch_falls_back() -> None:
    total = torch.zeros(3, device="cuda")

    def step() -> None:
        total.add_(2 if torch.cuda.is_current_stream_capturing() else 1)

    (outcome,) = run(GraphedStep(step, "cuda", name="step", state=lambda: [total]))
    assert "differs" in outcome.failure
    assert total.tolist() == [NUM_STEPS] * 3


def check_graph_freezes_values_and_addresses() -> None:
    tensors = {"x": torch.zeros(3, device="cuda")}
    first, counter = tensors["x"], itertools.count(1)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        tensors["x"].add_(next(counter))
    assert first.tolist() == [0] * 3
    tensors["x"] = torch.zeros(3, device="cuda")
    graph.replay()
    graph.replay()
    assert (first.tolist(), tensors["x"].tolist()) == ([2] * 3, [0] * 3)


if __name__ == "__main__":
    for name in sys.argv[1:] or [name for name in globals() if name.startswith("check")]:
        globals()[name]()
