"""What a grid found, in plain words and whichever way it came out; from its tables alone.

Every sentence that says "more" or "less" has a 95 % interval that leaves out zero behind it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.comparison import side
from mlscale.core.report.numbers import counted, estimate, fixed
from mlscale.quant.recipe.conditions import TITLES, level
from mlscale.quant.recipe.quantities import OUTLIERS, QUANTITIES

if TYPE_CHECKING:
    from collections.abc import Sequence

Row = dict[str, Any]
DEGRADED = 0.01
"""A rise of the validation loss that counts as damage."""
SCHEMES = {"w8a8": "W8A8", "w4": "W4 by column"}


def verdict(
    rows: Sequence[Row], effect_rows: Sequence[Row], correlated: Sequence[Row]
) -> dict[str, str]:
    """Return what to take from the tables: topics and a sentence or two on each."""
    trained = [row for row in rows if row["seeds"]]
    found: dict[str, str] = {}
    if trained:
        for scheme, name in SCHEMES.items():
            found[name] = _damage(trained, scheme, name)
        for factor, title in TITLES.items():
            found[title] = " ".join(_effect(row) for row in effect_rows if row["factor"] == factor)
        found["outliers"] = _outliers(trained)
        found["predictors"] = _predictors(correlated)
        found["loss"] = _loss(correlated)
    found["diverged"] = _diverged(rows)
    return {topic: sentence for topic, sentence in found.items() if sentence}


def shown(found: Row, measure: str) -> str:
    """Return a mean with its interval in the digits of its quantity."""
    return estimate(found, QUANTITIES[measure].show)


def _damage(rows: Sequence[Row], scheme: str, name: str) -> str:
    measure = f"{scheme}_change"
    known = [row for row in rows if row[measure] is not None]
    if not known:
        return f"{name} gave losses that are not finite."
    worst = max(known, key=lambda row: float(row[measure]["mean"]))
    least = min(known, key=lambda row: float(row[measure]["mean"]))
    most = f"{shown(worst[measure], measure)} % ({worst['label']})"
    if worst[measure]["mean"] < DEGRADED:
        num_open = sum(not _is_below_threshold(row[measure]) for row in rows)
        if num_open:
            return (
                f"Inconclusive: {name} raised the mean validation loss by at most {most}, but a "
                f"rise of {100 * DEGRADED:g} % is not ruled out in {num_open} of "
                f"{counted(len(rows), 'condition')}."
            )
        return (
            f"Too small to show degradation: {name} raised the validation loss by at most {most}, "
            f"less than {100 * DEGRADED:g} %."
        )
    damaged = [row for row in known if row[measure]["mean"] >= DEGRADED]
    return (
        f"{name} raised the mean validation loss by {100 * DEGRADED:g} % or more in "
        f"{len(damaged)} of {len(known)} conditions; the most: {most}; the least: "
        f"{shown(least[measure], measure)} % ({least['label']})."
    )


def _is_below_threshold(change: Row | None) -> bool:
    """Return whether the whole interval of a loss increase is below `DEGRADED`."""
    return bool(change and change["ci95"] and change["ci95"][1] < DEGRADED)


def _effect(row: Row) -> str:
    """Say what a level did to the loss and to both divergences."""
    parts = []
    for scheme, name in SCHEMES.items():
        measure = f"{scheme}_kl"
        found = row[measure]
        if found is not None:
            words = {
                1: "more",
                -1: "less",
                0: "not told apart",
                None: "too few seeds to tell",
            }[side(found["ci95"])]
            parts.append(f"{name} {words}, {shown(found, measure)}")
    if not parts:
        return ""
    pairs = counted(row["pairs"], "pair")
    begin = f"{level(row['factor'], row['level'])} against {level(row['factor'], row['reference'])}"
    loss = f"validation loss {shown(row['loss'], 'loss')}; " if row["loss"] else ""
    text = f"{begin} ({pairs}): {loss}divergence after {'; '.join(parts)} thousandths of a nat."
    return text[:1].upper() + text[1:] if text.split(" ", 1)[0].isalpha() else text


def _outliers(rows: Sequence[Row]) -> str:
    parts = []
    for name in ("features_6", "features_4_2", "features_4_sigma", "massive"):
        known = [row for row in rows if row[name] is not None]
        most = max(known, key=lambda row: float(row[name]["mean"]), default=None)
        title = WORDS[name]
        if most is None or most[name]["mean"] == 0:
            parts.append(f"{title}: none in any condition")
        else:
            mean = fixed(most[name]["mean"], OUTLIERS[name].digits)
            parts.append(f"{title}: up to {mean} a model ({most['label']})")
    return "; ".join(parts) + "."


WORDS = {
    "features_6": "Outlier features at 6.0",
    "features_4_2": "at 4.2",
    "features_4_sigma": "beyond the mean by 4 deviations",
    "massive": "massive activations",
}


def _predictors(correlated: Sequence[Row]) -> str:
    parts = []
    for scheme, name in SCHEMES.items():
        damage = f"{scheme}_kl"
        own = [row for row in correlated if row["damage"] == damage and row["measure"] != "loss"]
        if own:
            best = max(own, key=lambda row: abs(float(row["mean"])))
            title = QUANTITIES[best["measure"]].title.partition(",")[0]
            parts.append(f"after {name}, {title} {estimate(best)}")
    if not parts:
        return ""
    return (
        "The measure that ranks conditions most nearly as divergence does, up or down: "
        f"{'; '.join(parts)} (the largest of several correlations, which favours it)."
    )


def _loss(correlated: Sequence[Row]) -> str:
    """Say where damage follows how well models were trained, which says little of recipes."""
    parts = [
        f"after {SCHEMES[row['damage'].removesuffix('_kl')]} {estimate(row)}"
        for row in correlated
        if row["measure"] == "loss" and side(row["ci95"]) == -1
    ]
    if not parts:
        return ""
    return (
        f"Models with a higher loss diverged less (rank correlation {'; '.join(parts)}): what a "
        "condition does to damage is not told apart here from how well it trains."
    )


def _diverged(rows: Sequence[Row]) -> str:
    named = []
    for row in rows:
        if row["diverged"]:
            num = len(row["diverged"]) + len(row["seeds"]) + len(row["unfinished"])
            named.append(f"{row['label']} in {len(row['diverged'])} of {num} seeds")
    if not named:
        return ""
    return f"Training diverged: {'; '.join(named)}. Means leave these out, which favours them."
