"""Read the completed evaluations of trained weights, for the manifest of the bundled agents."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from atari_manifest.command_line import build_command_line
from mlscale.core.errors import UserError
from mlscale.core.runs.stored import StoredRun, read_run
from mlscale.core.statistics.intervals import mean_interval
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.emulator_build import read_build
from mlscale.rl.atari.evaluated_weights import get_policy_id

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path


EVAL_SCORE_SETTINGS = ("protocol", "episodes", "seeds", "seed", "num_envs", "stop_at_record")
"""The evaluation settings that affect the scores, besides the agent and the game."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GameEvaluation:
    """The episodes of one game in a completed evaluation run.

    Args:
        stored: The evaluation run.
        game: ROM ID.
        sha256: SHA-256 of the evaluated weights.
        scores_E: (E,) scores of all episodes of all seeds.
        num_stopped: Number of episodes that `--stop-at-record` ended. If there are any, the mean
            score is a lower bound.
    """

    stored: StoredRun
    game: str
    sha256: str
    scores_E: NDArray[np.float64]
    num_stopped: int = 0

    def to_manifest_entry(self, agent: str) -> dict[str, Any]:
        """Build the manifest's evaluation entry: score, confidence interval and settings."""
        config = self.stored.config
        environment = self.stored.result["environment"]
        settings = {name: config[name] for name in EVAL_SCORE_SETTINGS if name in config}
        replayed = EvalConfig(agent=agent, games=self.game, **settings)
        mean, ci95 = compute_mean_score(self.scores_E)
        return {
            "command": build_command_line("mlscale atari eval", replayed),
            **{name: environment[name] for name in ("git", "dirty", "mlscale", "torch")},
            "emulator": read_build(self.stored.path),
            "protocol": config["protocol"],
            "mean": mean,
            "ci95": ci95,
            "interval": "95% t-interval over episodes",
            "episodes": self.scores_E.size,
            "stopped_episodes": self.num_stopped,
            "seeds": config["seeds"],
        }


def compute_mean_score(scores_E: NDArray[np.float64]) -> tuple[float, list[float] | None]:
    """Return the mean of a policy's episode scores (E,) and its 95% t-interval over episodes.

    The interval measures the uncertainty of this policy's score, not variation between training
    runs.
    """
    ci95 = mean_interval(scores_E)
    return float(scores_E.mean()), list(ci95) if ci95 else None


def read_evaluations(path: Path) -> list[GameEvaluation]:
    """Read the per-game results of a completed evaluation of trained weights.

    Raises:
        UserError: The run is not such an evaluation, is incomplete, or used `--max-frames`.
    """
    stored = read_run(path)
    if stored.study != "atari.eval":
        raise UserError(f"{path} is a run of {stored.study}, expected atari.eval")
    if stored.status != "complete":
        raise UserError(f"evaluation {path} is not complete: its status is {stored.status}")
    weights = stored.result["protocol"].get("weights")
    if not weights:
        raise UserError(f"{path} does not record which weights it evaluated")
    if stored.config["max_frames"] is not None:
        raise UserError(
            f"{path} has episodes truncated by --max-frames {stored.config['max_frames']}"
        )
    records = stored.read_records()
    evaluations = []
    for game, weight_info in weights.items():
        episodes = _collect_episodes(records, game, get_policy_id(weight_info["sha256"]), stored)
        evaluations.append(
            GameEvaluation(
                stored=stored,
                game=game,
                sha256=weight_info["sha256"],
                scores_E=np.array([episode["score"] for episode in episodes], dtype=np.float64),
                num_stopped=sum(episode.get("end") == "score cap" for episode in episodes),
            )
        )
    return evaluations


def _collect_episodes(
    records: list[dict[str, Any]], game: str, policy: str, stored: StoredRun
) -> list[dict[str, Any]]:
    config: Mapping[str, Any] = stored.config
    seeds = range(config["seed"], config["seed"] + config["seeds"])
    episodes = {
        (record["seed"], record["episode"]): record
        for record in records
        if record["game"] == game
        and record.get("policy", policy) == policy  # The directory may have other weights' too.
        and record["seed"] in seeds
        and record["episode"] < config["episodes"]
    }
    if len(episodes) != config["seeds"] * config["episodes"]:
        raise UserError(f"evaluation {stored.path} is missing episodes of {game}")
    return [episodes[key] for key in sorted(episodes)]
