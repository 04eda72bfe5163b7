"""The result of a study: each batch size beside a small one, and what batches cost.

Shape letters: N batch sizes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.core.comparison import by_seed, difference, over_seeds
from mlscale.core.report.numbers import counted, fixed
from mlscale.core.results import Metric, Result

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.rl.qd.config import StudyConfig

REFERENCE = 256
MARGIN = 0.01
"""Archives whose QD-scores differ by less are the same."""
FEW_GENERATIONS = 20
FIXED_SHARE = 0.1
"""Of a generation's time, below which fixed costs no longer matter."""
VERDICTS = {"same": "same within 1 %", "differs": "differs", "open": "not told apart"}


class Costs(NamedTuple):
    """What a generation of B solutions takes: fixed_s + B * each_s."""

    fixed_s: float
    each_s: float

    @property
    def enough(self) -> int | None:
        """The batch from which fixed costs are less than a tenth; None where nothing tells."""
        if self.each_s <= 0 or self.fixed_s <= 0:
            return None
        return round((1 / FIXED_SHARE - 1) * self.fixed_s / self.each_s)


def compare(config: StudyConfig, run: Run, *, status: Status) -> Result:
    """Compare batch sizes over the searches that are complete.

    Args:
        config: The study.
        run: Holds the records; takes the page.
        status: "failed" when some searches are missing.
    """
    reference = REFERENCE if REFERENCE in config.batches else min(config.batches)
    last = {
        (record["batch"], record["seed"]): record
        for record in run.records
        if "outcome" in record
        and config.seed <= int(record["seed"]) < config.seed + config.seeds
        and record["step"] == config.evaluations
    }
    batches = [batch for batch in sorted(config.batches) if any(key[0] == batch for key in last)]
    finished = {
        batch: {seed: one for (own, seed), one in sorted(last.items()) if own == batch}
        for batch in batches
    }
    rows = [_row(batch, finished[batch], finished.get(reference, {})) for batch in batches]
    costs = fit_costs(batches, [row["seconds"] / config.evaluations for row in rows])
    result = Result(
        study=run.study,
        metrics={
            f"batch_{row['batch']}/qd_score": Metric(
                row["qd_score"]["mean"], "QD-score", row["seeds"], row["qd_score"]["ci95"]
            )
            for row in rows
        },
        protocol={
            "task": "arm",
            "search": "map-elites",
            "evaluations": config.evaluations,
            "cells": config.cells,
            "start": config.start,
            "seeds": config.seeds,
            "compared_with": f"batch {reference:,}",
            "same": "the 95 % interval of the mean difference over seeds lies within 1 %",
            "seconds": "CPU time" if run.device == "cpu" else "wall time",
        },
        tables={
            "batches": rows,
            "costs": {**costs._asdict(), "enough": costs.enough} if costs else None,
            "verdict": verdict(rows, reference, costs),
        },
        status=status,
    )
    if config.report and run.path is not None and rows:
        from mlscale.rl.qd.study.report import write_report

        write_report(run, result)
    return result


def _row(
    batch: int, mine: Mapping[int, Mapping[str, Any]], others: Mapping[int, Mapping[str, Any]]
) -> dict[str, Any]:
    """Return what searches with one batch size came to, and how that differs from others."""
    scores, theirs = (
        by_seed(list(found), over_seeds([one["qd_score"] for one in found.values()]))
        for found in (mine, others)
    )
    apart = difference(scores, theirs) if mine is not others else None
    ends = None
    if apart and apart["ci95"]:
        usual = float(np.mean([theirs[seed] for seed in apart["seeds"]]))
        ends = [end / usual for end in apart["ci95"]]
    return {
        "batch": batch,
        "generations": next(iter(mine.values()))["generation"],
        "seeds": len(mine),
        "qd_score": over_seeds(list(scores.values())),
        "coverage": over_seeds([one["coverage"] for one in mine.values()]),
        "difference": ends,
        "verdict": "" if mine is others else judge(ends),
        "seconds": float(np.median([one["seconds"] for one in mine.values()])),
    }


def judge(ends: Sequence[float] | None) -> str:
    """Return what an interval of relative differences shows.

    An interval inside the margin shows sameness, which no test of difference can. One outside zero
    that is not inside the margin shows a difference.
    """
    if ends is None:
        return "open"
    low, high = ends
    if low > -MARGIN and high < MARGIN:
        return "same"
    return "differs" if low > 0 or high < 0 else "open"


def fit_costs(batches: Sequence[int], seconds_each: Sequence[float]) -> Costs | None:
    """Return fixed and single costs that explain the time of an evaluation at each batch size.

    Args:
        batches: (N,) sizes.
        seconds_each: (N,) time of an evaluation; errors are relative to it.
    """
    if len(batches) < 2 or min(seconds_each) <= 0:
        return None
    time_N = np.array(seconds_each)
    parts_N2 = np.stack([1 / np.array(batches), np.ones(len(batches))], axis=1) / time_N[:, None]
    fixed_s, each_s = np.linalg.lstsq(parts_N2, np.ones(len(batches)), rcond=None)[0]
    return Costs(float(fixed_s), float(each_s))


def verdict(
    rows: Sequence[Mapping[str, Any]], reference: int, costs: Costs | None
) -> dict[str, str]:
    """Return in sentences which batches find the same, which do not and why, and what they cost."""
    found = {}
    for kind, title in VERDICTS.items():
        batches = [f"{row['batch']:,}" for row in rows if row["verdict"] == kind]
        if batches and kind != "differs":
            found[title] = f"Batches of {', '.join(batches)} beside batches of {reference:,}."
    for row in rows:
        if row["verdict"] != "differs":
            continue
        low, high = (fixed(100 * end, 1) for end in row["difference"])
        text = f"The QD-score differs by {low} to {high} % from that of batches of {reference:,}"
        if row["generations"] < FEW_GENERATIONS:
            text += (
                f": the evaluations make {counted(row['generations'], 'generation')}, and "
                "solutions improve from one generation to the next"
            )
        found[f"batches of {row['batch']:,}"] = f"{text}."
    if costs and costs.enough:
        found["fixed costs"] = (
            f"Less than a tenth of the time from batches of about "
            f"{float(f'{costs.enough:.2g}'):,.0f} on."
        )
    return found
