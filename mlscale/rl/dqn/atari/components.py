"""Construction of the trainer components for Atari, for the replay and PQN learners.

Shape suffixes: L environments; A actions.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.resources.devices import resolve_dtype
from mlscale.core.seeding import derive_seed, make_rng
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS
from mlscale.rl.dqn.atari.config import AtariTrainConfig, LatentMbeConfig
from mlscale.rl.dqn.atari.density import KnnNovelty, LowRankGaussian, NoveltyEstimator
from mlscale.rl.dqn.atari.emulators import AtariVectorEnv, FrameCollector
from mlscale.rl.dqn.atari.frame_buffer import FrameReplayBuffer
from mlscale.rl.dqn.atari.mbe import IdentityEncoder, LatentDynamics, LatentEncoder, LatentExplorer
from mlscale.rl.dqn.atari.networks import (
    ENCODER_SPECS,
    AtariQNetwork,
    CompactNetwork,
    FeatureExtractor,
    make_atari_q_network,
)
from mlscale.rl.dqn.atari.patches import DeduplicatedFirstLayerQFunction, DeduplicatedQFunction
from mlscale.rl.dqn.atari.screens import SyncAtariVectorEnv
from mlscale.rl.dqn.exploration.base import ExplorationStrategy, UniformExplorer
from mlscale.rl.dqn.exploration.rnd import RndExplorer
from mlscale.rl.dqn.learning.learner import DqnLearner
from mlscale.rl.dqn.learning.rollouts import PqnLearner
from mlscale.rl.dqn.training.components import DqnComponents
from mlscale.rl.dqn.training.environments import SuccessCriterion
from mlscale.rl.dqn.training.pqn_trainer import PqnComponents

if TYPE_CHECKING:
    from mlscale.rl.dqn.learning.rollouts import BatchQFunction

LATENT_COVARIANCE_RIDGE = 0.1
NUM_NOVELTY_NEIGHBORS = 10
NUM_CUDA_GROUPS = 2
"""The GPU evaluates one group of environments while the other is emulated."""


class NumpyQFunction:
    """Evaluates an Atari Q-network on NumPy frames, without gradients."""

    def __init__(self, network: AtariQNetwork, device: str) -> None:
        self._network = network
        self._device = device

    def __call__(self, frames_LFHW: NDArray[Any]) -> NDArray[np.float32]:
        """Compute the Q-values (L, A) of uint8 frames (L, 4, 84, 84)."""
        import torch

        with torch.no_grad():
            values_LA = self._network(torch.from_numpy(frames_LFHW).to(self._device))
        values: NDArray[np.float32] = values_LA.cpu().numpy()
        return values


def make_replay_components(
    config: AtariTrainConfig, device: str, report: Callable[[int, int], None]
) -> DqnComponents:
    """Create the trainer components of the Atari replay learner.

    `report` is called with the number of replayed rows and their total while loading a checkpoint.

    Raises:
        UserError: The replay buffer does not fit in memory.
    """
    learn = config.learn
    seed = config.seed
    replay = FrameReplayBuffer(
        learn.replay_steps,
        config.num_envs,
        gamma=learn.gamma,
        n_step=learn.n_step,
        bootstrap_at_limit=learn.time_limits == "bootstrap",
    )
    emulators = AtariVectorEnv(config.game, EVAL_PROTOCOLS[config.protocol], config.num_envs, seed)
    num_actions = len(emulators.action_ids)
    online, target = (_make_network(config, num_actions, device) for _ in range(2))
    return DqnComponents(
        experience=FrameCollector(emulators, replay, report, lives_end=learn.lives_end),
        learner=DqnLearner(online, target, learn, device),
        q_function=NumpyQFunction(online, device),
        explorer=_make_explorer(config, num_actions, FeatureExtractor(online, device), device),
        success=SuccessCriterion(None, is_goal=False),
    )


def make_pqn_components(
    config: AtariTrainConfig, device: str, num_processes: int | None = None
) -> PqnComponents:
    """Create the trainer components of the Atari PQN learner.

    The emulators run in `num_processes` processes, by default `config.threads`.

    Raises:
        UserError: The agent requires a replay buffer.
    """
    if config.agent == "dqn_rnd":
        raise UserError(
            "--agent dqn_rnd needs a replay buffer, which --learner parallel does not have",
            "add --learner replay",
        )
    size = ENCODER_SPECS[config.network].frame_size
    screens = SyncAtariVectorEnv(
        config.game,
        EVAL_PROTOCOLS[config.protocol],
        config.num_envs,
        config.seed,
        size,
        num_processes=num_processes or config.threads,
        num_groups=NUM_CUDA_GROUPS if device.startswith("cuda") else 1,
        terminal_on_life_loss=config.rollout.terminal_on_life_loss,
    )
    num_actions = len(screens.action_ids)
    network = _make_network(config, num_actions, device)
    rng = make_rng(config.seed, "shuffle")
    make_q_function = _choose_q_function(config, network, device)
    return PqnComponents(
        envs=screens,
        network=network,
        learner=PqnLearner(network, config.rollout, rng, device, make_q_function),
        explorer=_make_explorer(config, num_actions, IdentityEncoder(), device),
        num_features=ENCODER_SPECS[config.network].num_features,
        device=device,
    )


def _choose_q_function(
    config: AtariTrainConfig, network: AtariQNetwork, device: str
) -> Callable[[Tensor], BatchQFunction]:
    """Return the fastest way to compute a network's training outputs on a rollout."""
    if device == "cpu" and resolve_dtype(config.dtype, device) == "float32":
        if isinstance(network, CompactNetwork):
            return functools.partial(DeduplicatedQFunction, network)
        if config.network != "impala":  # its first convolution is padded
            return functools.partial(DeduplicatedFirstLayerQFunction, network)
    return functools.partial(_make_q_function, network)


