"""Policies of Stable-Baselines3 and CleanRL, small ones, against networks worked out by layers."""

import base64
import json
import pickle
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.architectures import (
    ImpalaStageWeights,
    LayerWeights,
    build_impala_cnn,
)
from mlscale.rl.atari.agents.base import Task
from mlscale.rl.atari.agents.registry import load_agent_file

FRAMES_NFHW = np.random.default_rng(0).integers(256, size=(3, 4, 84, 84), dtype=np.uint8)
SHAPES = ((3, 4, 8, 8), (2, 3, 4, 4), (2, 2, 3, 3), (5, 98))  # three convolutions, a hidden layer
BREAKOUT = (0, 1, 3, 4)
TASK = Task(game="breakout", action_ids=BREAKOUT)
TORSO = ("cnn.0", "cnn.2", "cnn.4", "linear.0")
Pair = tuple[Tensor, Tensor]


def layer(shape: tuple[int, ...], seed: int) -> Pair:
    rng = torch.Generator().manual_seed(seed)
    return torch.randn(shape, generator=rng), torch.randn(shape[0], generator=rng)


LAYERS = [layer(shape, seed) for seed, shape in enumerate(SHAPES)]
OTHERS = [layer(shape, 10 + seed) for seed, shape in enumerate(SHAPES)]
LAST = layer((4, 5), 4)


def named(prefix: str, names: tuple[str, ...], layers: list[Pair]) -> dict[str, Tensor]:
    return {
        f"{prefix}{name}.{part}": tensor
        for name, pair in zip(names, layers, strict=True)
        for part, tensor in zip(("weight", "bias"), pair, strict=True)
    }


def outputs(last: Pair = LAST) -> Tensor:
    """Return what the network of Mnih et al. 2015 with these layers says of the frames."""
    features = torch.from_numpy(FRAMES_NFHW) / 255
    for (weight, bias), stride in zip(LAYERS, (4, 2, 1), strict=False):
        features = F.relu(F.conv2d(features, weight, bias, stride))
    return F.linear(F.relu(F.linear(features.flatten(1), *LAYERS[3])), *last)


def played(path: Path, **settings: Any) -> tuple[list[int], str]:
    """Return what the agent in a file does, and how it says that it chooses."""
    entry = load_agent_file(path, **{"trust": False, "deterministic": True, **settings})
    agent = entry.factory(TASK)
    agent.reset(3)
    assert entry.fire
    return agent.act(FRAMES_NFHW).tolist(), entry.choice


# Stable-Baselines3


def space(**known: Any) -> dict[str, Any]:
    """Return something pickled, as a zip has it: its pickle would write a file."""
    return {":type:": "<class 'gym.Space'>", ":serialized:": WRITES_A_FILE, **known}


class Writer:
    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return Path.touch, (Path("unpickled"),)


WRITES_A_FILE = base64.b64encode(pickle.dumps(Writer())).decode()
DQN = {"policy_class": {"__module__": "stable_baselines3.dqn.policies"}, "exploration_rate": 0.25}
QRDQN = {**DQN, "policy_class": {"__module__": "sb3_contrib.qrdqn.policies"}}
PPO = {"policy_class": {"__module__": "stable_baselines3.common.policies"}, "clip_range": space()}
DQN_WEIGHTS = named("q_net.features_extractor.", TORSO, LAYERS) | named(
    "q_net.", ("q_net.0",), [LAST]
)


def write_zip(path: Path, data: Any, weights: Any = DQN_WEIGHTS) -> Path:
    known = {
        "observation_space": space(_shape=[4, 84, 84]),
        "action_space": space(n="4"),
        "policy_kwargs": {},
    }
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("data", data if isinstance(data, str) else json.dumps({**known, **data}))
        with archive.open("policy.pth", "w") as file:
            torch.save(weights, file)
    return path


def quantiles() -> Pair:
    return layer((3 * 4, 5), 5)  # three for each action


ZIPS = {
    "dqn": (DQN, DQN_WEIGHTS, outputs),
    "qrdqn": (
        QRDQN,
        named("quantile_net.features_extractor.", TORSO, LAYERS)
        | named("quantile_net.", ("quantile_net.0",), [quantiles()]),
        lambda: outputs(quantiles()).view(-1, 3, 4).mean(dim=1),
    ),
    "ppo before 1.7": (
        PPO,
        named("features_extractor.", TORSO, LAYERS) | named("", ("action_net",), [LAST]),
        outputs,
    ),
    "ppo since 1.7": (
        PPO,
        named("features_extractor.", TORSO, OTHERS)
        | named("pi_features_extractor.", TORSO, LAYERS)
        | named("", ("action_net",), [LAST]),
        outputs,
    ),
}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("kind", ZIPS)
def test_a_zip_plays_as_its_network_says_and_nothing_is_unpickled(kind: str, folder: Path) -> None:
    data, weights, expected = ZIPS[kind]
    actions, choice = played(write_zip(folder / "p.zip", data, weights))
    assert (actions, choice) == (expected().argmax(dim=1).tolist(), "the best")
    assert not (folder / "unpickled").exists()


