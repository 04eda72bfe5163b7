"""The result of a study on games: returns and learning curves over seeds, agents compared."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

from mlscale.core.comparison import (
    BETTER,
    INTERVAL_METHOD,
    by_seed,
    curve_over_seeds,
    difference,
    over_seeds,
    side,
)
from mlscale.core.results import Metric, Result
from mlscale.rl.dqn.atari.config import FRAME_SKIP
from mlscale.rl.dqn.atari.study.job import curve_steps
from mlscale.rl.dqn.training.episodes import UNITS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from numpy.typing import ArrayLike

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.rl.dqn.atari.study.config import AtariStudyConfig

    Row = dict[str, Any]
    Records = Mapping[str, Sequence[Mapping[str, Any]]]


def trained_frames(records: Sequence[Mapping[str, Any]]) -> int:
    """Return the frames that a training run with these records was asked for and has had."""
    return max((int(one["frames"] or 0) for one in records if "outcome" in one), default=0)


def outcome(
    config: AtariStudyConfig,
    games: Sequence[str],
    records: Records,
    run: Run,
    *,
    status: Status,
    beside: Sequence[Row] = (),
) -> Result:
    """Sum up the training runs that are complete, and write the page.

    Args:
        config: The study.
        games: ROM ids.
        records: Of each training run, by its name.
        run: Takes notes and the page.
        status: "failed" when some training runs are missing.
        beside: Curves of other agents, from `read_curves`.
    """
    steps = curve_steps(config.steps).tolist()
    rows = [
        {"game": game, "agent": agent, **_summed(runs, steps)}
        for game, agent in itertools.product(games, config.agents)
        if (runs := _complete(config, agent, game, records, run))
    ]
    several = len(config.agents) > 1
    metrics = {
        f"{row['game']}/{row['agent']}" if several else row["game"]: Metric(
            row["final_return"]["mean"],
            UNITS["final_return"],
            len(row["seeds"]),
            row["final_return"]["ci95"],
        )
        for row in rows
    }
    result = Result(
        study=run.study,
        metrics=metrics,
        protocol={
            "agents": list(config.agents),
            "frames": config.frames,
            "seeds": config.seeds,
            "conditions": config.protocol,
            "returns": "game points of training episodes, exploratory actions included",
            "interval": INTERVAL_METHOD,
        },
        tables={
            "games": rows,
            "differences": _differences(rows),
            "curve_frames": [FRAME_SKIP * step for step in steps],
            "beside": list(beside),
        },
        status=status,
    )
    if rows:
        from mlscale.rl.dqn.atari.study.report import write_report

        write_report(run, result)
    return result


def _complete(
    config: AtariStudyConfig, agent: str, game: str, records: Records, run: Run
) -> dict[int, Sequence[Mapping[str, Any]]]:
    """Return the records of an agent's complete training runs on a game, by seed."""
    found = {}
    for seed in range(config.seed, config.seed + config.seeds):
        name = config.name_of(agent, game, seed)
        own = records[name]
        if trained_frames(own) != config.frames:
            continue
        if any("step" in record for record in own):
            found[seed] = own
        else:
            run.note(f"{name}: no episode ended within {config.frames:,} frames, so it is left out")
    return found


def _summed(runs: Mapping[int, Sequence[Mapping[str, Any]]], steps: Sequence[int]) -> Row:
    """Return the final returns of training runs and their mean curve, with intervals over seeds."""
    returns, curves = [], []
    for own in runs.values():
        returns.append([one["final_return"] for one in own if "outcome" in one][-1])
        by_step = {one["step"]: one["return"] for one in own if "step" in one}
        curves.append([by_step[step] for step in steps])
    return {
        "seeds": list(runs),
        "final_return": over_seeds(returns),
        "curve": summarize_curves(curves),
    }


def summarize_curves(curves_RK: ArrayLike) -> Row:
    """Return the mean of R curves and the interval at each of K points ([] for one seed)."""
    curve = curve_over_seeds(curves_RK)
    band = zip(curve["low"] or (), curve["high"] or (), strict=True)
    return {"mean": curve["mean"], "ci95": list(band)}


def _differences(rows: Sequence[Mapping[str, Any]]) -> list[Row]:
    """Return what each agent's final return is above that of those before it, paired by seed."""
    found = []
    for second, first in itertools.combinations(rows, 2):
        if first["game"] != second["game"]:
            continue
        paired = difference(
            *(by_seed(row["seeds"], row["final_return"]) for row in (first, second))
        )
        if paired is not None:
            found.append(
                {
                    "game": first["game"],
                    "first": first["agent"],
                    "second": second["agent"],
                    **paired,
                    "found": BETTER[side(paired["ci95"])],
                }
            )
    return found
