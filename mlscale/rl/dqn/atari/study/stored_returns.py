"""Load the returns of a stored `atari study` run with today's training window."""

from __future__ import annotations

from collections.abc import Sequence

from mlscale.core.runs.metrics_log import read_records
from mlscale.core.runs.run import Run
from mlscale.rl.atari.training_window import MIN_WINDOW_EPISODES
from mlscale.rl.dqn.atari.returns import make_return_records
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig


def update_stored_returns(config: AtariStudyConfig, steps: Sequence[int], run: Run) -> None:
    """Average the episodes of training runs again if 0.6.0 or earlier summarized them.

    Their summaries lack `final_episodes`, and have another window than those of added seeds.
    """
    summaries = {
        (record["agent"], record["game"], record["seed"]): record
        for record in run.records
        if "outcome" in record and record["frames"] == config.frames
    }
    for (agent, game, seed), summary in summaries.items():
        if "final_episodes" in summary or run.path is None:
            continue
        log = run.path / config.get_run_name(agent, game, seed) / "metrics.jsonl"
        episodes = read_records(log) if log.is_file() else []
        if len(episodes) > MIN_WINDOW_EPISODES:  # With fewer, every window has all of them.
            for record in make_return_records(episodes, steps, config.frames):
                run.log({"agent": agent, "game": game, "seed": seed} | record)
