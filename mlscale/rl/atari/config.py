"""Configs of the `mlscale atari` commands. Imported by `--help`, so standard library only."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from mlscale.core.config.base import SeededConfig
from mlscale.core.config.fields import opt
from mlscale.core.config.options import device_option, encoding_option, resamples_option
from mlscale.core.config.validation import validate_fields
from mlscale.core.engine.config import (
    EngineName,
    engine_option,
    heartbeat_timeout_option,
    workers_option,
)
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import check_device_name
from mlscale.rl.atari.observations import parse_observation

MetricChoice = Literal["hwr", "hns", "saber", "all"]
SaberClipChoice = Literal["upper", "both"]
RecordTieChoice = Literal["count", "strict"]
IntervalChoice = Literal["t", "percentile"]
CheckpointChoice = Literal["last", "best", "all"]
ProtocolName = Literal["saber", "machado", "nature", "atari100k", "v5"]
EvalProtocolName = Literal["saber", "machado", "nature", "atari100k", "v5", "env"]

DEFAULT_RECORD_LIST = "saber-2019"
GAME_FILTER_HELP = (
    "Games to score: atari57, atari100k, atari5, comma-separated names, or common (games shared "
    "by all agents). Default: all games with scores. A single game also names that of a log whose "
    "path does not, and a list gives the column order of runs x games arrays."
)
RECORDS_HELP = "World record list: saber-2019, or a file with the columns game,record."
AGENT_HELP = (
    "Agent to run: a registered name, FILE.py:factory or module:factory, a training run directory, "
    "or a .pt, .pth, .pt2, .zip or .cleanrl_model file."
)
ENV_HELP = (
    'Your function from a game\'s name, such as "Pong", to the wrapped environment in which the '
    "agent acts. Default: mlscale's own preprocessing."
)
PROTOCOL_HELP = "Evaluation protocol, which sets sticky actions, the action set and episode limits."
FIRE_OPTION_HELP = (
    "Press FIRE for the agent after each reset and lost life. Default: match the agent's training."
)
OBSERVATION_HELP = (
    "The agent's input: grayscale, rgb or ram, optionally with its shape, e.g. rgb:3x64x64. "
    "rec709 gives the gray levels of Gymnasium's GrayscaleObservation. "
    "Default: declared by the agent or inferred from its file, otherwise grayscale:4x84x84."
)
DETERMINISTIC_HELP = "Use greedy actions for a Stable-Baselines3 or CleanRL policy."
TRUST_OPTION_HELP = "Allow loading agent files that can execute arbitrary code."
FIVE_MINUTES_FRAMES = 18_000
DEFAULT_NUM_ENVS = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoringOptions(SeededConfig):
    """Options shared by all commands that compute normalized scores.

    They do not affect episodes, so a finished evaluation can be rescored with different values.
    """

    metric: MetricChoice = opt(
        "hwr",
        help=(
            "Normalized score shown in tables and figures: hwr (human world record), hns "
            "(average human), saber (hwr capped at 200%), or all."
        ),
        may_change=True,
    )
    records: str = opt(
        DEFAULT_RECORD_LIST,
        help=RECORDS_HELP,
        metavar="NAME|FILE",
        may_change=True,
    )
    encoding: str | None = encoding_option()
    saber_clip: SaberClipChoice = opt(
        "upper",
        help="SABER score clipping: upper caps it at 200%; both also clips negative scores to 0.",
        section="Scoring",
        may_change=True,
    )
    ties: RecordTieChoice = opt(
        "count",
        help="Whether tying a world record counts as breaking it (count) or not (strict).",
        section="Scoring",
        may_change=True,
    )
    interval_method: IntervalChoice = opt(
        "t",
        help=(
            "Confidence intervals over seeds: t (t-intervals, and a Mann-Whitney test for P(X > Y))"
            " or percentile (the bootstrap of rliable, which is too narrow with few seeds)."
        ),
        section="Scoring",
        may_change=True,
    )
    resamples: int = resamples_option(le=1_000_000, section="Scoring", may_change=True)
    report: bool = opt(
        True,
        help="Write report.html and export its figures and tables.",
        section="Scoring",
        may_change=True,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class GamesConfig(SeededConfig):
    """Config of `mlscale atari games`."""

    games: str = opt(
        "atari57",
        help="Games to list: atari57, atari100k, atari5, or comma-separated names.",
        metavar="GAMES",
    )
    records: str = opt(DEFAULT_RECORD_LIST, help=RECORDS_HELP, metavar="NAME|FILE")
    encoding: str | None = encoding_option()


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentsConfig(SeededConfig):
    """Config of `mlscale atari agents`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreFileOptions(ScoringOptions):
    """Options of the commands that read score files."""

    score_column: str = opt(
        "", help="Column or TensorBoard tag with the raw scores. Default: inferred.", metavar="NAME"
    )
    human_normalized: bool | None = opt(
        None,
        help=(
            "Whether the scores in files are already human-normalized, with the human at 1. "
            "Default: they are raw, but the command asks if they look normalized."
        ),
        may_change=True,
    )
    ignore_columns: str = opt(
        "",
        help="Comma-separated columns or config keys in which pooled seeds may differ.",
        metavar="NAMES",
    )
    last_episodes: int | None = opt(
        None,
        help=(
            "Number of final episodes that are averaged into a run's score; 0 averages all. "
            "Default: for training episodes, those in the last 10% of the steps, at least 5 and at "
            "most 100, and none from the first half; for an evaluation, all."
        ),
        ge=0,
        le=10**9,
    )
    frame_skip: int | None = opt(
        None,
        help=(
            "Emulator frames per step in a training log: 1 if its steps already count frames. "
            "Default: from the environment ID for the logs of known libraries, otherwise unknown."
        ),
        ge=1,
        le=1_000,
    )
    frames_per_iteration: int | None = opt(
        None,
        help="Emulator frames per iteration in a training log. Default: unknown; 1M for Dopamine.",
        ge=1,
        le=10**10,
    )
    table: int | None = opt(
        None, help="Score table to read if a Markdown file has several, from 1.", ge=1, le=10_000
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreConfig(ScoreFileOptions):
    """Config of `mlscale atari score`."""

    file: Path = opt(
        help="Score table, training log, or directory of either. Use - for standard input.",
        argument=True,
    )
    games: str = opt("", help=GAME_FILTER_HELP, metavar="GAMES")
    merge_as: str = opt(
        "",
        help=(
            "Score all runs as the seeds of one agent with this name. In a directory with "
            "evaluations, only those are merged."
        ),
        metavar="NAME",
    )
    training_seeds: tuple[str, ...] = opt(
        (),
        help=(
            "Comma-separated training seeds of the evaluations that --merge-as combines. DIR is a "
            "run directory or its name, and may contain *. Default: as recorded, or from "
            "their paths."
        ),
        metavar="DIR=SEED",
    )

    def __post_init__(self) -> None:
        """Validate the fields and the training seeds."""
        validate_fields(self)
        if self.parse_training_seeds() and not self.merge_as:
            raise UserError("--training-seeds requires --merge-as", "add --merge-as NAME")

    def parse_training_seeds(self) -> dict[str, int]:
        """Return the seeds of `--training-seeds` by the name of the evaluation.

        Raises:
            UserError: An entry is malformed or repeated.
        """
        seeds: dict[str, int] = {}
        for entry in self.training_seeds:
            name, _, seed = entry.rpartition("=")
            if not name or not seed.isdecimal() or name in seeds:
                raise UserError(
                    f"--training-seeds: invalid or repeated entry {entry!r}",
                    "name each evaluation once, e.g. --training-seeds pong_a=1,pong_b=2",
                )
            seeds[name] = int(seed)
        return seeds


@dataclass(frozen=True, slots=True, kw_only=True)
class CompareConfig(ScoreFileOptions):
    """Config of `mlscale atari compare`."""

    agents: tuple[str, ...] = opt(
        help=(
            "Agents to compare: bundled or published agent names, score tables, or run directories "
            "of `atari eval` or `atari score`. Use LABEL=NAME to rename one."
        ),
        argument=True,
    )
    games: str = opt(
        "",
        help=(
            f"{GAME_FILTER_HELP} Next to your own agents, published and bundled ones default to "
            "the games of yours."
        ),
        metavar="GAMES",
    )

    def __post_init__(self) -> None:
        """Validate the fields and reject duplicate agents."""
        validate_fields(self)
        if len(set(self.agents)) != len(self.agents):
            duplicate = next(name for name in self.agents if self.agents.count(name) > 1)
            raise UserError(f"agent {duplicate!r} is listed twice", "list each agent once")


@dataclass(frozen=True, slots=True, kw_only=True)
class EvalConfig(ScoringOptions):
    """Config of `mlscale atari eval`."""

    agent: str = opt(
        "",
        help=f"{AGENT_HELP} A directory of such files is one agent. With --env: FILE.py:NAME of a "
        "function from an observation to an action, or of an object with state, or a "
        "Stable-Baselines3 zip.",
        metavar="NAME|FILE|CODE",
        section="Agent",
    )
    env: str = opt(
        "",
        help=ENV_HELP,
        metavar="FILE.py:FUNCTION",
        section="Agent",
    )
    select_checkpoint: CheckpointChoice = opt(
        "last",
        help="Checkpoint of each training run in a directory of files. all adds a learning curve.",
        section="Agent",
    )
    ckpt: tuple[Path, ...] = opt(
        (),
        help=(
            "Comma-separated directories of training runs or studies. The latest checkpoint of "
            "every agent, game and training seed is evaluated; --agent selects one agent."
        ),
        metavar="RUN[,RUN]",
        may_change=True,  # weights are identified by their hash, not their path
        section="Agent",
    )
    observation: str = opt("", help=OBSERVATION_HELP, metavar="KIND[:SHAPE]", section="Agent")
    games: str = opt(
        "",
        help=(
            "Games to evaluate: all (atari57), atari100k, atari5, records, or comma-separated "
            "names. Default: eight games for dqn and dqn_mbe, the games of the checkpoints in "
            "--ckpt, otherwise all that the agent supports."
        ),
        section="Episodes",
    )
    protocol: EvalProtocolName = opt(
        "saber",
        help=f"{PROTOCOL_HELP} With --env, the default is env, which keeps its settings.",
        section="Episodes",
    )
    fire: bool | None = opt(None, help=FIRE_OPTION_HELP, section="Episodes")
    deterministic: bool = opt(False, help=DETERMINISTIC_HELP, flag=False)
    episodes: int = opt(
        5, help="Number of episodes per game and seed.", ge=1, may_change=True, section="Episodes"
    )
    seeds: int = opt(
        1,
        help="Number of evaluation seeds. Confidence intervals require at least three.",
        ge=1,
        may_change=True,
        section="Episodes",
    )
    max_frames: int | None = opt(
        None,
        help="Maximum emulator frames per episode. Default: the protocol's limit.",
        ge=4,
        section="Episodes",
    )
    frame_skip: int | None = opt(
        None,
        help="Emulator frames per action, as in the agent's training. Default: the protocol's 4.",
        ge=2,
        le=64,
        section="Episodes",
    )
    stop_at_record: float | None = opt(
        None,
        help=(
            "End an episode once its score exceeds this multiple of the world record, which makes "
            "the score a lower bound."
        ),
        gt=0,
        metavar="MULTIPLE",
        section="Episodes",
    )
    num_envs: int = opt(
        DEFAULT_NUM_ENVS,
        help="Number of parallel environments per evaluation job.",
        ge=1,
        le=1024,
        may_change=True,
        section="Execution",
    )
    engine: EngineName = engine_option(section="Execution")
    workers: int | None = workers_option(
        help="Number of worker processes. Default: one per CUDA GPU or CPU core.",
        section="Execution",
    )
    timeout: float = heartbeat_timeout_option(120.0)
    device: str = device_option(
        help=(
            "Device for policy inference: auto, cpu, cuda, cuda:N or mps. "
            "For the bundled agents, auto is the CPU."
        ),
        section="Execution",
    )
    trust: bool = opt(False, help=TRUST_OPTION_HELP, may_change=True, section="Agent")

    def __post_init__(self) -> None:
        """Validate the fields and require an agent or a checkpoint."""
        validate_fields(self)
        check_device_name(self.device)
        parse_observation(self.observation)
        if not self.agent and not self.ckpt:
            raise UserError("--agent is required", "pass --agent NAME|FILE|CODE or --ckpt RUN")
        _check_env_options(self, has_ckpt=bool(self.ckpt), frame_skip=self.frame_skip)


def _check_env_options(
    config: EvalConfig | WatchConfig, *, has_ckpt: bool, frame_skip: int | None = None
) -> None:
    if config.protocol == "env" and not config.env:
        raise UserError("--protocol env requires --env", "add --env FILE.py:make_env")
    is_given = {
        "--ckpt": has_ckpt,
        "--observation": bool(config.observation),
        "--frame-skip": frame_skip is not None,
        "--fire" if config.fire else "--no-fire": config.fire is not None,
    }
    if config.env and (flag := next((flag for flag in is_given if is_given[flag]), None)):
        raise UserError(
            f"{flag} does not apply with --env, whose wrappers do the preprocessing", f"omit {flag}"
        )


def make_tiny_eval_config() -> EvalConfig:
    """Return the "tiny" evaluation preset, a smoke test that finishes in seconds."""
    return EvalConfig(agent="random", games="pong,breakout", episodes=2, max_frames=2_000)


EVAL_PRESETS = {"tiny": make_tiny_eval_config}


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchConfig(SeededConfig):
    """Config of `mlscale atari watch`."""

    agent: str = opt("", help=AGENT_HELP, metavar="NAME|FILE|CODE")
    env: str = opt("", help=ENV_HELP, metavar="FILE.py:FUNCTION")
    ckpt: Path | None = opt(
        None,
        help="Training run whose latest checkpoint is used, or with --episode, an evaluation.",
        metavar="RUN",
    )
    episode: str = opt(
        "",
        help=(
            "Episode of the evaluation in --ckpt to play again, under its protocol and limits. N "
            "counts a game's episodes from 0, seed by seed. It must get its stored score."
        ),
        metavar="best|worst|N",
    )
    observation: str = opt("", help=OBSERVATION_HELP, metavar="KIND[:SHAPE]")
    game: str = opt("", help="Game to play. Optional if the agent supports only one game.")
    protocol: EvalProtocolName = opt(
        "saber", help=f"{PROTOCOL_HELP} With --env, the default is env, which keeps its settings."
    )
    fire: bool | None = opt(None, help=FIRE_OPTION_HELP)
    deterministic: bool = opt(False, help=DETERMINISTIC_HELP, flag=False)
    max_frames: int = opt(
        FIVE_MINUTES_FRAMES, help="Maximum episode length in emulator frames (60 per second).", ge=4
    )
    format: Literal["mp4", "gif"] = opt("mp4", help="Video format. mp4 requires the 'video' extra.")
    trust: bool = opt(False, help=TRUST_OPTION_HELP)

    def __post_init__(self) -> None:
        """Validate the fields and require an agent or a checkpoint."""
        validate_fields(self)
        parse_observation(self.observation)
        if not self.agent and not self.ckpt:
            raise UserError("--agent is required", "pass --agent NAME|FILE|CODE or --ckpt RUN")
        _check_env_options(self, has_ckpt=self.ckpt is not None and not self.episode)
        if self.episode:
            self._check_episode()

    def _check_episode(self) -> None:
        if self.episode not in ("best", "worst") and not self.episode.isdecimal():
            raise UserError(f"invalid --episode {self.episode!r}", "pass best, worst or a number")
        if self.ckpt is None:
            raise UserError("--episode requires --ckpt", "pass the directory of an evaluation")
        is_given = {
            "--observation": bool(self.observation),
            "--protocol": self.protocol not in ("saber", "env"),
            "--fire" if self.fire else "--no-fire": self.fire is not None,
            "--max-frames": self.max_frames != FIVE_MINUTES_FRAMES,
        }
        if flag := next((flag for flag in is_given if is_given[flag]), None):
            raise UserError(
                f"{flag} does not apply with --episode, which uses the evaluation's settings",
                f"omit {flag}",
            )
