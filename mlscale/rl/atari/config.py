"""Settings of the `mlscale atari` commands. Standard library only: `--help` imports this."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from mlscale.core.config import Seeded, check_fields, opt
from mlscale.core.devices import check_device_name
from mlscale.core.errors import UserError

Headline = Literal["hwr", "hns", "saber", "all"]
SaberClip = Literal["upper", "both"]
Ties = Literal["count", "strict"]
ProtocolName = Literal["saber", "machado", "nature", "atari100k", "v5"]
EngineName = Literal["local", "ray"]

SABER_LIST = "saber-2019"
SOME_GAMES = "Only these: atari57, atari100k, atari5, names with commas, or common."
FIVE_MINUTES_FRAMES = 18_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Conventions(Seeded):
    """What every scoring command agrees on.

    None of these changes an episode, so a finished evaluation can be scored again under others.
    """

    metric: Headline = opt(
        "hwr",
        help="Headline: world records, average human, SABER, or all of them.",
        may_change=True,
    )
    records: str = opt(
        SABER_LIST,
        help="Record list: saber-2019, or a FILE with game,record.",
        metavar="NAME|FILE",
        may_change=True,
    )
    saber_clip: SaberClip = opt(
        "upper", help="Clip SABER at 200 % only, or at 0 and 200 % (both).", may_change=True
    )
    ties: Ties = opt("count", help="Whether equalling a world record breaks it.", may_change=True)
    resamples: int = opt(
        10_000, help="Bootstrap resamples for intervals.", ge=100, le=1_000_000, may_change=True
    )
    report: bool = opt(
        True, help="Write report.html, the figures and the tables as files.", may_change=True
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class GamesConfig(Seeded):
    """Settings of `mlscale atari games`."""

    games: str = opt(
        "atari57", help="atari57, atari100k, atari5, or names with commas.", metavar="GAMES"
    )
    records: str = opt(
        SABER_LIST, help="Record list: saber-2019, or a FILE with game,record.", metavar="NAME|FILE"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentsConfig(Seeded):
    """Settings of `mlscale atari agents`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreFileOptions(Conventions):
    """Options of the commands that read score files."""

    score_column: str = opt(
        "", help="Column or TensorBoard tag with the raw scores. Default: inferred.", metavar="NAME"
    )
    ignore_columns: str = opt(
        "",
        help="Comma-separated columns or config keys in which pooled seeds may differ.",
        metavar="NAMES",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreConfig(ScoreFileOptions):
    """Settings of `mlscale atari score`."""

    file: Path = opt(help="Score table, training log or directory; - reads stdin.", argument=True)
    games: str = opt("", help=SOME_GAMES, metavar="GAMES")


@dataclass(frozen=True, slots=True, kw_only=True)
class CompareConfig(ScoreFileOptions):
    """Settings of `mlscale atari compare`."""

    agents: tuple[str, ...] = opt(
        help="Published agents, score tables, run directories; LABEL=NAME.", argument=True
    )
    games: str = opt("", help=SOME_GAMES, metavar="GAMES")

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        if len(set(self.agents)) != len(self.agents):
            raise UserError("the same agent is named twice", "name each once")


@dataclass(frozen=True, slots=True, kw_only=True)
class EvalConfig(Conventions):
    """Settings of `mlscale atari eval`."""

    agent: str = opt(
        "",
        help="Agent: a name, module:factory, a training run, a .pt2, .zip or .cleanrl_model file.",
        metavar="NAME|FILE|CODE",
    )
    ckpt: tuple[Path, ...] = opt(
        (),
        help="Training runs, with commas, whose newest checkpoints play.",
        metavar="RUN[,RUN]",
        may_change=True,  # weights are known by their digest, not by where they lie
    )
    games: str = opt(
        "", help="atari57, atari100k, atari5 or names with commas; else all that the agent covers."
    )
    protocol: ProtocolName = opt("saber", help="Conditions an episode is played under.")
    fire: bool | None = opt(
        None, help="Press FIRE after resets and lost lives; by default as in training."
    )
    deterministic: bool = opt(
        False, help="Take a policy's best action always, in place of sampling.", flag=False
    )
    episodes: int = opt(5, help="Episodes per game and seed.", ge=1, may_change=True)
    seeds: int = opt(1, help="Seeds; three or more give intervals.", ge=1, may_change=True)
    max_frames: int | None = opt(
        None, help="Frame cap in place of the protocol's, for a quick look.", ge=4
    )
    lanes: int = opt(16, help="Episodes played at once in a job.", ge=1, le=1024, may_change=True)
    engine: EngineName = opt(
        "local", help="Run jobs in local processes or on Ray.", may_change=True
    )
    workers: int | None = opt(
        None, help="Jobs at once; by default one for every two cores.", ge=1, may_change=True
    )
    silence_limit_s: float = opt(
        120.0,
        help="Kill a job silent for this long, in seconds.",
        gt=0,
        may_change=True,
        flag=False,
    )
    device: str = opt("auto", help="auto, cpu, cuda, cuda:N or mps.", may_change=True)
    trust: bool = opt(
        False, help="Open agent files that may run code when loaded.", may_change=True
    )

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        check_device_name(self.device)
        if not self.agent and not self.ckpt:
            raise UserError("--agent is required", "Agent: a name, a file or code; or --ckpt RUN.")


def tiny() -> EvalConfig:
    """Return an evaluation that ends in seconds: a quick look that everything works."""
    return EvalConfig(agent="random", games="pong,breakout", episodes=2, max_frames=2_000)


EVAL_PRESETS = {"tiny": tiny}


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchConfig(Seeded):
    """Settings of `mlscale atari watch`."""

    agent: str = opt(
        "",
        help="Agent: a name, module:factory, a training run, a .pt2, .zip or .cleanrl_model file.",
        metavar="NAME|FILE|CODE",
    )
    ckpt: Path | None = opt(None, help="Training run whose newest checkpoint plays.", metavar="RUN")
    game: str = opt("", help="The game to play; the agent's, where it covers only one.")
    protocol: ProtocolName = opt("saber", help="Conditions an episode is played under.")
    fire: bool | None = opt(
        None, help="Press FIRE after resets and lost lives; by default as in training."
    )
    deterministic: bool = opt(
        False, help="Take a policy's best action always, in place of sampling.", flag=False
    )
    max_frames: int = opt(
        FIVE_MINUTES_FRAMES, help="Frames (60 a second) after which the episode is cut off.", ge=4
    )
    format: Literal["mp4", "gif"] = opt("mp4", help="Kind of film; mp4 needs the extra video.")
    trust: bool = opt(False, help="Open agent files that may run code when loaded.")

    def __post_init__(self) -> None:
        """Check the settings."""
        check_fields(self)
        if not self.agent and not self.ckpt:
            raise UserError("--agent is required", "Agent: a name, a file or code; or --ckpt RUN.")
