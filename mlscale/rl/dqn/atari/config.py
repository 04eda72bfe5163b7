"""Config of `mlscale atari train`. Imported by `--help`, so it uses only the standard library."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from mlscale.core.config.base import SeededConfig
from mlscale.core.config.fields import opt
from mlscale.core.config.options import device_option
from mlscale.core.config.validation import validate_fields
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import check_device_name
from mlscale.core.trackers.options import TrackerNames, log_to_option, tensorboard_option
from mlscale.rl.atari.config import ProtocolName
from mlscale.rl.dqn.config import AgentName, agent_option
from mlscale.rl.dqn.hyperparameters import ExploreConfig, LearnerConfig, RndConfig, RolloutConfig

FRAME_SKIP = 4
ATARI_LEARNER_CONFIG = LearnerConfig(
    lr=5e-4,
    adam_eps=1.5e-4,
    batch_size=32,
    n_step=10,
    target="double",
    replay_steps=100_000,
    start_steps=1_600,
    train_every_steps=4,
    target_every_steps=2_000,
)
ATARI_EXPLORE_CONFIG = ExploreConfig(
    only_steps=2_000,
    schedule="linear",
    epsilon_final=0.02,
    linear_steps=25_000,
    hold_steps=4,
)
ATARI_RND_CONFIG = RndConfig(scale=0.01, hidden=(256,), features=64, lr=1e-4)


@dataclass(frozen=True, slots=True, kw_only=True)
class LatentMbeConfig:
    """Settings of model-based exploration in the latent space of the Q-network's encoder."""

    density: Literal["neighbors", "low_rank"] = opt(
        "neighbors",
        help="Latent novelty estimator: k-nearest-neighbor distance, or a low-rank Gaussian.",
        flag=False,
    )
    window: int = opt(
        400, help="Number of recent latents against which novelty is measured.", ge=2, flag=False
    )
    hidden: int = opt(256, help="Hidden size of the latent dynamics model.", ge=1, flag=False)
    lr: float = opt(1e-3, help="Adam learning rate of the latent dynamics model.", gt=0, flag=False)
    # One update of 64 samples per exploratory action: fewer updates or smaller batches explored
    # worse on Freeway.
    batch_size: int = opt(
        64, help="Batch size of the latent dynamics model updates.", ge=1, flag=False
    )
    fits_per_action: int = opt(
        1, help="Latent dynamics model updates per exploratory action.", ge=1, flag=False
    )
    fit_from_steps: int = opt(
        400,
        help="Environment steps before the first latent dynamics model update.",
        ge=1,
        flag=False,
    )

    def __post_init__(self) -> None:
        """Validate the config fields."""
        validate_fields(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class AtariAgentConfig(SeededConfig):
    """Training settings shared by `atari train` and `atari study`."""

    frames: int = opt(
        400_000,
        help="Training budget in emulator frames (four per agent step), e.g. 400k.",
        ge=4,
        may_change=True,
    )
    protocol: ProtocolName = opt(
        "saber",
        help="Atari protocol for training episodes: sticky actions, action set and time limits.",
    )
    learner: Literal["replay", "parallel"] = opt(
        "replay",
        help=(
            "Learning algorithm: DQN with a replay buffer (replay), or PQN on rollouts from "
            "parallel environments (parallel)."
        ),
    )
    network: Literal["compact", "compact_wide", "small", "nature", "nature_norm", "impala"] = opt(
        "small", help="Convolutional encoder architecture of the Q-network."
    )
    dtype: Literal["auto", "float32", "bfloat16"] = opt(
        "auto",
        help="Compute dtype of the encoder; auto uses bfloat16 if it is faster.",
    )
    num_envs: int = opt(8, help="Number of parallel Atari environments.", ge=1, le=256)
    threads: int = opt(
        1,
        help=(
            "Number of PyTorch CPU threads per training run, and of PQN's emulator processes. With "
            "1, `atari train` on CUDA has an emulator process per core."
        ),
        ge=1,
    )
    learn: LearnerConfig = opt(
        ATARI_LEARNER_CONFIG,
        help="Q-learning settings of the replay learner.",
        section="Replay learner",
    )
    rollout: RolloutConfig = opt(
        RolloutConfig(), help="PQN settings of the parallel learner.", flag=False
    )
    explore: ExploreConfig = opt(
        ATARI_EXPLORE_CONFIG, help="Epsilon-greedy schedule.", section="Exploration"
    )
    mbe: LatentMbeConfig = opt(
        LatentMbeConfig(), help="Model-based exploration settings of dqn_mbe.", flag=False
    )
    rnd: RndConfig = opt(
        ATARI_RND_CONFIG, help="Random network distillation settings of dqn_rnd.", flag=False
    )
    checkpoint_every_frames: int = opt(
        100_000, help="Emulator frames between checkpoints.", ge=4, may_change=True, flag=False
    )
    device: str = device_option(
        default="",
        help=(
            "Compute device: auto, cpu, cuda, cuda:N or mps. Default: that of a resumed run, or "
            "else a CUDA GPU if there is one, or else the CPU."
        ),
        inherit=("",),
    )

    def __post_init__(self) -> None:
        """Validate the config fields."""
        validate_fields(self)
        check_device_name(self.device or "auto")
        if self.rollout.autofire and self.learner != "parallel":
            raise UserError(
                "rollout.autofire needs --learner parallel", "omit --learner, or use another preset"
            )
        if self.rollout.cooldown_steps >= self.steps:
            raise UserError(
                f"--frames must exceed the {FRAME_SKIP * self.rollout.cooldown_steps:,} frames of "
                f"the learning rate cooldown, got {self.frames:,}",
                "raise --frames, or lower rollout.cooldown_steps in a --config file",
            )

    @property
    def steps(self) -> int:
        """The training budget in environment steps."""
        return self.frames // FRAME_SKIP

    @property
    def steps_at_once(self) -> int:
        """The number of environment steps per vectorized step, or per rollout for PQN."""
        return self.num_envs * (self.rollout.steps if self.learner == "parallel" else 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class AtariTrainConfig(AtariAgentConfig):
    """Config of `mlscale atari train`."""

    agent: AgentName = agent_option()
    game: str = opt(help="Atari game to train on, e.g. pong or ms_pacman.", metavar="GAME")
    tensorboard: bool = tensorboard_option()
    log_to: TrackerNames = log_to_option()
