"""Loading, validation, success criteria and reproducibility of custom environments."""

import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs.run import Run
from mlscale.core.user_code import gym_envs
from mlscale.rl.dqn.config import EnvConfig, EvalConfig, TrainConfig
from mlscale.rl.dqn.envs import loading
from mlscale.rl.dqn.envs.checked import CheckedEnv
from mlscale.rl.dqn.envs.inspection import EnvInfo, inspect_environment
from mlscale.rl.dqn.envs.stored import resolve_stored_env
from mlscale.rl.dqn.training.environments import VectorEnv

pytestmark = pytest.mark.usefixtures("lab")


def inspect(env: str, **kwargs: Any) -> tuple[EnvInfo, str]:
    config = EnvConfig(env=env, env_kwargs=kwargs)
    run = Run("rl.train", config)
    return inspect_environment(config, run), "\n".join(run.notes)


def play(envs: VectorEnv, start: int, stop: int) -> list[list[float]]:
    actions = (np.arange(t, t + len(envs.s_LD)) % 2 for t in range(start, stop))
    return [envs.step(a_L).r_t_L.tolist() for a_L in actions]


@pytest.mark.parametrize(
    ("env", "obs_dim", "threshold", "cap"),
    [
        ("FrozenLake8x8-v1", 64, 0.85, None),
        ("FrozenLake", 16, 0.7, None),
        ("Blackjack-v1", 32 + 11 + 2, None, 10_000),
        ("lab:Task-v0", 2, 3.0, None),
        ("lab.py:make", 2, None, 10_000),
    ],
)
def test_inspect_environment_reads_created_environment(
    env: str, obs_dim: int, threshold: float | None, cap: int | None
) -> None:
    info, notes = inspect(env)
    assert (info.obs_dim, info.success.threshold, notes) == (obs_dim, threshold, "")
    assert (info.get_episode_cap(None), info.get_episode_cap(7)) == (cap, 7)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`NBitBase` is deprecated")  # raised by importing minigrid
def test_inspect_environment_imports_minigrid_and_drops_mission() -> None:
    if not gym_envs.importlib.util.find_spec("minigrid"):
        pytest.skip("minigrid is not installed")
    info, notes = inspect("MiniGrid-Empty-8x8-v0")
    assert info.obs_dim == 4 + 7 * 7 * 3
    assert notes.endswith("does not see observation['mission']")


