"""Stable-Baselines3 policies (`model.save` zips) trained on 84x84 frames, four stacked.

A zip holds weights, and pickles of everything else. The usual networks are put together from the
weights alone, whichever version saved them. For others the library itself has to load the zip,
which runs what the pickles say: on `--trust` only.
"""

from __future__ import annotations

import importlib
import io
import json
import zipfile
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.errors import UserError, one_line
from mlscale.rl.atari.agents.saved import FRAMES_SHAPE, SavedPolicy, policy_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from torch import Tensor, nn

COMMON = "stable_baselines3.common.policies"
VALUES = ("DQN", "QRDQN")
OWN_ACTOR_TORSO = "pi_features_extractor"  # since 1.7, which may part it from the critic's
DEEPER_ACTORS = ("mlp_extractor.policy_net.0", "mlp_extractor.shared_net.0")
NATURE_CNN = "<class 'stable_baselines3.common.torch_layers.NatureCNN'>"
PIP = {"stable_baselines3": "mlscale[sb3]", "sb3_contrib": "sb3-contrib"}


class Algorithm(NamedTuple):
    """What an algorithm's zips look like.

    Attributes:
        policies: The module of its policies.
        setting: A setting that those further down have not.
        package: Where its class is.
        head: Name of the last layers' weights.
        torso: Name of the other layers' weights.
    """

    policies: str
    setting: str
    package: str
    head: str
    torso: str


ALGORITHMS = {
    "DQN": Algorithm(
        "stable_baselines3.dqn.policies",
        "exploration_rate",
        "stable_baselines3",
        "q_net.q_net.0",
        "q_net.features_extractor",
    ),
    "QRDQN": Algorithm(
        "sb3_contrib.qrdqn.policies",
        "exploration_rate",
        "sb3_contrib",
        "quantile_net.quantile_net.0",
        "quantile_net.features_extractor",
    ),
    "PPO": Algorithm(COMMON, "clip_range", "stable_baselines3", "action_net", "features_extractor"),
    "A2C": Algorithm(
        COMMON, "normalize_advantage", "stable_baselines3", "action_net", "features_extractor"
    ),
}


def read_sb3(path: Path, *, trust: bool) -> SavedPolicy:
    """Return the policy in a Stable-Baselines3 zip.

    Args:
        path: The zip.
        trust: Whether the library may load it, where its network is none of the usual.

    Raises:
        UserError: It is no policy for these frames, or needs the library or trust.
    """
    data, weights = _read_zip(path)
    name = _algorithm_of(path, data)
    _check_spaces(path, data)
    epsilon = float(data.get("exploration_rate") or 0.0)
    if _is_usual(name, data, weights):
        return policy_of(
            lambda: _network(name, data, weights),
            path,
            gives_logits=name not in VALUES,
            epsilon=epsilon,
        )
    if not trust:
        raise UserError(
            f"{path} has a network of its own kind: loading that may run code that is inside it",
            "if you trust where it comes from, add --trust",
        )
    return SavedPolicy(
        network_on=lambda device: _load_with_library(path, name, data, device),
        num_actions=_num_actions(data),
        gives_logits=name not in VALUES,
        epsilon=epsilon,
    )


def _read_zip(path: Path) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return the settings, pickled ones as they are, and the policy's weights."""
    import torch

    try:
        with zipfile.ZipFile(path) as archive:
            data = json.loads(archive.read("data"))
            if not isinstance(data, dict):
                raise TypeError("its data is no JSON object")
            content = io.BytesIO(archive.read("policy.pth"))
    except (OSError, ValueError, KeyError, TypeError, zipfile.BadZipFile) as error:
        raise UserError(f"{path} is not a Stable-Baselines3 model: {error}") from None
    try:
        weights = torch.load(content, map_location="cpu", weights_only=True)
        return data, dict(weights)
    except Exception as error:  # noqa: BLE001 - torch raises many kinds for a bad file
        raise UserError(f"{path} cannot be loaded: {one_line(error)}") from None


def _algorithm_of(path: Path, data: Mapping[str, Any]) -> str:
    """Return the algorithm a zip was saved by, which it does not name."""
    policy_class = data.get("policy_class")
    module = policy_class.get("__module__") if isinstance(policy_class, dict) else None
    if module is None:
        raise UserError(f"{path} is not a Stable-Baselines3 model: it names no policy")
    for name, algorithm in ALGORITHMS.items():
        if module == algorithm.policies and algorithm.setting in data:
            return name
    raise UserError(
        f"{path} was saved by {module}", f"algorithms that can be played: {', '.join(ALGORITHMS)}"
    )


