"""Read the agents of a finished `atari eval`, `atari score` or `atari compare` run."""

from __future__ import annotations

import csv
import io
from collections import Counter
from collections.abc import Mapping
from typing import Any, cast

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.runs.stored import CORRUPT_RUN_HINT, StoredRun
from mlscale.core.user_code.trust import format_resume_command
from mlscale.rl.atari.episode_record import GAME_OVER, SCORE_CAP, TRUNCATED
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.episode_columns import decode_episodes
from mlscale.rl.atari.metrics.rows import AgentScoreRow, GameScoreRow

SCORING_STUDIES = ("atari.eval", "atari.score", "atari.compare")
EPISODES_FILE = "scores.csv"
"""An evaluation's table with one row per episode."""

type ScoresBySeed = dict[int, list[float]]


def load_stored_agents(stored: StoredRun) -> list[AgentRuns]:
    """Load the agents of a run directory.

    Raises:
        UserError: The directory is not a completed run with the score of each seed.
    """
    path = stored.path
    if stored.study not in SCORING_STUDIES:
        hint = "pass published agents, score tables, or runs of `atari eval` or `atari score`"
        if stored.study in ("atari.study", "atari.train"):
            hint = f"run `mlscale atari eval --ckpt {path} --out DIR` first, and pass DIR"
        raise UserError(f"{path} is a run of {stored.study}, not an evaluation", hint)
    resume = format_resume_command(path, stored.config)
    if stored.status != "complete":
        raise UserError(
            f"the evaluation in {path} is not complete (status: {stored.status})",
            f"finish it with `{resume}`",
        )
    try:
        rows = [row for agent in stored.result["tables"]["agents"] for row in agent["games"]]
        if any("scores" not in row and row["seeds"] > 1 for row in rows):
            raise UserError(
                f"{path} does not list the score of each seed", f"score it again with `{resume}`"
            )
        has_records = all("episode_records" in row for row in rows)
        return read_result_agents(stored.result, {} if has_records else _read_episodes_file(stored))
    except (AttributeError, LookupError, OSError, TypeError, ValueError, csv.Error) as error:
        raise UserError(
            f"the scores in {path} are corrupt: {summarize_error(error)}", CORRUPT_RUN_HINT
        ) from None


def read_result_agents(
    result: Mapping[str, Any], listed: Mapping[tuple[str, str], ScoresBySeed] | None = None
) -> list[AgentRuns]:
    """Restore the agents of a result document, with the episodes behind their scores.

    Args:
        result: The content of `result.json`.
        listed: Episode scores by agent and game, for a result without `episode_records`. An only
            agent has the name "".
    """
    agents: list[AgentScoreRow] = result["tables"]["agents"]
    protocol = result["protocol"]
    restored = []
    for agent in agents:
        name = agent["agent"] if len(agents) > 1 else ""
        episodes = {}
        for row in agent["games"]:
            by_seed = (listed or {}).get((name, row["game"]), {})
            is_current = "episode_records" in row
            upgraded = row if is_current else _add_episode_records(row, agent, protocol, by_seed)
            episodes[row["game"]] = decode_episodes(upgraded)
        prefix = f"{name}: " if name else ""
        environments = (
            text for text in protocol.get("environments", ()) if text.startswith(prefix)
        )
        restored.append(
            AgentRuns(
                agent=agent["agent"],
                episodes=episodes,
                frames=agent["frames"],
                origin=str(agent["origin"]),
                caveats=tuple(agent["caveats"]),
                environment="; ".join(text.removeprefix(prefix) for text in environments),
                score_columns=tuple(agent.get("score_columns", ())),
                missing_games=tuple(agent.get("missing_games", ())),
            )
        )
    return restored


def _read_episodes_file(stored: StoredRun) -> dict[tuple[str, str], ScoresBySeed]:
    file = stored.path / EPISODES_FILE
    listed: dict[tuple[str, str], ScoresBySeed] = {}
    if stored.study == "atari.eval" and file.is_file():
        has_several_agents = len(stored.result["tables"]["agents"]) > 1
        for row in csv.DictReader(io.StringIO(file.read_text(encoding="utf-8-sig"))):
            key = row["agent"] if has_several_agents else "", row["game"]
            listed.setdefault(key, {}).setdefault(int(row["seed"]), []).append(float(row["score"]))
    return listed


def _add_episode_records(
    row: GameScoreRow, agent: AgentScoreRow, protocol: Mapping[str, Any], by_seed: ScoresBySeed
) -> GameScoreRow:
    """Complete a row of mlscale 0.6.0 or earlier, which only counts how the episodes ended."""
    upgraded: dict[str, Any] = {"scores": [row["score"]], **row}
    weights = protocol.get("weights", {}).get(row["game"], {})
    fields = {
        "protocol": protocol.get("name") if "ends" in row else None,
        "training_seed": weights.get("seed"),
        "train_frames": weights.get("frames", agent["frames"]),
    }
    if by_seed:
        upgraded["episode_scores"] = list(by_seed.values())
        fields["seed"] = [[seed] * len(scores) for seed, scores in by_seed.items()]
    if "episode_scores" in upgraded and "ends" in row:
        ends = Counter(row["ends"]).elements()
        if sum(row["ends"].values()) != sum(map(len, upgraded["episode_scores"])):
            raise ValueError(f"the result has another number of episodes of {row['game']}")
        fields["end"] = [[next(ends) for _ in run] for run in upgraded["episode_scores"]]
    elif row["game"] in agent.get("lower_bound_games", ()):
        fields["end"] = SCORE_CAP
    elif row.get("ends", {}).keys() - {GAME_OVER} or _has_uncounted_record(row):
        fields["end"] = TRUNCATED
    return cast(GameScoreRow, upgraded | {"episode_records": fields})


def _has_uncounted_record(row: GameScoreRow) -> bool:
    return (row["hwrns"] or 0) > 1 and not row["record_broken"]
