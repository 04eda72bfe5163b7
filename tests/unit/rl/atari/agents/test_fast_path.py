"""Incremental inference against the unmodified network."""

import numpy as np
import pytest
import torch
from torch import nn

from mlscale.rl.atari.agents.architectures import DynamicBatchNetwork
from mlscale.rl.atari.agents.base import PolicyOutputError, Task
from mlscale.rl.atari.agents.incremental import IncrementalNetwork
from mlscale.rl.atari.agents.network_agent import (
    NetworkAgent,
    SamplingAgent,
    compute_sampling_margins,
    sample_categorical,
)
from mlscale.rl.atari.agents.number_format import acting_network
from mlscale.rl.atari.agents.split_network import split_network
from mlscale.rl.dqn.atari.networks import CompactNetwork, make_atari_q_network

TASK = Task(game="pong", action_ids=tuple(range(6)))


class Policy(nn.Module):
    """A CNN in the style of users' scripts, for 20x20 frames."""

    def __init__(self, padding: int = 0) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Conv2d(4, 8, (5, 4), (3, 2), padding)
        self.second = nn.Conv2d(8, 8, 3, bias=False)
        self.hidden, self.output = nn.Linear(8 * 4 * 7, 16), nn.Linear(16, 6)

    def encode(self, frames):
        return torch.relu(self.second(nn.functional.relu(self.first(frames.float() / 255))))

    def forward(self, frames):
        return self.output(self.hidden(self.encode(frames).view(frames.size(0), -1)).tanh())


class TwoStreams(Policy):
    def forward(self, frames):
        features = self.encode(frames).flatten(1)
        return self.output(self.hidden(features)) + features.mean(dim=1, keepdim=True)


class Stateful(Policy):
    def __init__(self) -> None:
        super().__init__()
        self.num_steps = 0

    def forward(self, frames):
        self.num_steps += 1
        return super().forward(frames)


class SkipConnection(Policy):
    def forward(self, frames):
        return super().forward(frames) + frames.float().mean()


class SometimesRandom(nn.Identity):
    def forward(self, values):
        return torch.rand_like(values) if np.random.default_rng().random() < 1e-9 else values


class Noisy(nn.Module):
    def forward(self, values):
        return values + 1e-3 * torch.rand_like(values)


def make_stack(*last: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Conv2d(4, 2, 4, 4), nn.ReLU(), nn.Flatten(), nn.Linear(50, 6), *last)


def stream_frames(size: int, num_steps: int):
    """Yield one reused batch in which a small patch of rows 0 and 2 changes; row 1 is idle."""
    generator = np.random.default_rng(0)
    frames = generator.integers(256, size=(3, 4, size, size), dtype=np.uint8)
    for _ in range(num_steps):
        frame, y, x = generator.integers((4, size, size))
        frames[::2, frame, y : y + 3, x : x + 2] = generator.integers(256)
        yield frames


def make_compact(head: str) -> nn.Module:
    network = make_atari_q_network("compact", 6, head=head)
    network.background.uniform_(0, 255)
    for param in network.parameters():
        param.data += 0.02 * torch.randn_like(param)
    return network


def export_policy(dynamic_axes) -> nn.Module:
    inputs = (torch.zeros((2, 4, 20, 20), dtype=torch.uint8),)
    return torch.export.export(Policy(), inputs, dynamic_shapes=(dynamic_axes,)).module()


@pytest.mark.parametrize(
    ("make_network", "size"),
    [
        (Policy, 20),
        (TwoStreams, 20),
        (lambda: make_compact("plain"), 84),
        (lambda: make_compact("dueling"), 84),
        (lambda: make_compact("linear_dueling"), 84),
        (lambda: make_compact("categorical"), 84),
        (lambda: make_atari_q_network("small", 6), 84),
        (lambda: make_atari_q_network("small", 6, head="categorical"), 84),
        (lambda: acting_network(make_stack(nn.Tanh()), "float32"), 20),
        pytest.param(lambda: export_policy({0: torch.export.Dim.AUTO}), 20, marks=pytest.mark.slow),
        pytest.param(
            lambda: DynamicBatchNetwork(export_policy(None), 2), 20, marks=pytest.mark.slow
        ),
    ],
)
@torch.no_grad()
def test_incremental_network_matches_network(make_network, size: int) -> None:
    network = make_network()
    split = split_network(network, trace=isinstance(network, Policy))
    incremental, values = IncrementalNetwork(split), np.zeros((3, 6), np.float32)
    for step, frames in enumerate(stream_frames(size, 70 if size == 20 else 10)):
        rows, updated = incremental.update(frames)
        values[rows] = updated
        assert (1 in rows) == (step == 0)
        np.testing.assert_allclose(values, network(torch.from_numpy(frames)), atol=5e-6)