@pytest.mark.parametrize(
    ("env", "kwargs", "message"),
    [
        ("broken:Task-v0", {}, "importing broken failed.*absent_simulator.*broken.py:1"),
        ("broken.py:make", {}, "importing broken.py failed.*absent_simulator"),
        ("Absent-Room-v0", {}, "not installed.*pip install absent-rooms"),
        ("lab:Tsak-v0", {}, "did you mean 'Task-v0'"),
        ("lab:make", {}, "does not register.*lab.py:make"),
        ("gymnasium.envs.toy_text.taxi:TaxiEnv", {}, "taxi import TaxiEnv`.*my_env.py:TaxiEnv"),
        ("lab.py", {}, "lab.py:FUNCTION"),
        ("lab.py:Discrete", {"n": 2}, "must return a gymnasium.Env, got Discrete"),
        ("lab.py:make", {"sise": 2}, "lab.py:make failed.*'sise'"),
        ("lab.py:make", {"reset": "s"}, r"reset\(\) returned array.*\(observation, info\)"),
        ("lab.py:make", {"step": "s, 0, False, {}"}, "returned 4 values.*terminated, truncated"),
        ("lab:Task-v0", {"step": "s, 0, False, {}"}, r"step\(\).*terminated, truncated"),
        ("lab:Task-v0", {"step": "s[:1], 0, 0, 0, {}"}, r"lab:Task-v0: step.*shape \(1,\)"),
        ("lab:Task-v0", {"step": "s, np.nan, 0, 0, {}"}, "reward that is not finite"),
        ("lab:Task-v0", {"step": "s, 1e39, 0, 0, {}"}, "reward that is not finite"),
        ("lab:Task-v0", {"step": "s, s, 0, 0, {}"}, "reward that is not a number"),
        ("lab:Task-v0", {"step": "s, 0, 0, {}, {}"}, "truncated flag that is not a bool"),
        ("lab:Task-v0", {"step": "1 / 0"}, r"ZeroDivisionError.*lab.py:\d+"),
    ],
)
def test_inspect_environment_explains_fault(
    env: str, kwargs: dict[str, Any], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("broken.py").write_text("import absent_simulator\n")
    monkeypatch.setitem(gym_envs.PACKAGES_BY_ID_PREFIX, "Absent-", ("absent_rooms", "absent-rooms"))
    with pytest.raises(UserError) as caught:
        inspect(env, **kwargs)
    assert re.search(message, f"{caught.value.message} {caught.value.hint}")


def test_vector_env_rejects_shared_instance() -> None:
    Path("shared.py").write_text("import lab\nENV = lab.Task()\nmake = lambda: ENV\n")
    with pytest.raises(UserError, match="same instance"):
        VectorEnv(EnvConfig(env="shared.py:make"), 2, 0)


@pytest.mark.parametrize(("value", "expected"), [(0.5, 127), (True, 255), (200.0, 200), (1, 1)])
def test_checked_env_render_scales_unit_range(value: float, expected: int) -> None:
    env = CheckedEnv(loading.EnvFactory(EnvConfig(env="lab.py:make")))
    env.env.render = lambda: np.full((1, 1, 4), value)
    assert env.render().tolist() == [[[expected] * 3]]


@pytest.mark.parametrize(
    ("env", "kwargs", "num_notes"),
    [("FrozenLake8x8-v1", None, 1), ("FrozenLake8x8-v1", {}, 0), ("FrozenLake-v1", None, 0)],
)
def test_resolve_stored_env_notes_kwargs_inherited_by_another_environment(
    env: str, kwargs: dict[str, Any] | None, num_notes: int
) -> None:
    config = EvalConfig(run=Path("run"), env=env, env_kwargs=kwargs)
    run = Run("rl.eval", config)
    resolve_stored_env(config, TrainConfig(env="FrozenLake-v1", env_kwargs={"desc": ["SG"]}), run)
    assert ["value of desc" in note for note in run.notes] == [True] * num_notes


def test_vector_env_offsets_actions_and_copies_reused_buffer() -> None:
    step = "s, np.array([a]), np.bool_(t == 2), 0, {}"
    envs = VectorEnv(EnvConfig(env="lab.py:make", env_kwargs={"step": step, "size": 1}), 1, 0)
    assert play(envs, 0, 1) == [[5]]
    result = envs.step(np.array([1]))
    assert (result.s_tm1_LD.item(), result.s_t_LD.item(), envs.s_LD.item()) == (1, 2, 0)
    assert result.ended[0][1:4] == (11, 2, True)


@pytest.mark.parametrize(
    ("env", "info", "success_return", "expected"),
    [
        ("lab.py:make", "{}", None, [None, None]),
        ("lab.py:make", "{'is_success': np.float32(total == 3)}", None, [True, False]),
        ("lab.py:make", "{'is_success': True} if total == 1 else {}", None, [True, None]),
        ("lab:Task-v0", "{}", None, [True, True]),
        ("lab:Task-v0", "{'is_success': False}", None, [False, False]),
        ("lab:Task-v0", "{'is_success': True}", 3.5, [False, False]),
    ],
)
def test_success_criterion_precedence(
    env: str, info: str, success_return: float | None, expected: list[bool | None]
) -> None:
    kwargs = {"step": f"s, 1.0, t == 3, False, {info}"}
    envs = VectorEnv(EnvConfig(env=env, env_kwargs=kwargs, success_return=success_return), 1, 0)
    steps = (envs.step(np.array([0])) for _ in range(6))
    assert [envs.success(ended) for step in steps for ended in step.ended] == expected


def test_success_criterion_of_wrapped_mountain_car_is_the_goal() -> None:
    assert inspect("lab.py:car")[0].success.is_goal


@pytest.mark.parametrize(
    ("reward", "note"),
    [
        ("random.random() + np.random.randn() + torch.rand(()).item() + layout", ""),
        ("env.np_random.random() + env.observation_space.sample()[0]", ""),
        ("total * a", "keeps state across episodes"),
    ],
)
def test_vector_env_reproduces_and_resumes_exactly(reward: str, note: str) -> None:
    kwargs = {"step": f"s, {reward}, t == a, False, {{}}"}
    notes = inspect("lab.py:make", **kwargs)[1]
    assert note in notes if note else not notes
    config = EnvConfig(env="lab.py:make", env_kwargs=kwargs)
    expected = play(VectorEnv(config, 3, 0), 0, 30)
    envs = VectorEnv(config, 3, 0)
    torch.nn.Linear(2, 2)  # advances the global generator, as creating a network does
    assert play(envs, 0, 14) == expected[:14]
    state = json.loads(json.dumps(envs.state_dict()))
    resumed = VectorEnv(config, 3, 0)
    resumed.load_state_dict(state)
    assert play(resumed, 14, 30) == expected[14:]
    assert note or play(VectorEnv(config, 3, 1), 0, 30) != expected


def test_unseeded_environment_gets_note_and_cannot_resume() -> None:
    kwargs = {"step": "s, unseeded.random(), t == 3, False, {}"}
    assert "not deterministic" in inspect("lab.py:make", **kwargs)[1]
    config = EnvConfig(env="lab.py:make", env_kwargs=kwargs)
    envs = VectorEnv(config, 1, 0)
    play(envs, 0, 3)
    with pytest.raises(WorkFailed, match=r"cannot resume.*lab.py:make"):
        VectorEnv(config, 1, 0).load_state_dict(envs.state_dict())