def _check_spaces(path: Path, data: Mapping[str, Any]) -> None:
    """Refuse a policy of other observations or actions, as far as the file says them in words."""
    seen, actions = data.get("observation_space") or {}, data.get("action_space") or {}
    shape = seen.get("_shape", seen.get("shape"))
    if shape is not None and tuple(shape) != FRAMES_SHAPE:
        raise UserError(
            f"{path} sees observations of shape {tuple(shape)}, not {FRAMES_SHAPE}",
            "train it on AtariWrapper with four stacked frames",
        )
    if not str(actions.get("n", "")).isdecimal():
        kind = str(actions.get(":type:", "something else")).strip("<>")
        raise UserError(f"{path} acts in {kind}, not in a discrete set of actions")


def _num_actions(data: Mapping[str, Any]) -> int:
    return int(data["action_space"]["n"])


def _is_usual(name: str, data: Mapping[str, Any], weights: Mapping[str, Tensor]) -> bool:
    """Say whether the network is the one of `CnnPolicy` with its default layers."""
    chosen = data.get("policy_kwargs") or {}
    algorithm = ALGORITHMS[name]
    deeper = (f"{algorithm.head[:-1]}2", *DEEPER_ACTORS)
    return (
        chosen.get("features_extractor_class", NATURE_CNN) == NATURE_CNN
        and chosen.get("normalize_images", True) is True
        and f"{algorithm.torso}.cnn.0.weight" in weights
        and not any(f"{layer}.weight" in weights for layer in deeper)
    )


def _network(name: str, data: Mapping[str, Any], weights: Mapping[str, Tensor]) -> nn.Module:
    """Return the usual network, from frames in 0..1 to values or logits."""
    from mlscale.rl.atari.agents.known_networks import Layer, nature

    algorithm = ALGORITHMS[name]
    torso = algorithm.torso
    if name not in VALUES and f"{OWN_ACTOR_TORSO}.cnn.0.weight" in weights:
        torso = OWN_ACTOR_TORSO
    names = [f"{torso}.{part}" for part in ("cnn.0", "cnn.2", "cnn.4", "linear.0")]
    *convolutions, hidden, last = (
        Layer(weights[f"{layer}.weight"], weights[f"{layer}.bias"])
        for layer in (*names, algorithm.head)
    )
    if name == "QRDQN":  # an action's value is the mean of its quantiles, and that is linear too
        num_actions = _num_actions(data)
        last = Layer(*(part.reshape(-1, num_actions, *part.shape[1:]).mean(dim=0) for part in last))
    return nature(convolutions, (hidden, last))


def _load_with_library(
    path: Path, name: str, data: Mapping[str, Any], device: str
) -> Callable[[Tensor], Tensor]:
    """Return the network as the library builds it, unpickling what the file holds.

    Raises:
        UserError: The library is missing, or cannot load the file.
    """
    package = ALGORITHMS[name].package
    try:
        algorithm = getattr(importlib.import_module(package), name)
    except ImportError:
        raise UserError(
            f"{path} has a network of its own kind, which needs {package}",
            f"pip install '{PIP[package]}'",
        ) from None
    import numpy as np
    from gymnasium.spaces import Box, Discrete

    # What another version or Python pickled may not read back, and playing needs none of it.
    replaced = {
        "observation_space": Box(0, 255, FRAMES_SHAPE, dtype=np.uint8),
        "action_space": Discrete(_num_actions(data)),
        "learning_rate": 0.0,
        **dict.fromkeys(("lr_schedule", "clip_range", "exploration_schedule"), _nothing),
    }
    try:
        model = algorithm.load(
            path, device=device, custom_objects=replaced, buffer_size=1, optimize_memory_usage=False
        )
    except Exception as error:  # noqa: BLE001 - unpickling a foreign file may raise anything
        raise UserError(f"{path} cannot be loaded: {one_line(error)}") from None
    policy = model.policy
    policy.set_training_mode(False)
    if name == "DQN":
        return lambda frames: policy.q_net(frames)
    if name == "QRDQN":
        return lambda frames: policy.quantile_net(frames).mean(dim=1)
    return lambda frames: policy.get_distribution(frames).distribution.logits


def _nothing(progress: float) -> float:
    """Stand for a schedule of training."""
    return 0.0