def test_policies_play_by_chance_as_their_library_plays_them(folder: Path) -> None:
    data, weights, expected = ZIPS["ppo before 1.7"]
    weights = {name: part * (0.01 if "action" in name else 1) for name, part in weights.items()}
    entry = load_agent_file(
        write_zip(folder / "p.zip", data, weights), trust=False, deterministic=False
    )
    assert entry.choice == "drawn from the policy's probabilities"
    agent: Any = entry.factory(TASK)
    agent.reset(3)
    for lane in range(3):
        agent.begin(lane, seed=lane)
    drawn = np.array([agent.act(FRAMES_NFHW) for _ in range(100)])
    shares = np.stack([(drawn == action).mean(axis=0) for action in range(4)], axis=1)
    assert shares == pytest.approx((expected() * 0.01).softmax(dim=1).numpy(), abs=0.15)
    for lane in range(3):
        agent.begin(lane, seed=lane)
    assert (np.array([agent.act(FRAMES_NFHW) for _ in range(100)]) == drawn).all()
    write_zip(folder / "q.zip", DQN)
    assert played(folder / "q.zip", deterministic=False)[1] == "the best, 25.00% at random"


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ("{", "p.zip is not a Stable-Baselines3 model: "),
        ("[]", "p.zip is not a Stable-Baselines3 model: its data is no JSON object"),
        ({"policy_class": "x"}, "p.zip is not a Stable-Baselines3 model: it names no policy"),
        ({"policy_class": {"__module__": "my.sac"}}, "p.zip was saved by my.sac"),
        (
            {**DQN, "observation_space": space(_shape=[1, 84, 84])},
            "p.zip sees observations of shape (1, 84, 84), not (4, 84, 84)",
        ),
        (
            {**PPO, "action_space": space()},
            "p.zip acts in class 'gym.Space', not in a discrete set",
        ),
        (
            {**DQN, "policy_kwargs": {"features_extractor_class": "<class 'my.Extractor'>"}},
            "p.zip has a network of its own kind: loading that may run code that is inside it",
        ),
        (
            {**DQN, "policy_kwargs": {"normalize_images": False}},
            "p.zip has a network of its own kind: loading that may run code that is inside it",
        ),
    ],
)
def test_a_zip_that_cannot_be_played(folder: Path, data: Any, message: str) -> None:
    write_zip(folder / "p.zip", data)
    with pytest.raises(UserError) as caught:
        played(Path("p.zip"))
    assert caught.value.message.startswith(message)


@pytest.mark.parametrize("name", ["p.zip", "p.cleanrl_model"])
def test_weights_that_are_pickles_of_something_else_are_refused(folder: Path, name: str) -> None:
    if name == "p.zip":
        write_zip(folder / name, DQN, Writer())
    else:
        torch.save(Writer(), folder / name)
    with pytest.raises(UserError, match="cannot be loaded"):
        played(Path(name))
    assert not (folder / "unpickled").exists()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["DQN", "PPO", "A2C", "QRDQN"])
@pytest.mark.parametrize("trusted", [False, True])  # with a network of its own kind
def test_it_plays_as_its_library_does(folder: Path, kind: str, trusted: bool) -> None:
    library = pytest.importorskip("sb3_contrib" if kind == "QRDQN" else "stable_baselines3")
    import gymnasium

    class Dummy(gymnasium.Env[Any, Any]):
        observation_space = gymnasium.spaces.Box(0, 255, (4, 84, 84), np.uint8)
        action_space = gymnasium.spaces.Discrete(4)

    settings = {"buffer_size": 1} if kind.endswith("DQN") else {}
    layers = {"net_arch": [7]} if trusted else {}
    model = getattr(library, kind)(
        "CnnPolicy", Dummy(), device="cpu", seed=1, policy_kwargs=layers, **settings
    )
    model.save(folder / "p.zip")
    expected, _ = model.predict(FRAMES_NFHW, deterministic=True)
    assert played(folder / "p.zip", trust=trusted)[0] == expected.tolist()


# CleanRL


PLACES = ("network.0", "network.2", "network.4", "network.7")
ATOMS = layer((3 * 4, 5), 6)
C51 = {"n_atoms": 3, "v_min": -1.0, "v_max": 1.0, "wandb_entity": None}


def expected_returns() -> Tensor:
    return outputs(ATOMS).view(-1, 4, 3).softmax(dim=2) @ torch.tensor([-1.0, 0.0, 1.0])


