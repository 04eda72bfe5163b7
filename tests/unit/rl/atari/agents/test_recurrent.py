"""CleanRL's LSTM policies, checked against a reference loop with the LSTM equations."""

import dataclasses
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.base import Task
from mlscale.rl.atari.agents.registry import choose_observation, find_agent
from mlscale.rl.atari.play.async_env import Episode, EpisodeSeeds, make_emulator
from mlscale.rl.atari.play.episodes import play_episodes
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS
from mlscale.rl.atari.watch import record_episode

TASK = Task(game="breakout", action_ids=(0, 1, 3, 4))
HIDDEN_SIZE = 8


class ReferencePolicy(nn.Module):
    """A narrow network with the parameter names of ppo_atari_lstm or pqn_atari_envpool_lstm."""

    def __init__(self, head: str) -> None:
        super().__init__()
        torch.manual_seed(0)
        blocks = [
            ([nn.Conv2d(1, 3, 8, 4)], (3, 20, 20)),
            ([nn.Conv2d(3, 3, 4, 2)], (3, 9, 9)),
            ([nn.Conv2d(3, 3, 3)], (3, 7, 7)),
            ([nn.Flatten(), nn.Linear(147, 16)], (16,)),
        ]
        self.network = nn.Sequential()
        for layers, shape in blocks:
            norms = [nn.LayerNorm(shape)] if head == "q_func" else []
            self.network.extend([*layers, *norms, nn.ReLU()])
        self.lstm = nn.LSTM(16, HIDDEN_SIZE)
        self.head_name = head
        self.add_module(head, nn.Linear(HIDDEN_SIZE, 4))
        if head == "actor":
            self.critic = nn.Linear(HIDDEN_SIZE, 1)
        for param in self.parameters():
            nn.init.normal_(param, std=0.2)
        self.requires_grad_(False)
        # A slowly decaying rotation of the cell state: actions depend on the time since the state
        # was zeroed, but rounding errors do not grow.
        self.lstm.bias_hh_l0[HIDDEN_SIZE : 2 * HIDDEN_SIZE] = 2.0  # forget gate
        rotation = torch.randn(HIDDEN_SIZE, HIDDEN_SIZE) / 2
        self.lstm.weight_hh_l0[2 * HIDDEN_SIZE : 3 * HIDDEN_SIZE] = rotation - rotation.T
        self.lstm.weight_ih_l0.mul_(0.2)
        self.get_submodule(head).weight.mul_(20)

    def step(self, frame_1HW: np.ndarray, state: Tensor) -> int:
        """Update the (2, hidden size) state in place and return the greedy action."""
        features = self.network(torch.from_numpy(frame_1HW)[None] / 255)[0]
        w_ih, w_hh, b_ih, b_hh = self.lstm.all_weights[0]
        i, f, g, o = (w_ih @ features + b_ih + w_hh @ state[0] + b_hh).double().chunk(4)
        state[1] = f.sigmoid() * state[1] + i.sigmoid() * g.tanh()
        state[0] = o.sigmoid() * state[1].tanh()
        return int(self.get_submodule(self.head_name)(state[0]).argmax())


def save_policy(folder: Path, head: str = "actor") -> tuple[ReferencePolicy, str]:
    policy = ReferencePolicy(head)
    torch.save(policy.state_dict(), folder / "lstm.cleanrl_model")
    return policy, str(folder / "lstm.cleanrl_model")


@pytest.mark.parametrize(("head", "choice"), [("actor", "sampled from"), ("q_func", "1.00%")])
def test_lstm_agent_keeps_one_state_per_environment(tmp_path: Path, head: str, choice: str) -> None:
    policy, path = save_policy(tmp_path, head)
    assert choice in find_agent(path).choice
    entry = find_agent(path, deterministic=True)
    assert (entry.observation, entry.fire) == ("grayscale:1x84x84", True)
    agent: Any = entry.factory(TASK)
    agent.reset(3)
    states, taken = torch.zeros(3, 2, HIDDEN_SIZE), set()
    frames = np.random.default_rng(0).integers(256, size=(24, 3, 1, 84, 84), dtype=np.uint8)
    for step, frames_N1HW in enumerate(frames):
        if step == 7:
            agent.begin(1, seed=0)
            states[1] = 0
        if step == 15:
            agent.begin_life(2)
            states[2] = 0
        expected = [policy.step(*pair) for pair in zip(frames_N1HW, states, strict=True)]
        assert agent.act(frames_N1HW).tolist() == expected
        taken.update(expected)
    assert len(taken) > 1


