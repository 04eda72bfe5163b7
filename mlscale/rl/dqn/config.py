"""Settings of the `mlscale rl` commands. Standard library only: `--help` imports this."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from mlscale.core.config import BadValue, Seeded, check_fields, opt
from mlscale.core.errors import UserError

AgentName = Literal["dqn", "dqn_mbe", "dqn_rnd"]
PolicyName = Literal["random", "mbe", "oracle"]
FirstWeights = Literal["glorot", "spread"]
EngineName = Literal["local", "ray"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerConfig:
    """How action values are learned from replayed transitions, whatever the network."""

    lr: float = opt(1e-3, help="Learning rate of Adam.", gt=0)
    adam_eps: float = opt(1e-8, help="Added to the denominator of Adam's step.", gt=0, flag=False)
    max_grad_norm: float | None = opt(
        None, help="Norm that gradients are scaled down to.", gt=0, flag=False
    )
    batch: int = opt(64, help="Transitions per update.", ge=1)
    discount: float = opt(0.99, help="Discount per step.", ge=0, le=1)
    n_step: int = opt(1, help="Rewards summed before bootstrapping.", ge=1)
    loss: Literal["huber", "mse"] = opt("huber", help="Loss of temporal-difference errors.")
    target: Literal["plain", "double"] = opt("plain", help="Target rule: DQN or double DQN.")
    head: Literal["plain", "duelling"] = opt(
        "plain", help="Values straight from the features, or by duelling streams.", flag=False
    )
    time_limits: Literal["bootstrap", "terminal"] = opt(
        "bootstrap", help="Bootstrap at a time limit, or take it for an end.", flag=False
    )
    lives_end: bool = opt(False, help="Whether a lost life ends the return.", flag=False)
    shift_pixels: int = opt(
        0, help="The furthest that pictures learned from are shifted at random.", ge=0, flag=False
    )
    brightness_spread: float = opt(
        0.0, help="Spread of random factors on their brightness.", ge=0, flag=False
    )
    replay: Literal["uniform", "prioritised"] = opt(
        "uniform", help="Draw transitions alike, or by the size of their last errors.", flag=False
    )
    priority_alpha: float = opt(
        0.5, help="How much errors matter to the draw, from 0.", ge=0, le=1, flag=False
    )
    priority_beta: float = opt(
        0.4, help="Share of its bias corrected at first.", ge=0, le=1, flag=False
    )
    priority_beta_steps: int = opt(
        80_000, help="Environment steps until all of it is.", ge=1, flag=False
    )
    replay_steps: int = opt(200_000, help="Transitions kept.", ge=1, flag=False)
    start_steps: int = opt(64, help="Steps before the first update.", ge=0, flag=False)
    train_every_steps: int = opt(1, help="Steps between updates.", ge=1, flag=False)
    updates: int = opt(1, help="Updates in a round.", ge=1, flag=False)
    target_every_steps: int = opt(
        100, help="Steps between copies of the target network.", ge=1, flag=False
    )

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        if self.replay_steps < self.batch:
            complaint = f"is {self.replay_steps}, less than one batch of {self.batch}"
            raise BadValue(("replay_steps",), complaint, has_flag=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutConfig:
    """How action values are learned from many emulators side by side, without a replay."""

    steps: int = opt(32, help="Steps that every emulator plays between updates.", ge=1)
    epochs: int = opt(2, help="Times that a rollout is learned from.", ge=1)
    batch: int = opt(128, help="Steps per update.", ge=1)
    lr: float = opt(5e-4, help="Learning rate of RAdam at first.", gt=0)
    lr_last: float = opt(0.1, help="Share of it at the end.", ge=0, le=1)
    adam_eps: float = opt(1e-8, help="Added to the denominator of its step.", gt=0)
    max_grad_norm: float | None = opt(10.0, help="Norm that gradients are scaled down to.", gt=0)
    discount: float = opt(0.99, help="Discount per step.", ge=0, le=1)
    trace: float = opt(0.8, help="Lambda of the returns, from 0 for one step.", ge=0, le=1)

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnConfig(LearnerConfig):
    """How a perceptron's action values are learned."""

    hidden: tuple[int, ...] = opt((48,), help="Units of hidden layers, as in 256,256.", ge=1)
    first_weights: FirstWeights = opt(
        "glorot",
        help="First weights: Glorot's with biases of zero, or torch's with biases spread too.",
        flag=False,
    )

    def __post_init__(self) -> None:
        """Check the settings."""
        LearnerConfig.__post_init__(self)
        if self.head == "duelling" and not self.hidden:
            raise UserError("a duelling head needs a hidden layer", "name one with --learn.hidden")
        for name in ("lives_end", "shift_pixels", "brightness_spread"):
            if getattr(self, name):
                raise BadValue((name,), "is for Atari games", "leave it out", has_flag=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExploreConfig:
    """When an agent explores; how it does is the agent's own."""

    only_steps: int = opt(10_000, help="First actions that are all exploratory.", ge=0)
    baselines_too: bool = opt(True, help="Whether dqn and dqn_rnd have that phase too.", flag=False)
    schedule: Literal["multiplicative", "linear"] = opt(
        "multiplicative",
        help="How epsilon falls from 1: by a factor per action, or in a line.",
        flag=False,
    )
    epsilon_final: float = opt(0.01, help="Where epsilon ends.", ge=0, le=1)
    decay: float = opt(0.9995, help="Factor on epsilon per action.", gt=0, le=1, flag=False)
    linear_steps: int = opt(10_000, help="Actions until a linear fall ends.", ge=1, flag=False)
    decay_from: Literal["start", "after_only"] = opt(
        "after_only",
        help="Whether epsilon falls from the first action on, or after the `only_steps`.",
        flag=False,
    )
    hold_steps: int = opt(1, help="Steps an exploratory action is held for.", ge=1, flag=False)

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)

    def only_steps_of(self, agent: str) -> int:
        """Return the length of the exploration-only phase of an agent, in actions."""
        return self.only_steps if agent == "dqn_mbe" or self.baselines_too else 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MbeConfig:
    """One-step planning with a learned model."""

    window: int = opt(50, help="Recent states that count as familiar.", ge=2)
    density: Literal["gaussian", "regularised"] = opt(
        "regularised",
        help="Gaussian of recent states, as it is or with `ridge` and log densities.",
        flag=False,
    )
    ridge: float = opt(1e-6, help="Added to its variances.", ge=0, flag=False)
    dynamics: Literal["direct", "difference"] = opt(
        "difference",
        help="Next states from raw inputs, or standardised differences from one-hot actions.",
        flag=False,
    )
    hidden: tuple[int, ...] = opt((24, 24), help="Hidden units of the model.", ge=1, flag=False)
    lr: float = opt(3e-3, help="Learning rate of the model.", gt=0, flag=False)
    batch: int = opt(64, help="Transitions per update.", ge=1, flag=False)
    fit_every_steps: int = opt(1, help="Steps between updates of the model.", ge=1, flag=False)
    gate_mse: float | None = opt(
        None, help="Error below which the model is used at all; always if null.", gt=0, flag=False
    )
    gate_every_steps: int = opt(500, help="Steps between checks of that error.", ge=1, flag=False)
    gate_samples: int = opt(32, help="Transitions in a check.", ge=1, flag=False)

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class RndConfig:
    """The bonus of random network distillation."""

    scale: float = opt(
        0.5, help="Bonus of an ordinarily novel state, in reward units.", ge=0, flag=False
    )
    hidden: tuple[int, ...] = opt((48,), help="Hidden units of both networks.", ge=1, flag=False)
    features: int = opt(16, help="Outputs of both networks.", ge=1, flag=False)
    lr: float = opt(1e-3, help="Learning rate of the predictor.", gt=0, flag=False)

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentConfig(Seeded):
    """What every training run has."""

    env: str = opt("MountainCar-v0", help="Gymnasium id.", metavar="ID")
    steps: int = opt(80_000, help="Environment steps.", ge=1, may_change=True)
    lanes: int = opt(1, help="Environments stepped side by side.", ge=1, le=256)
    learn: LearnConfig = opt(LearnConfig(), help="How values are learned.")
    explore: ExploreConfig = opt(ExploreConfig(), help="When to explore.")
    mbe: MbeConfig = opt(MbeConfig(), help="How dqn_mbe explores.")
    rnd: RndConfig = opt(RndConfig(), help="How dqn_rnd explores.", flag=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainConfig(AgentConfig):
    """Settings of `mlscale rl train`."""

    agent: AgentName = opt("dqn_mbe", help="Which agent.")
    checkpoint_every_steps: int = opt(
        10_000, help="Steps between checkpoints.", ge=1, may_change=True
    )
    tensorboard: bool = opt(
        False, help="Write records for TensorBoard too (extra tensorboard).", may_change=True
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class StudyConfig(AgentConfig):
    """Settings of `mlscale rl study`."""

    agents: tuple[AgentName, ...] = opt(
        ("dqn", "dqn_mbe", "dqn_rnd"), help="Agents to compare, with commas."
    )
    seeds: int = opt(
        10, help="Training runs of each agent: seed, seed + 1, ...", ge=1, may_change=True
    )
    engine: EngineName = opt("local", help="Run in local processes or on Ray.", may_change=True)
    workers: int | None = opt(None, help="Training runs at one time.", ge=1, may_change=True)
    silence_limit_s: float = opt(
        120.0,
        help="Kill a training run silent for this long, in seconds.",
        gt=0,
        may_change=True,
        flag=False,
    )
    resamples: int = opt(
        10_000,
        help="Ignored: intervals are t-intervals. Accepted for existing configs.",
        ge=100,
        le=1_000_000,
        flag=False,
    )
    report: bool = opt(True, help="Draw the figure and report.html.")

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        if not self.agents or len(set(self.agents)) != len(self.agents):
            raise UserError("--agents must name one agent or more, each once")


@dataclass(frozen=True, slots=True, kw_only=True)
class EvalConfig(Seeded):
    """Settings of `mlscale rl eval`."""

    run: Path = opt(help="Run directory of `mlscale rl train`.", argument=True, metavar="RUN")
    episodes: int = opt(100, help="Episodes to play.", ge=1)
    epsilon: float = opt(0.0, help="Share of random actions.", ge=0, le=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExplorationConfig(Seeded):
    """Settings of `mlscale rl explore`."""

    policies: tuple[PolicyName, ...] = opt(
        ("random", "mbe", "oracle"), help="Policies to compare, with commas."
    )
    env: str = opt("MountainCar-v0", help="Gymnasium id.", metavar="ID")
    episodes: int = opt(50, help="Episodes per policy and seed.", ge=1)
    seeds: int = opt(3, help="Seeds of each policy: seed, seed + 1, ...", ge=1)
    mbe: MbeConfig = opt(MbeConfig(), help="How mbe and oracle explore.")

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        if not self.policies or len(set(self.policies)) != len(self.policies):
            raise UserError("--policies must name one policy or more, each once")


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchConfig(Seeded):
    """Settings of `mlscale rl watch`."""

    run: Path = opt(help="Run directory of `mlscale rl train`.", argument=True, metavar="RUN")
    episodes: int = opt(1, help="Episodes to play.", ge=1)
    max_steps: int = opt(10_000, help="Steps after which the film ends.", ge=1)
    format: Literal["mp4", "gif"] = opt("mp4", help="Kind of film; both need the extra video.")
