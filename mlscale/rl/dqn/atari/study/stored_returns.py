"""Load the returns of a stored `atari study` run with today's training window."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from mlscale.core.runs.metrics_log import read_records
from mlscale.core.runs.run import Run
from mlscale.rl.dqn.atari.returns import make_return_records
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig


def update_stored_returns(config: AtariStudyConfig, steps: Sequence[int], run: Run) -> None:
    """Average the episodes of training runs again if an earlier release had another window.

    The stored seeds could otherwise not be pooled with added ones.
    """
    stored = {_identify(record): record for record in run.records}
    for (agent, game, seed, _), summary in stored.items():
        if "outcome" not in summary or summary["frames"] != config.frames or run.path is None:
            continue
        log = run.path / config.get_run_name(agent, game, seed) / "metrics.jsonl"
        episodes = read_records(log) if log.is_file() else []
        if not episodes:
            continue
        names = {"agent": agent, "game": game, "seed": seed}
        records = [names | record for record in make_return_records(episodes, steps, config.frames)]
        if any(_get_return(x) != _get_return(stored.get(_identify(x), {})) for x in records):
            for record in records:
                run.log(record)


def _identify(record: Mapping[str, Any]) -> tuple[Any, ...]:
    return tuple(map(record.get, ("agent", "game", "seed", "step")))


def _get_return(record: Mapping[str, Any]) -> Any:
    return record.get("return", record.get("final_return"))
