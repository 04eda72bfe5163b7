"""The page of a probe: `report.html` and its figures."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core import environment
from mlscale.core.config import to_dict
from mlscale.core.report.blocks import Facts, Section
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.numbers import compact, in_words, percent, significant
from mlscale.core.results import clean
from mlscale.quant.loading.words import listed
from mlscale.quant.probe.report import weights
from mlscale.quant.probe.report.identification import identification_section
from mlscale.quant.probe.report.layers import ranked_table, ranking, what_to_do, worst_table
from mlscale.quant.probe.report.maps import CREST, RATIO, Values, heat_map, ratio_values
from mlscale.quant.probe.report.schemes import (
    cards,
    db,
    details,
    dispersion,
    schemes_of,
    whole_model,
)
from mlscale.quant.probe.report.sites import activations, massive, outliers

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import PurePath

    from mlscale.core.results import Result
    from mlscale.core.runs import Run


Row = dict[str, Any]


def write_report(run: Run, result: Result) -> None:
    """Draw the figures and write `report.html` into the run's directory.

    Args:
        run: Where to write; a run without a directory gets nothing.
        result: Of a probe.
    """
    tables: Mapping[str, Any] = clean(result.tables)
    if run.path is None or not (tables.get("layers") or tables.get("weights")):
        return
    protocol: Mapping[str, Any] = clean(result.protocol)
    has_model = bool(tables.get("layers"))
    own = _of_model(run, tables, protocol) if has_model else weights.sections(run, tables)
    metrics = dict(result.metrics)
    if has_model:
        metrics.pop("worst_weight_sqnr", None)  # a headline only if nothing else is known
    report = report_on(
        run,
        result,
        title=_title(getattr(run.config, "ckpt", None), has_model=has_model),
        cards=cards(metrics, str(protocol.get("judged", ""))),
        sections=(
            *own,
            conventions(protocol, has_model=has_model),
            how_to_reproduce(run, protocol),
        ),
    )
    write_page(run, report)


def _title(ckpt: PurePath | None, *, has_model: bool) -> str:
    parts = [part for part in ckpt.parts if part not in (ckpt.anchor, "..")] if ckpt else []
    name = "/".join(parts[-2:]) or "this checkpoint"
    return f"What int8 does to {'' if has_model else 'the weights of '}{name}"


def _of_model(run: Run, tables: Mapping[str, Any], protocol: Mapping[str, Any]) -> list[Section]:
    rows: list[Row] = tables["layers"]
    floor_db: float | None = to_dict(run.config).get("floor_db")
    return [
        *identification_section(protocol),
        *whole_model(run, tables.get("model") or [], schemes_of(rows)),
        Section("The ten worst matrices", (worst_table(rows, protocol),)),
        *what_to_do(tables.get("advice"), rows, protocol, floor_db=floor_db),
        *_maps(run, rows, protocol),
        *dispersion(run, rows, key="sqnr_db", floor_db=floor_db),
        *activations(run, tables.get("sites") or []),
        outliers(tables.get("outliers") or [], rows, protocol),
        *massive(run, tables.get("massive") or [], tables.get("residual") or [], protocol),
        Section("All matrices", (ranked_table(rows, protocol),)),
        *ranking(run, rows, tables.get("additivity"), protocol),
        *coverage(tables.get("coverage")),
    ]


def _maps(run: Run, rows: Sequence[Row], protocol: Mapping[str, Any]) -> list[Section]:
    judged, names = str(protocol.get("judged", "w8a8")), [row["name"] for row in rows]
    known = {row["name"]: details(row, num_rows=len(rows), protocol=protocol) for row in rows}
    ratio = Values(ratio_values(rows, "sqnr_db", judged), RATIO, db, known)
    crest = Values(
        {row["name"]: row["crest"] for row in rows if row["crest"] is not None},
        CREST,
        lambda value: significant(value, 2),
        known,
    )
    if not ratio.by_name and not crest.by_name:
        return []
    return [
        Section(
            "Where it hurts, and why",
            (
                heat_map(
                    run,
                    "sqnr_map",
                    names,
                    ratio,
                    caption=f"SQNR of the output under {judged}, in dB: the darker, the worse. "
                    "Point at a cell, or touch it, for its numbers.",
                ),
                heat_map(
                    run,
                    "crest_map",
                    names,
                    crest,
                    caption="Crest of the input: the largest magnitude of a token over its root "
                    "mean square, mean over tokens. Where both maps are dark, outliers are why.",
                ),
            ),
        )
    ]


TITLES = {
    "sqnr": "SQNR",
    "sqnr_rows": "rows behind the SQNR",
    "input_rows": "rows behind inputs' measures",
    "judged": "scheme judged by",
    "ranking": "ranked by",
    "outlier_rule": "outlier features",
    "massive_rule": "massive activations",
    "llm_int8_threshold": "threshold of llm-int8",
    "smoothquant_alpha": "alpha of smoothquant",
    "w4_group": "group of w4-group",
    "weights_only": "why weights only",
}
LEFT_OUT = frozenset({"ranking_predicted", "identification"})
EXPLAINED = {
    "crest": "largest magnitude of a token over its root mean square, mean over tokens",
    "a8 by crest": "10 log10(12 127^2) - 20 log10(crest): what crest predicts for 8-bit "
    "activations",
    "relative RMSE": "root mean square error of the int8 round trip of inputs over their root "
    "mean square",
    "change of perplexity": "perplexity under the scheme over the exact one, less 1; paired by "
    "token, with a t-interval over sequences",
    "KL": "mean over positions of sum p log(p / q), p exact, q under the scheme",
}
PACKAGES = ("torch", "transformers", "numpy")
MOST_NAMED = 20


def conventions(protocol: Mapping[str, Any], *, has_model: bool) -> Section:
    """Return what the numbers of a result mean."""
    facts = {
        TITLES.get(name, name.replace("_", " ")): in_words(value)
        for name, value in protocol.items()
        if name not in LEFT_OUT and value is not None
    }
    return Section("Conventions", (Facts(facts | (EXPLAINED if has_model else {})),))


def coverage(table: Mapping[str, Any] | None) -> list[Section]:
    """Return what share of the model was looked at."""
    if not table:
        return []
    facts = {
        "covered": f"{table['linears']} matrices, {compact(table['covered_weights'])} weights: "
        f"{percent(table['share'])} of all that tokens are multiplied by, output head apart",
        "not covered": compact(table["missed_weights"]) if table["missed_weights"] else "nothing",
    }
    if table["left_out"]:
        facts["left as they are"] = ", ".join(
            f"{why}: {compact(size)}" for why, size in table["left_out"].items()
        )
    if table["unseen"]:
        facts["never used by this text"] = listed(table["unseen"], MOST_NAMED)
    return [Section("Coverage", (Facts(facts),))]


def how_to_reproduce(run: Run, protocol: Mapping[str, Any]) -> Section:
    """Return the command, the settings, the text and the versions behind a result."""
    config, made_with = to_dict(run.config), environment.describe()
    text = protocol.get("text")
    known = {
        "command": made_with["command"],
        "run in": made_with["folder"],
        "from its settings": "mlscale quant probe --config config.json, the file beside this page",
        "checkpoint": str(config.get("ckpt", "")),
        "text": f"{text['name']}, sha256 {text['sha256']}" if text else "",
        "seed": str(config.get("seed", "")),
        "versions": ", ".join(
            f"{name} {version}"
            for name in PACKAGES
            if (version := made_with["packages"].get(name)) is not None
        ),
        "machine": f"{made_with['platform']}, {made_with['threads']} threads",
    }
    return Section("How to reproduce", (Facts({k: v for k, v in known.items() if v}),))
