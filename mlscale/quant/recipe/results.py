"""From the records of a grid to its result: conditions side by side, seed by seed."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.comparison import INTERVAL_METHOD, by_seed, difference, over_seeds, spearman
from mlscale.core.environment import version_of
from mlscale.core.results import Metric, Result
from mlscale.quant.recipe.conditions import (
    FACTORS,
    Condition,
    axes,
    beside,
    condition_of,
    control,
    make_conditions,
)
from mlscale.quant.recipe.plan import learning_rate_sum, num_parameters
from mlscale.quant.recipe.quantities import (
    BY_SITE,
    DAMAGE,
    OUTLIERS,
    PAPERS,
    QUANTITIES,
    SHAPE,
    SITES,
    TRAINING,
)
from mlscale.quant.recipe.verdict import verdict

if TYPE_CHECKING:
    from collections.abc import Iterable

    from mlscale.core.comparison import Difference
    from mlscale.core.data.source import Source
    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.quant.recipe.config import RecipeConfig


HEADLINE = ("loss", "w8a8_change", "w8a8_kl", "w4_change", "w4_kl")
CONVENTIONS = {
    "W8A8": "int8 activations with a scale a token, int8 weights with a scale an output channel, "
    "rounded and multiplied in float32; the matrices of blocks alone",
    "W4": "4-bit weights with a scale an output channel, activations in float32",
    "change": "of the validation loss against the same weights in float32, relative",
    "KL": "sum p log(p / q) a position, p the same weights in float32, in nats, mean",
    "weight decay": "decoupled, of matrices and embeddings; gains and biases do not decay",
    "clipping": "of the norm of all gradients together",
    "dropout": "of embeddings, attention weights and the outputs of both halves of a block",
    "number format": "of weights, activations and gradients, beside a float32 master copy; losses "
    "are scaled in float16",
    "measured at": "the inputs of the blocks' matrices, float32 model; means over matrices",
    "token std": "population standard deviation over features, mean over tokens",
    "kurtosis": "per token: E[(x - mean)^4] / std^4 over features, mean over tokens; Gaussian 3",
    "crest": "max|x| / rms(x) of a token, mean over tokens",
    "outlier features": "25 % of the inputs of attention projections and first feed-forward "
    "matrices, 6 % of positions, mean share over sites; at |x| >= 6.0, at 4.2, or x > mean + 4 "
    "deviations of its token",
    "massive": "|x| > 100 and > 1,000 medians in what a block gives to the next",
    "difference": "to the condition with the same seed, so the same first weights and batches",
    "effects": "all pairs of conditions that differ in one factor alone, mean over pairs, then "
    "over seeds",
    "correlation": "Spearman's over conditions, of each seed; then the mean over seeds",
    "interval": f"{INTERVAL_METHOD}; not corrected for multiple comparisons",
}
"""What the numbers mean."""


def outcome(
    run: Run,
    config: RecipeConfig,
    *,
    source: Source,
    passes: float,
    status: Status,
) -> Result:
    """Return the result of a grid, and write its report.

    Args:
        run: Has the records and takes the report.
        config: The grid.
        source: The text.
        passes: Of a training run over the text.
        status: "failed" where some are missing.
    """
    rows = condition_rows(training_runs(run.records, config), config)
    effect_rows, correlated = effects(rows), correlations(rows)
    protocol: dict[str, Any] = {
        "parameters": num_parameters(config),
        "conditions": len(make_conditions(config)),
        "control": control(config).label,
        "seeds": config.seeds,
        "tokens_per_training": config.tokens,
        "passes": round(passes, 3),
        "sum_of_learning_rates": round(learning_rate_sum(config), 4),
        "model": "GPT-2 of transformers with GELU and an output head of its own",
        "transformers": version_of("transformers"),
        "data": source.to_json(),
        **CONVENTIONS,
    }
    metrics = {
        f"{row['label']}/{name}": Metric(
            row[name]["mean"], QUANTITIES[name].unit, len(row["seeds"]), row[name]["ci95"]
        )
        for row in rows
        for name in HEADLINE
        if row[name] is not None
    }
    result = Result(
        study=run.study,
        metrics=metrics,
        protocol=protocol,
        tables={
            "conditions": rows,
            "effects": effect_rows,
            "correlations": correlated,
            "verdict": verdict(rows, effect_rows, correlated),
        },
        status=status,
    )
    if config.report and run.path is not None and rows:
        from mlscale.quant.recipe.report import write_report

        write_report(run, result)
    return result


MEASURED = (
    *(name for name in QUANTITIES if name not in TRAINING),
    *(f"{name}/{site}" for name in BY_SITE for site in SITES.values()),
)
"""What the last record of a training run holds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingRun:
    """One training run.

    Args:
        condition: Its recipe.
        seed: Its seed.
        outcome: "trained", "diverged" or "unfinished".
        why: Of one that diverged.
        curve: Its records before the last, in order.
        last: Its last record.
    """

    condition: Condition
    seed: int
    outcome: str
    why: str
    curve: Sequence[Mapping[str, Any]]
    last: Mapping[str, Any]

    def measures(self) -> dict[str, float | None]:
        """Return what is measured of it, as in `QUANTITIES` and by site."""
        num_steps = sum(record["steps"] for record in self.curve)
        weighed = [record for record in self.curve if record["grad_norm"] is not None]
        counted = sum(record["steps"] - record["skipped"] for record in weighed)
        norms = sum(
            record["grad_norm"] * (record["steps"] - record["skipped"]) for record in weighed
        )
        return {
            **{name: self.last.get(name) for name in MEASURED},
            "clipped": sum(record["large"] for record in self.curve) / max(1, num_steps),
            "grad_norm": norms / counted if counted else None,
            "skipped": float(sum(record["skipped"] for record in self.curve)),
        }


