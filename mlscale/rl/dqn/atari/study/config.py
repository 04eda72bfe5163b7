"""Settings of `mlscale atari study`. Standard library only: `--help` imports this."""

from __future__ import annotations

import dataclasses
import functools
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.config import opt
from mlscale.core.engine.config import JobSettings
from mlscale.core.errors import UserError
from mlscale.rl.dqn.atari.config import ATARI_LEARN, AtariAgentConfig, AtariTrainConfig
from mlscale.rl.dqn.atari.presets import TRAIN_PRESETS, usual_preset
from mlscale.rl.dqn.config import AgentName, LearnerConfig

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


@dataclass(frozen=True, slots=True, kw_only=True)
class AtariStudyConfig(AtariAgentConfig, JobSettings):
    """Settings of `mlscale atari study`."""

    games: str = opt(
        help="atari57, atari100k, atari5, or names with commas.", metavar="GAMES", may_change=True
    )
    agents: tuple[AgentName, ...] = opt(("dqn_mbe",), help="Agents to train, with commas.")
    seeds: int = opt(
        3,
        help="Training runs of each agent on each game: seed, seed + 1, ...",
        ge=1,
        may_change=True,
    )
    beside: Path | None = opt(
        None,
        help="Learning curves to draw too: a file or folder that `atari score` reads.",
        metavar="PATH",
        may_change=True,
    )
    learn: LearnerConfig = opt(
        ATARI_LEARN, help="How values are learned from a replay.", flag=False
    )

    def __post_init__(self) -> None:
        """Check the settings."""
        AtariAgentConfig.__post_init__(self)
        if not self.agents or len(set(self.agents)) != len(self.agents):
            raise UserError("--agents must name one agent or more, each once")

    def name_of(self, agent: str, game: str, seed: int) -> str:
        """Return the name of a training run, which its folder has too."""
        return f"{game}-s{seed}" if len(self.agents) == 1 else f"{game}-{agent}-s{seed}"

    def training(self, agent: AgentName, game: str, seed: int) -> AtariTrainConfig:
        """Return the settings of a training run; `mlscale atari train` takes the same ones."""
        return AtariTrainConfig(**{**shared(self), "agent": agent, "game": game, "seed": seed})


def shared(config: AtariAgentConfig) -> dict[str, Any]:
    """Return the settings that a study shares with each of its training runs."""
    return {
        field.name: getattr(config, field.name) for field in dataclasses.fields(AtariAgentConfig)
    }


def _study_of(make: Callable[[], AtariTrainConfig]) -> AtariStudyConfig:
    training = make()
    return AtariStudyConfig(games=training.game, agents=(training.agent,), **shared(training))


def tiny() -> AtariStudyConfig:
    """Return a study that ends in a minute: games whose episodes are short, a quick look."""
    study = _study_of(TRAIN_PRESETS["tiny"])
    return dataclasses.replace(study, games="breakout,berzerk", seeds=2)


STUDY_PRESETS: dict[str, Callable[[], AtariStudyConfig]] = {
    name: functools.partial(_study_of, make) for name, make in TRAIN_PRESETS.items()
} | {"tiny": tiny}


def usual_study_preset(given: Mapping[str, Any]) -> str:
    """Return the preset that settings begin from where none is asked for.

    Args:
        given: The settings from a file and from flags.
    """
    needs_replay = "dqn_rnd" in given.get("agents", ())  # in their list, or in their text
    return usual_preset({**given, "agent": "dqn_rnd"} if needs_replay else given)