def test_lstm_loader_rejects_bidirectional_network(tmp_path: Path) -> None:
    policy, path = save_policy(tmp_path)
    policy.lstm = nn.LSTM(16, HIDDEN_SIZE, bidirectional=True)
    torch.save(policy.state_dict(), path)
    with pytest.raises(UserError, match="supported CleanRL network"):
        find_agent(path)


@pytest.mark.slow
def test_lstm_evaluation_matches_cleanrl_loop(tmp_path: Path) -> None:
    """CleanRL's wrappers hide the FIRE steps, and the state is zero after them in every life."""
    policy, path = save_policy(tmp_path)
    entry = find_agent(path, deterministic=True)
    observation = choose_observation(entry, "")
    protocol = dataclasses.replace(EVAL_PROTOCOLS["nature"], fire=True, max_frames=1_000)
    start = EpisodeSeeds(episode=0, emulator_seed=3, agent_seed=0)

    emulator = make_emulator("breakout", protocol, observation)
    frames, info = emulator.reset(seed=3)
    expected, forced, lives, is_over = [], [1, 2], info["lives"][0], False
    state = torch.zeros(2, HIDDEN_SIZE)
    while not is_over:
        expected.append(None if forced else policy.step(frames[0], state))
        action = forced.pop(0) if forced else expected[-1]
        frames, _, terminated, truncated, info = emulator.step(np.array([action]))
        is_over = terminated[0] or truncated[0]
        if info["lives"][0] < lives:
            forced, lives, state = [0, 1, 2], info["lives"][0], torch.zeros(2, HIDDEN_SIZE)
    assert lives < 4
    assert len(set(expected)) > 2

    for command in ("eval", "watch"):
        agent: Any = entry.factory(TASK)
        taken: list[int] = []

        def act(frames: np.ndarray, act: Any = agent.act, taken: list[int] = taken) -> list[int]:
            taken.append(act(frames)[0])
            return taken[-1:]

        agent.act = act
        if command == "watch":
            list(record_episode("breakout", protocol, start, agent, 4, observation))
        else:
            options: dict[str, Any] = {"num_actions": 4, "max_envs": 1, "observation": observation}
            list(play_episodes("breakout", protocol, [[start]], [agent].pop, **options))
        pairs = zip(taken, expected, strict=True)
        assert all(wanted in (None, action) for action, wanted in pairs), command


@pytest.mark.slow
def test_lstm_episodes_do_not_depend_on_number_of_environments(tmp_path: Path) -> None:
    entry = find_agent(save_policy(tmp_path)[1])
    protocol = dataclasses.replace(EVAL_PROTOCOLS["v5"], fire=True, max_frames=1_000)

    def play(max_envs: int) -> set[Episode]:
        events = play_episodes(
            "breakout",
            protocol,
            [[EpisodeSeeds(episode=n, emulator_seed=n, agent_seed=n)] for n in range(3)],
            lambda _: entry.factory(TASK),
            num_actions=4,
            max_envs=max_envs,
            observation=choose_observation(entry, ""),
        )
        return {event for event in events if isinstance(event, Episode)}

    episodes = play(1)
    assert len({episode.frames for episode in episodes}) > 1
    assert play(3) == episodes


def test_lstm_is_recognized_under_another_suffix(tmp_path):
    policy, path = save_policy(tmp_path)
    torch.save(policy.state_dict(), tmp_path / "agent.pt")
    entry, expected = find_agent(str(tmp_path / "agent.pt")), find_agent(path)
    assert (entry.fire, entry.choice) == (expected.fire, expected.choice)
    assert type(entry.factory(TASK)) is type(expected.factory(TASK))


def test_unknown_recurrent_network_is_not_offered_a_stateless_agent(tmp_path):
    torch.save(ReferencePolicy("head").state_dict(), tmp_path / "agent.pt")
    with pytest.raises(UserError, match="recurrent") as error:
        find_agent(str(tmp_path / "agent.pt"))
    assert "hidden state" in error.value.hint
