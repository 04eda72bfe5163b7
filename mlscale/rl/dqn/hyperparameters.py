"""Learner and exploration hyperparameters. `--help` imports this module, so keep it light."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from mlscale.core.config.fields import opt
from mlscale.core.config.validation import InvalidOptionError, validate_fields
from mlscale.core.errors import UserError
from mlscale.core.training.options import max_grad_norm_option

WeightInitName = Literal["glorot", "spread"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerConfig:
    """Q-learning and replay buffer settings that do not depend on the network architecture."""

    lr: float = opt(
        1e-3,
        help="Adam learning rate for Q-learning from the replay buffer.",
        gt=0,
        unprefixed=True,
    )
    adam_eps: float = opt(1e-8, help="Epsilon of the Q-network's Adam optimizer.", gt=0, flag=False)
    max_grad_norm: float | None = max_grad_norm_option(None)
    batch_size: int = opt(
        64,
        help="Transitions sampled from the replay buffer per update.",
        ge=1,
        unprefixed=True,
    )
    gamma: float = opt(
        0.99,
        help="Discount factor for Q-learning from the replay buffer.",
        ge=0,
        le=1,
        unprefixed=True,
    )
    n_step: int = opt(1, help="Number of rewards in the n-step TD target.", ge=1)
    loss: Literal["huber", "mse"] = opt("huber", help="Loss function for the TD errors.")
    target: Literal["plain", "double"] = opt(
        "plain", help="TD target: standard DQN (plain) or Double DQN (double)."
    )
    head: Literal["plain", "dueling"] = opt(
        "plain", help="Q-network head: a linear layer, or the dueling architecture.", flag=False
    )
    time_limits: Literal["bootstrap", "terminal"] = opt(
        "bootstrap",
        help="Whether to bootstrap at a time-limit truncation or treat it as terminal.",
        flag=False,
    )
    lives_end: bool = opt(
        False, help="Treat the loss of a life as terminal in TD targets (Atari only).", flag=False
    )
    shift_pixels: int = opt(
        0, help="Maximum offset of the random shift augmentation, in pixels.", ge=0, flag=False
    )
    brightness_spread: float = opt(
        0.0,
        help="Standard deviation of the random brightness augmentation factor.",
        ge=0,
        flag=False,
    )
    replay: Literal["uniform", "prioritized"] = opt(
        "uniform", help="Replay sampling: uniform, or prioritized by TD error.", flag=False
    )
    priority_alpha: float = opt(
        0.5, help="Priority exponent of prioritized replay; 0 is uniform.", ge=0, le=1, flag=False
    )
    priority_beta: float = opt(
        0.4,
        help="Initial importance-sampling exponent of prioritized replay.",
        ge=0,
        le=1,
        flag=False,
    )
    priority_beta_steps: int = opt(
        80_000,
        help="Environment steps over which the importance-sampling exponent is annealed to 1.",
        ge=1,
        flag=False,
    )
    replay_steps: int = opt(
        200_000, help="Replay buffer capacity in transitions.", ge=1, flag=False
    )
    start_steps: int = opt(64, help="Environment steps before learning starts.", ge=0, flag=False)
    train_every_steps: int = opt(
        1, help="Environment steps between rounds of gradient updates.", ge=1, flag=False
    )
    updates: int = opt(1, help="Gradient steps per round of updates.", ge=1, flag=False)
    target_every_steps: int = opt(
        100, help="Environment steps between target network updates.", ge=1, flag=False
    )

    def __post_init__(self) -> None:
        """Validate the config fields."""
        validate_fields(self)
        if self.replay_steps < self.batch_size:
            problem = f"is {self.replay_steps}, less than the batch size of {self.batch_size}"
            hint = "lower --batch-size, or raise learn.replay_steps in a --config file"
            raise InvalidOptionError(("replay_steps",), problem, hint, has_flag=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutConfig:
    """Settings of PQN: Q-learning from parallel rollouts, without a replay buffer."""

    steps: int = opt(
        32, help="Rollout length: steps per environment between learning phases.", ge=1
    )
    epochs: int = opt(2, help="Number of epochs over each rollout.", ge=1)
    batch_size: int = opt(128, help="Minibatch size of the PQN updates.", ge=1)
    lr: float = opt(5e-4, help="Initial RAdam learning rate.", gt=0)
    lr_last: float = opt(
        0.1,
        help="Final learning rate before any cooldown, as a fraction of the initial one.",
        ge=0,
        le=1,
    )
    cooldown_steps: int = opt(
        0,
        help="Number of final environment steps over which the learning rate decays to zero.",
        ge=0,
        may_change=True,
    )
    adam_eps: float = opt(1e-8, help="Epsilon of the RAdam optimizer.", gt=0)
    max_grad_norm: float | None = opt(
        10.0, help="Maximum global L2 norm for gradient clipping.", gt=0
    )
    gamma: float = opt(0.997, help="Discount factor (gamma) of the PQN returns.", ge=0, le=1)
    trace: float = opt(
        0.8, help="Lambda of the Q(lambda) returns; 0 gives one-step targets.", ge=0, le=1
    )
    head: Literal["plain", "linear_dueling", "categorical"] = opt(
        "plain",
        help=(
            "Q-network head: a linear layer, linear dueling streams, or dueling streams over value "
            "bins. `learn.head` overrides it if that is not plain."
        ),
    )
    terminal_on_life_loss: bool = opt(True, help="End the PQN returns when a life is lost.")
    subtract_background: bool = opt(
        True, help="Subtract the game's median frame from the input of the compact networks."
    )
    autofire: bool = opt(
        False,
        help="Release FIRE at the step after each press, in training and in evaluation.",
    )
    eval_epsilon: float = opt(
        0.01, help="Probability of a random action when the trained agent is evaluated.", ge=0, le=1
    )

    def __post_init__(self) -> None:
        """Validate the config fields."""
        validate_fields(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnConfig(LearnerConfig):
    """Q-learning settings for an MLP Q-network."""

    hidden: tuple[int, ...] = opt(
        (48,), help="Comma-separated hidden layer sizes of the Q-network, e.g. 256,256.", ge=1
    )
    first_weights: WeightInitName = opt(
        "glorot",
        help=(
            "Weight initialization: Glorot uniform with zero biases, or PyTorch's default (spread)."
        ),
        flag=False,
    )
    scale_inputs: bool = opt(
        True,
        help=(
            "If the first observation has a norm above 2, learn as if all observations were "
            "divided by that norm."
        ),
        flag=False,
    )

    def __post_init__(self) -> None:
        """Validate the config fields."""
        LearnerConfig.__post_init__(self)
        if self.head == "dueling" and not self.hidden:
            raise UserError("a dueling head needs a hidden layer", "set one with --learn.hidden")
        for name in ("lives_end", "shift_pixels", "brightness_spread"):
            if getattr(self, name):
                raise InvalidOptionError(
                    (name,), "applies only to Atari games", "remove it", has_flag=False
                )


@dataclass(frozen=True, slots=True, kw_only=True)
class ExploreConfig:
    """Epsilon-greedy schedule. The agent determines how exploratory actions are chosen."""

    only_steps: int = opt(
        10_000, help="Length of the initial exploration-only phase, in environment steps.", ge=0
    )
    baselines_too: bool = opt(
        True, help="Give dqn and dqn_rnd the exploration-only phase as well as dqn_mbe.", flag=False
    )
    schedule: Literal["multiplicative", "linear"] = opt(
        "multiplicative",
        help="Epsilon decay from 1: exponential (multiplicative) or linear.",
        flag=False,
    )
    epsilon_final: float = opt(0.01, help="Final exploration rate (epsilon).", ge=0, le=1)
    decay: float = opt(
        0.9995,
        help="Per-step decay factor of the multiplicative epsilon schedule.",
        gt=0,
        le=1,
        flag=False,
    )
    linear_steps: int = opt(
        10_000,
        help="Environment steps over which the linear schedule anneals epsilon.",
        ge=1,
        flag=False,
    )
    decay_from: Literal["start", "after_only"] = opt(
        "after_only",
        help="Start the epsilon decay at step 0 or after the exploration-only phase.",
        flag=False,
    )
    hold_steps: int = opt(
        1, help="Number of steps for which each exploratory action is repeated.", ge=1, flag=False
    )

    def __post_init__(self) -> None:
        """Validate the config fields."""
        validate_fields(self)

    def get_exploration_only_steps(self, agent: str) -> int:
        """Return the length of an agent's exploration-only phase, in environment steps."""
        return self.only_steps if agent == "dqn_mbe" or self.baselines_too else 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MbeConfig:
    """Settings of model-based exploration (MBE): one-step planning with a learned model."""

    window: int = opt(
        50, help="Number of recent states to which the novelty Gaussian is fitted.", ge=2
    )
    density: Literal["auto", "counts", "gaussian", "regularized"] = opt(
        "auto",
        help=(
            "Novelty score: visit counts, Mahalanobis distance (gaussian), or negative log density "
            "with a ridge term added to the covariance. auto selects counts if observations repeat "
            "exactly, and the last one otherwise."
        ),
        flag=False,
    )
    relative_ridge: float = opt(
        1e-3,
        help="Fraction of the covariance of all visited states that is added to the covariance.",
        gt=0,
        flag=False,
    )
    ridge: float | None = opt(
        None,
        help=(
            "Ridge term in squared observation units, used instead of `relative_ridge`. It makes "
            "novelty depend on the units. A resumed run keeps its value."
        ),
        ge=0,
        inherit=(None,),
        flag=False,
    )
    dynamics: Literal["direct", "difference"] = opt(
        "difference",
        help=(
            "Dynamics model target: the raw next state (direct), or the standardized state "
            "difference given a one-hot action."
        ),
        flag=False,
    )
    hidden: tuple[int, ...] = opt(
        (24, 24), help="Hidden layer sizes of the dynamics model.", ge=1, flag=False
    )
    lr: float = opt(3e-3, help="Adam learning rate of the dynamics model.", gt=0, flag=False)
    batch_size: int = opt(64, help="Batch size of the dynamics model updates.", ge=1, flag=False)
    fit_every_steps: int = opt(
        1, help="Environment steps between dynamics model updates.", ge=1, flag=False
    )
    gate_mse: float | None = opt(
        None,
        help=(
            "Use the dynamics model only once its MSE is below this threshold; null disables the "
            "check."
        ),
        gt=0,
        flag=False,
    )
    gate_every_steps: int = opt(
        500, help="Environment steps between checks of the dynamics model's MSE.", ge=1, flag=False
    )
    gate_samples: int = opt(
        32, help="Transitions sampled to estimate the dynamics model's MSE.", ge=1, flag=False
    )

    def __post_init__(self) -> None:
        """Validate the config fields."""
        validate_fields(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class RndConfig:
    """Settings of the random network distillation (RND) exploration bonus."""

    scale: float = opt(
        0.5, help="Scale of the normalized RND intrinsic reward, in reward units.", ge=0, flag=False
    )
    hidden: tuple[int, ...] = opt(
        (48,), help="Hidden layer sizes of the RND target and predictor networks.", ge=1, flag=False
    )
    features: int = opt(
        16, help="Output dimension of the RND target and predictor networks.", ge=1, flag=False
    )
    lr: float = opt(1e-3, help="Adam learning rate of the RND predictor network.", gt=0, flag=False)

    def __post_init__(self) -> None:
        """Validate the config fields."""
        validate_fields(self)