def training_runs(records: Iterable[Mapping[str, Any]], config: RecipeConfig) -> list[TrainingRun]:
    """Return the training runs in a grid's records, in the order of its conditions."""
    curves: dict[tuple[Condition, int], dict[int, Mapping[str, Any]]] = {}
    lasts: dict[tuple[Condition, int], Mapping[str, Any]] = {}
    for record in records:
        key = condition_of(record), int(record["seed"])
        own = curves.setdefault(key, {})
        if "outcome" in record:
            lasts[key] = record
        else:
            own[record["step"]] = record
    order = {condition: place for place, condition in enumerate(make_conditions(config))}
    found = [
        TrainingRun(
            condition=condition,
            seed=seed,
            outcome=lasts.get((condition, seed), {}).get("outcome", "unfinished"),
            why=lasts.get((condition, seed), {}).get("why", ""),
            curve=[own[step] for step in sorted(own)],
            last=lasts.get((condition, seed), {}),
        )
        for (condition, seed), own in curves.items()
        if condition in order
    ]
    return sorted(found, key=lambda one: (order[one.condition], one.seed))


Row = dict[str, Any]
ALL = tuple(dict.fromkeys((*QUANTITIES, *MEASURED)))
COMPARED = ("loss", *DAMAGE, *PAPERS, *SHAPE, *OUTLIERS)
"""What is compared with the control, and of the levels of each factor."""
PREDICTORS = ("loss", *PAPERS, *SHAPE)
"""What is ranked beside damage."""
RANKED_DAMAGE = ("w8a8_kl", "w4_kl")
FEWEST_CONDITIONS = 4
"""With fewer, most rank correlations come about by chance."""


def condition_rows(runs: Sequence[TrainingRun], config: RecipeConfig) -> list[Row]:
    """Return a row for each condition: its measures with intervals, its curve of losses.

    Training runs that diverged or are unfinished are named, and count in no mean.
    """
    own_axes = axes(config)
    rows = []
    for condition in dict.fromkeys(one.condition for one in runs):
        own = [one for one in runs if one.condition == condition]
        done = [one for one in own if one.outcome == "trained"]
        measured = [one.measures() for one in done]
        rows.append(
            {
                **condition.to_dict(),
                "label": condition.label,
                "beside": beside(condition, control(config)),
                "is_control": condition == control(config),
                "axes": [name for name, members in own_axes.items() if condition in members],
                "seeds": [one.seed for one in done],
                "diverged": [one.seed for one in own if one.outcome == "diverged"],
                "why": [one.why for one in own if one.outcome == "diverged"],
                "unfinished": [one.seed for one in own if one.outcome == "unfinished"],
                **{name: over_seeds([one[name] for one in measured]) for name in ALL},
                "curve": _curve(done),
            }
        )
    base = next((row for row in rows if row["is_control"]), None)
    for row in rows:
        row["difference"] = (
            {name: _difference(row, base, name) for name in COMPARED}
            if base is not None and row is not base
            else {}
        )
    return rows


