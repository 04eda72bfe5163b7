"""The result of the study: how each share-out of the batch learned, and which learned best."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.comparison import BETTER, INTERVAL_METHOD, by_seed, difference, over_seeds, side
from mlscale.core.results import Metric, Result

if TYPE_CHECKING:
    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.rl.walk.config import StudyConfig

LAST_UPDATES = 5
Row = dict[str, Any]


def compare(config: StudyConfig, run: Run, *, status: Status) -> Result:
    """Compare the numbers of robots over the training runs that are complete.

    Args:
        config: The study.
        run: Holds the records; takes the report.
        status: "failed" when some training runs are missing.
    """
    rows = [_row(robots, config, run) for robots in config.split]
    rows = [row for row in rows if row["seeds"]]
    if rows:
        best = max(rows, key=lambda row: row["exploring"]["mean"])
        for row in rows:
            row.update(_against(row, best))
    metrics = {
        f"{row['robots']}x{row['steps']}/tracking": Metric(
            row["exploring"]["mean"], "of 1", len(row["seeds"]), row["exploring"]["ci95"]
        )
        for row in rows
    }
    result = Result(
        study=run.study,
        metrics=metrics,
        protocol={
            "batch": config.batch,
            "samples": config.samples,
            "seeds": config.seeds,
            "tracking": f"while exploring, mean of the last {LAST_UPDATES} updates",
            "without_noise": "of a command of 0.5 m/s; 0 of robots that fall, as many do after so "
            "short a training",
            "interval": INTERVAL_METHOD,
        },
        tables={"splits": rows},
        status=status,
    )
    if run.path is not None and rows:
        from mlscale.rl.walk.study.report import write_report

        write_report(run, result)
    return result


def _row(robots: int, config: StudyConfig, run: Run) -> Row:
    """Return the seeds, measures and learning curve of a number of robots."""
    ended: dict[int, Row] = {}
    curves: dict[int, list[Row]] = {}
    for record in run.records:
        if record["robots"] == robots and record["seed"] < config.seed + config.seeds:
            if "outcome" in record:
                ended[record["seed"]] = record
            else:
                curves.setdefault(record["seed"], []).append(record)
    row: Row = {"robots": robots, "steps": config.batch // robots, "seeds": sorted(ended)}
    if not ended:
        return row
    for name in ("final_tracking", "fell", "cpu_s"):
        row[name] = over_seeds([ended[seed][name] for seed in row["seeds"]])
    own = [curves[seed] for seed in row["seeds"]]
    row["exploring"] = over_seeds(
        [float(np.mean([one["tracking"] for one in curve[-LAST_UPDATES:]])) for curve in own]
    )
    row["curve"] = {
        "step": [record["step"] for record in own[0]],
        "tracking": np.mean([[one["tracking"] for one in curve] for curve in own], axis=0).tolist(),
    }
    return row


def _against(row: Row, best: Row) -> Row:
    """Return the difference to the best, seed by seed, and whether it is one."""
    if row is best:
        return {"against_best": None, "verdict": "best mean"}
    found = difference(
        by_seed(row["seeds"], row["exploring"]), by_seed(best["seeds"], best["exploring"])
    )
    return {"against_best": found, "verdict": BETTER[side(found["ci95"] if found else None)]}
