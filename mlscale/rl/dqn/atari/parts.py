"""What a training run on Atari games is put together from, for either learner.

Letters: L lanes, A actions.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from mlscale.core.devices import resolve_number_format
from mlscale.core.errors import UserError
from mlscale.core.seeding import derive_seed, generator
from mlscale.rl.atari.play.protocols import PROTOCOLS
from mlscale.rl.dqn.atari.density import LowRankGaussian, Neighbours
from mlscale.rl.dqn.atari.emulators import Emulators, FrameExperience
from mlscale.rl.dqn.atari.frames import FrameReplay
from mlscale.rl.dqn.atari.mbe import AsTheyAre, LatentDynamics, LatentExplorer
from mlscale.rl.dqn.atari.networks import COMPACT_SIZE, SIZES, CompactNetwork, Latents, make_network
from mlscale.rl.dqn.atari.patches import PatchValues
from mlscale.rl.dqn.atari.screens import Screens
from mlscale.rl.dqn.exploration.base import UniformExplorer
from mlscale.rl.dqn.exploration.rnd import RndExplorer
from mlscale.rl.dqn.learning.learner import Learner
from mlscale.rl.dqn.learning.rollouts import RolloutLearner
from mlscale.rl.dqn.training.environments import Success
from mlscale.rl.dqn.training.parallel import ParallelParts
from mlscale.rl.dqn.training.parts import Parts

if TYPE_CHECKING:
    from collections.abc import Callable

    import numpy as np
    from numpy.typing import NDArray

    from mlscale.rl.dqn.atari.config import AtariTrainConfig, LatentMbeConfig
    from mlscale.rl.dqn.atari.density import Density
    from mlscale.rl.dqn.atari.mbe import Encoder
    from mlscale.rl.dqn.atari.networks import ValueNetwork
    from mlscale.rl.dqn.exploration.base import Explorer

RIDGE = 0.1
NUM_NEIGHBOURS = 10


class NetworkValues:
    """Action values of frames, as NumPy.

    Args:
        network: The Q-network.
        device: Its torch device.
    """

    def __init__(self, network: ValueNetwork, device: str) -> None:
        self._network, self._device = network, device

    def __call__(self, frames_LFHW: NDArray[Any]) -> NDArray[np.float32]:
        """Return the values (L, A) of uint8 frames (L, 4, 84, 84)."""
        import torch

        with torch.no_grad():
            values_LA = self._network(torch.from_numpy(frames_LFHW).to(self._device))
        values: NDArray[np.float32] = values_LA.cpu().numpy()
        return values


def atari_parts(config: AtariTrainConfig, device: str, report: Callable[[int, int], None]) -> Parts:
    """Return the parts of a training run.

    Args:
        config: The settings.
        device: Torch device of the networks.
        report: Called with the rows played again, and all of them, while a checkpoint is loaded.

    Raises:
        UserError: The replay is too large for the memory there is.
    """
    learn, seed = config.learn, config.seed
    replay = FrameReplay(
        learn.replay_steps,
        config.lanes,
        discount=learn.discount,
        n_step=learn.n_step,
        bootstrap_at_limit=learn.time_limits == "bootstrap",
    )
    emulators = Emulators(config.game, PROTOCOLS[config.protocol], config.lanes, seed)
    num_actions = len(emulators.action_ids)
    online, target = (_make_network(config, num_actions, device) for _ in range(2))
    return Parts(
        experience=FrameExperience(emulators, replay, report, lives_end=learn.lives_end),
        learner=Learner(online, target, learn, device),
        values=NetworkValues(online, device),
        explorer=_make_explorer(config, num_actions, Latents(online, device), device),
        success=Success(None, is_goal=False),
    )


def parallel_parts(config: AtariTrainConfig, device: str) -> ParallelParts:
    """Return the parts of a training run without a replay.

    Raises:
        UserError: The agent needs a replay.
    """
    if config.agent == "dqn_rnd":
        raise UserError("dqn_rnd learns its bonus from a replay", "add --learner replay")
    size = COMPACT_SIZE if config.network == "compact" else 2 * COMPACT_SIZE
    screens = Screens(config.game, PROTOCOLS[config.protocol], config.lanes, config.seed, size)
    num_actions = len(screens.action_ids)
    network = _make_network(config, num_actions, device)
    rng = generator(config.seed, "shuffle")
    values_of = None
    in_float32 = resolve_number_format(config.number_format, device) == "float32"
    if isinstance(network, CompactNetwork) and device == "cpu" and in_float32:
        values_of = functools.partial(PatchValues, network)
    return ParallelParts(
        screens=screens,
        network=network,
        learner=RolloutLearner(network, config.rollout, rng, device, values_of),
        explorer=_make_explorer(config, num_actions, AsTheyAre(), device),
        num_features=SIZES[config.network].num_features,
        device=device,
    )


def _make_network(config: AtariTrainConfig, num_actions: int, device: str) -> ValueNetwork:
    return make_network(
        config.network,
        num_actions,
        derive_seed(config.seed, "network"),
        head=config.learn.head,
        bfloat16=resolve_number_format(config.number_format, device) == "bfloat16",
    )


def _make_explorer(
    config: AtariTrainConfig, num_actions: int, latents: Encoder, device: str
) -> Explorer:
    """Return the exploration strategy of the agent."""
    rng = generator(config.seed, "explore")
    num_features = SIZES[config.network].num_features
    if config.agent == "dqn_mbe":
        settings = config.mbe
        dynamics = LatentDynamics(num_features, num_actions, settings.hidden, settings.lr, rng)
        density = make_density(settings, num_features)
        hold_steps = config.explore.hold_steps
        return LatentExplorer(
            num_actions, num_features, latents, dynamics, density, settings, hold_steps, rng
        )
    if config.agent == "dqn_rnd":
        seed = derive_seed(config.seed, "rnd")
        encoder = make_network("small", num_actions, seed).to(device)
        width = SIZES["small"].num_features
        return RndExplorer(num_actions, width, config.rnd, rng, Latents(encoder, device))
    return UniformExplorer(num_actions, rng)


def make_density(config: LatentMbeConfig, num_features: int) -> Density:
    """Return the measure of familiarity that the settings name."""
    if config.density == "neighbours":
        return Neighbours(config.window, num_features, NUM_NEIGHBOURS)
    return LowRankGaussian(config.window, num_features, RIDGE)