def flax(layers: list[Pair]) -> dict[str, Any]:
    """Return layers as flax has them: channels last, inputs before outputs."""
    weights = [weight for weight, _ in layers]
    kernels = [weight.permute(2, 3, 1, 0) for weight in weights[:3]]
    kernels.append(weights[3].view(5, 2, 7, 7).permute(2, 3, 1, 0).reshape(98, 5))
    kernels += [weight.T for weight in weights[4:]]
    names = ("Conv_0", "Conv_1", "Conv_2", "Dense_0", "Dense_1")
    return {
        name: {"kernel": kernel.numpy(), "bias": bias.numpy()}
        for name, kernel, (_, bias) in zip(names, kernels, layers, strict=False)
    }


def packed(value: Any) -> bytes:
    """Return a value in MessagePack as flax writes it."""
    match value:
        case dict():
            parts = [part for pair in value.items() for part in pair]
            return bytes([0x80 + len(value)]) + b"".join(map(packed, parts))
        case tuple():
            return bytes([0x90 + len(value)]) + b"".join(map(packed, value))
        case str():
            return bytes([0xA0 + len(value)]) + value.encode()
        case bytes():
            return b"\xc6" + len(value).to_bytes(4) + value
        case np.ndarray():
            content = packed((value.shape, value.dtype.name, value.tobytes()))
            return b"\xc9" + len(content).to_bytes(4) + b"\x01" + content
        case float():
            return b"\xcb" + np.array(value, ">f8").tobytes()
        case None:
            return b"\xc0"
    return bytes([value])


ACTOR = {"Dense_0": flax([*LAYERS, LAST])["Dense_1"]}
MODELS: dict[str, tuple[Any, Callable[[], Tensor]]] = {
    "dqn_atari": (named("", (*PLACES, "network.9"), [*LAYERS, LAST]), outputs),
    "ppo_atari": (
        named("", (*PLACES, "actor", "critic"), [*LAYERS, LAST, layer((1, 5), 7)]),
        outputs,
    ),
    "c51_atari": (
        {"model_weights": named("", (*PLACES, "network.9"), [*LAYERS, ATOMS]), "args": C51},
        expected_returns,
    ),
    "dqn_atari_jax": (packed({"params": flax([*LAYERS, LAST])}), outputs),
    "c51_atari_jax": (
        packed({"model_weights": {"params": flax([*LAYERS, ATOMS])}, "args": C51}),
        expected_returns,
    ),
    "ppo_atari_jax": (
        packed({"0": C51, "1": {"0": {"params": flax(LAYERS)}, "1": {"params": ACTOR}, "2": {}}}),
        outputs,
    ),
}


@pytest.mark.parametrize("kind", MODELS)
def test_a_cleanrl_model_plays_as_its_network_says(kind: str, folder: Path) -> None:
    model, expected = MODELS[kind]
    path = folder / f"{kind}.cleanrl_model"
    if isinstance(model, bytes):
        path.write_bytes(model)
    else:
        torch.save(model, path)
    assert played(path)[0] == expected().argmax(dim=1).tolist()
    drawn = "drawn from the policy's probabilities"
    chance = drawn if "ppo" in kind else "the best, 1.00% at random"
    assert played(path, deterministic=False)[1] == chance


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (b"", "cannot be loaded"),
        (b"\x82\x01", "is no file of flax: "),
        (packed({"params": {}}), "holds no network that can be played"),
        (
            {"network.0.weight": LAST[0], "lstm.weight_ih_l0": LAST[0]},
            "holds no network that can be played",
        ),
        ({"network.0.weight": LAST[0]}, "cannot be played: it has no weights 'network.0.bias'"),
        ([1], "holds no network that can be played"),
    ],
)
def test_a_cleanrl_model_that_cannot_be_played(folder: Path, model: Any, message: str) -> None:
    path = folder / "p.cleanrl_model"
    if isinstance(model, bytes):
        path.write_bytes(model)
    else:
        torch.save(model, path)
    with pytest.raises(UserError, match=message):
        played(path)


@pytest.mark.parametrize(
    ("pads_late", "bright", "expected"),
    [(True, 1, [1, 0]), (True, 2, [1, 1]), (False, 1, [1, 1]), (False, 2, [0, 1])],
)
def test_residual_stages_pool_as_either_library_does(
    pads_late: bool, bright: int, expected: list[int]
) -> None:
    """Four pixels in a row are pooled by threes: 0 to 2 and 2 to 4, or -1 to 1 and 1 to 3."""
    same, none = torch.zeros((1, 1, 3, 3)), torch.zeros((1, 1, 3, 3))
    same[0, 0, 1, 1] = 1
    quiet = LayerWeights(none, torch.zeros(1))
    stage = ImpalaStageWeights(LayerWeights(same, torch.zeros(1)), ((quiet, quiet), (quiet, quiet)))
    row = torch.zeros((1, 1, 1, 4))
    row[..., bright] = 1
    network = build_impala_cnn(
        [stage], [LayerWeights(torch.eye(2), torch.zeros(2))], same_padding=pads_late
    )
    assert network(row).tolist() == [expected]