def _difference(row: Row, base: Row, measure: str) -> Difference | None:
    """Return a measure of one condition less that of another, paired by seed."""
    return difference(_by_seed(row, measure), _by_seed(base, measure))


def _by_seed(row: Row, measure: str) -> dict[int, float]:
    return by_seed(row["seeds"], row[measure])


def effects(rows: Sequence[Row]) -> list[Row]:
    """Return what each value of a factor does in place of the control's.

    All pairs of conditions that differ in nothing else are taken: of each seed their mean
    difference, then the mean over seeds.

    Returns:
        factor, level, reference (the control's value), pairs and, of each measure, what
        `mlscale.core.comparison.difference` returns.
    """
    base = next((condition_of(row) for row in rows if row["is_control"]), None)
    if base is None:
        return []
    found = []
    for factor in FACTORS:
        reference = getattr(base, factor)
        for value in dict.fromkeys(row[factor] for row in rows):
            pairs = _pairs(rows, factor, value, reference)
            if value != reference and pairs:
                found.append(
                    {
                        "factor": factor,
                        "level": value,
                        "reference": reference,
                        "pairs": len(pairs),
                        **{name: _mean_difference(pairs, name) for name in COMPARED},
                    }
                )
    return found


def _pairs(rows: Sequence[Row], factor: str, value: Any, reference: Any) -> list[tuple[Row, Row]]:
    """Return trained conditions with a value, each with its twin that has the reference's."""
    trained: Mapping[Condition, Row] = {condition_of(row): row for row in rows if row["seeds"]}
    found = []
    for condition, row in trained.items():
        twin = trained.get(dataclasses.replace(condition, **{factor: reference}))
        if getattr(condition, factor) == value and twin is not None:
            found.append((row, twin))
    return found


def _mean_difference(pairs: Sequence[tuple[Row, Row]], measure: str) -> Difference | None:
    differences = [_difference(row, twin, measure) for row, twin in pairs]
    known = [by_seed(one["seeds"], one) for one in differences if one]
    if len(known) < len(pairs):
        return None
    seeds = [seed for seed in known[0] if all(seed in one for one in known)]
    found = over_seeds([float(np.mean([one[seed] for one in known])) for seed in seeds])
    return None if found is None else {"seeds": seeds, **found}


def correlations(rows: Sequence[Row]) -> list[Row]:
    """Return how measures rank with damage over conditions, each seed by itself, then over seeds.

    Only seeds count with which every trained condition was trained.
    """
    own = [row for row in rows if row["seeds"]]
    if len(own) < FEWEST_CONDITIONS:
        return []
    common = [seed for seed in own[0]["seeds"] if all(seed in row["seeds"] for row in own)]
    found = []
    for damage in RANKED_DAMAGE:
        for name in PREDICTORS:
            if any(row[name] is None or row[damage] is None for row in own):
                continue
            by_rank = {
                seed: spearman(
                    [_by_seed(row, name)[seed] for row in own],
                    [_by_seed(row, damage)[seed] for row in own],
                )
                for seed in common
            }
            known = {seed: rho for seed, rho in by_rank.items() if rho is not None}
            rho = over_seeds(list(known.values()))
            if rho is not None:
                names = {"measure": name, "damage": damage, "conditions": len(own)}
                found.append({**names, "seeds": list(known), **rho, "ci95": _possible(rho["ci95"])})
    return found


def _possible(ci95: tuple[float, float] | None) -> tuple[float, float] | None:
    """Return an interval without what no correlation can be."""
    return None if ci95 is None else (max(ci95[0], -1.0), min(ci95[1], 1.0))


def _curve(runs: Sequence[TrainingRun]) -> Row | None:
    """Return the mean training loss over steps."""
    if not runs:
        return None
    shortest = min(runs, key=lambda one: len(one.curve)).curve
    losses = [[record["train_loss"] for record in one.curve] for one in runs]
    points = [values[: len(shortest)] for values in losses]
    if any(value is None for values in points for value in values):
        return None
    return {
        "step": [record["step"] for record in shortest],
        "train_loss": np.mean(points, axis=0).tolist(),
    }