def _make_q_function(network: AtariQNetwork, frames_NFHW: Tensor) -> BatchQFunction:
    return lambda index_B: network.training_head(network.features(frames_NFHW[index_B]))


def _make_network(config: AtariTrainConfig, num_actions: int, device: str) -> AtariQNetwork:
    uses_rollout_head = config.learner == "parallel" and config.learn.head == "plain"
    return make_atari_q_network(
        config.network,
        num_actions,
        derive_seed(config.seed, "network"),
        head=config.rollout.head if uses_rollout_head else config.learn.head,
        bfloat16=resolve_dtype(config.dtype, device) == "bfloat16",
    )


def _make_explorer(
    config: AtariTrainConfig, num_actions: int, latents: LatentEncoder, device: str
) -> ExplorationStrategy:
    """Create the configured agent's exploration strategy for Atari frames."""
    rng = make_rng(config.seed, "explore")
    num_features = ENCODER_SPECS[config.network].num_features
    if config.agent == "dqn_mbe":
        settings = config.mbe
        dynamics = LatentDynamics(num_features, num_actions, settings.hidden, settings.lr, rng)
        density = make_novelty_estimator(settings, num_features)
        hold_steps = config.explore.hold_steps
        return LatentExplorer(
            num_actions, num_features, latents, dynamics, density, settings, hold_steps, rng
        )
    if config.agent == "dqn_rnd":
        seed = derive_seed(config.seed, "rnd")
        encoder = make_atari_q_network("small", num_actions, seed).to(device)
        width = ENCODER_SPECS["small"].num_features
        return RndExplorer(num_actions, width, config.rnd, rng, FeatureExtractor(encoder, device))
    return UniformExplorer(num_actions, rng)


def make_novelty_estimator(config: LatentMbeConfig, num_features: int) -> NoveltyEstimator:
    """Create the latent novelty estimator that `config.density` selects."""
    if config.density == "neighbors":
        return KnnNovelty(config.window, num_features, NUM_NOVELTY_NEIGHBORS)
    return LowRankGaussian(config.window, num_features, LATENT_COVARIANCE_RIDGE)