def test_split_network_rejects_unsupported_networks() -> None:
    hooked, stateful = Policy(), Stateful()
    hooked.output.register_forward_hook(lambda *_: None)
    networks = [Policy(padding=1), Policy().double(), SkipConnection(), hooked, stateful, np.sum]
    networks.append(acting_network(Policy(), "bfloat16"))
    assert [split_network(network, trace=True) for network in networks] == [None] * len(networks)
    assert stateful.num_steps == 0


def test_only_known_layers_run_incrementally_by_default() -> None:
    class Subclass(CompactNetwork):
        pass

    def is_incremental(network, **options):
        return NetworkAgent(network, range(6), TASK, **options).merge_batches(2)

    known, patched = (acting_network(make_stack(nn.Identity()), "float32") for _ in range(2))
    patched._network[-1].forward = SometimesRandom().forward
    compact = make_compact("plain")
    assert is_incremental(known)
    assert is_incremental(compact)
    assert not is_incremental(known, incremental=False)
    unknown = [Policy(), patched, Subclass(compact.encoder, compact.head)]
    layers = (SometimesRandom(), Noisy(), nn.Dropout())
    unknown += [acting_network(make_stack(layer), "float32") for layer in layers]
    unknown.append(torch.fx.symbolic_trace(unknown[-2]))  # its graph has a random operation
    assert [is_incremental(network) for network in unknown] == [False] * len(unknown)


@pytest.mark.parametrize("epsilon", [0.0, None])
@pytest.mark.parametrize("has_near_ties", [False, True])
def test_fast_path_selects_the_actions_of_the_network(monkeypatch, epsilon, has_near_ties) -> None:
    network = Policy()
    if has_near_ties:  # rounding alone decides the greedy action
        network.output.weight.data = network.output.weight.data[:1] + 1e-8 * torch.randn(6, 16)
        network.output.bias.data.zero_()
    fast = SamplingAgent(network, range(6), TASK, epsilon, incremental=True)
    plain = SamplingAgent(network.forward, range(6), TASK, epsilon)
    batch_sizes, run_batch = [], fast._run_batch
    monkeypatch.setattr(fast, "_run_batch", lambda x: batch_sizes.append(len(x)) or run_batch(x))
    assert fast.merge_batches(2)
    plain._network_batch_size = 2
    for agent in (fast, plain):
        agent.reset(3)
    for frames in stream_frames(20, 60):
        assert fast.act(frames).tolist() == plain.act(frames).tolist()
    assert set(batch_sizes) == {2}
    assert (len(batch_sizes) > 60) == (has_near_ties and epsilon is not None)


def test_fast_path_stops_when_the_network_disagrees() -> None:
    network = Policy()
    agent, plain = (NetworkAgent(network, range(6), TASK, incremental=on) for on in (True, False))
    network.first.weight.data *= -50  # the split has its own copy
    for frames in stream_frames(20, 20):
        assert agent.act(frames).tolist() == plain.act(frames).tolist()
    assert not agent._fast_path.is_enabled


def test_fast_path_reports_outputs_that_become_nan() -> None:
    network = Policy()
    agent = NetworkAgent(network, range(6), TASK, incremental=True)
    for frames in stream_frames(20, 12):
        agent.act(frames)
    network.output.bias.data[3] = torch.nan
    with pytest.raises(PolicyOutputError, match="NaN"):
        agent.act(255 - frames)


def test_compute_sampling_margins_bounds_harmless_errors() -> None:
    generator = np.random.default_rng(0)
    logits, uniform = generator.normal(size=(5_000, 3)), generator.random(5_000)
    errors = compute_sampling_margins(logits, uniform)[:, None] * generator.choice(
        (-1, 1), (5_000, 3)
    )
    expected = sample_categorical(logits, uniform)
    assert (sample_categorical(logits + 0.999 * errors, uniform) == expected).all()
    assert (sample_categorical(logits + 2 * errors, uniform) != expected).any()
