"""Terminal summaries of `mlscale quant probe`."""

from __future__ import annotations

import textwrap
from typing import TYPE_CHECKING, Any

from mlscale.core.report.numbers import compact, counted, magnitude, percent
from mlscale.core.summary import (
    Document,
    StyledText,
    SummaryBlock,
    short_table,
    to_plain_text,
)
from mlscale.quant.loading.words import listed
from mlscale.quant.probe.report.layers import worst_table
from mlscale.quant.probe.report.schemes import model_table
from mlscale.quant.probe.report.weights import worst_weights
from mlscale.quant.terminal import (
    NAMED,
    TEXTS,
    WIDTH,
    describe_examples,
    summarize_identification,
)

if TYPE_CHECKING:
    from collections.abc import Iterator


def summarize_probe(document: Document) -> Iterator[SummaryBlock]:
    """Summarize coverage, the whole model, the worst matrices, and what to do about them."""
    tables = document["tables"]
    if "layers" in tables:
        yield from _summarize_coverage(document)
        yield from _summarize_model(document)
        yield from _summarize_worst(document)
        yield from _summarize_outliers(tables)
        yield from _summarize_advice(document)
    elif "weights" in tables:
        yield from _summarize_weights(document)


def _summarize_coverage(document: Document) -> Iterator[SummaryBlock]:
    coverage, protocol = document["tables"]["coverage"], document["protocol"]
    weights = coverage["covered_weights"] + coverage["missed_weights"]
    left = ", ".join(f"{why} {compact(size)}" for why, size in coverage["left_out"].items())
    matrices = counted(coverage["linears"], "matrix", "matrices")
    yield (
        f"{protocol['model']}: {matrices}, {to_plain_text(percent(coverage['share']))} of "
        f"{compact(weights)} matrix weights covered"
    )
    if left:
        yield f"left as they are: {left}"
    yield from summarize_identification(protocol)
    tokens = protocol["tokens"]
    run_on = describe_examples(tokens["kind"], tokens["num_tokens"], tokens["sequences"])
    if tokens["kind"] == "batches":
        run_on = f"{counted(tokens['sequences'], 'example')} from --model-factory"
    if tokens["kind"] in TEXTS:
        run_on += f" in {counted(tokens['sequences'], 'sequence')} of {tokens['length']}"
    yield run_on
    yield ""


def _summarize_model(document: Document) -> Iterator[SummaryBlock]:
    table = model_table(document["tables"]["model"])
    yield short_table(table)
    yield to_plain_text(table.caption)
    yield ""


def _summarize_worst(document: Document) -> Iterator[SummaryBlock]:
    tables, protocol = document["tables"], document["protocol"]
    yield short_table(worst_table(tables["layers"], protocol))
    yield f"ranked by {protocol['ranking']}"
    if warning := protocol.get("ranking_warning"):
        yield StyledText(textwrap.fill(f"WARNING: {warning}", WIDTH), "bold red")
    yield "dB: signal to noise of the output, - if exact; damage: predicted, of one alone"
    additivity = tables["additivity"]
    if additivity:
        yield (
            f"alone: measured; {_short(additivity['sum_alone'])} in sum, "
            f"{_short(additivity['together'])} with all together; "
            f"rank correlation with the score {_short(additivity['rank_correlation'])}"
        )
    yield ""


def _summarize_outliers(tables: dict[str, Any]) -> Iterator[SummaryBlock]:
    rows = [row for row in tables["outliers"] if row["sites"]]
    if not rows:
        yield "outlier features: not measured, since no norm feeds a linear layer"
    for row in rows:
        features = [str(outlier["feature"]) for outlier in row["pooled"]]
        rule = row["rule"] if row["rule"].startswith("mean") else f"at least {row['rule']}"
        yield (
            f"outlier features, {rule}: {len(features)}"
            + (f" ({listed(features, NAMED)})" if features else "")
        )
    massive = tables["massive"]
    if massive:
        worst = max(massive, key=lambda row: abs(row["value"]))
        features = list(dict.fromkeys(str(row["feature"]) for row in massive))
        sites = len({row["site"] for row in massive})
        yield (
            f"massive activations: feature{'s' * (len(features) > 1)} {listed(features, NAMED)} "
            f"after {counted(sites, 'layer')}, up to {abs(worst['value']):,.0f}, "
            f"{worst['times_median']:,.0f} medians"
        )
    else:
        yield "massive activations: none"
    yield ""


def _summarize_advice(document: Document) -> Iterator[SummaryBlock]:
    advice, floor = document["tables"]["advice"], document["config"]["floor_db"]
    counts = ", ".join(f"{name} {number}" for name, number in sorted(advice["remedies"].items()))
    yield f"remedies for {floor:g} dB: {counts}"
    keep = advice["keep"]
    if advice["target"] is not None:
        verb = "brings" if advice["is_below"] else "does not bring"
        yield (
            f"keeping {len(keep)} in 16 bit {verb} the damage below {advice['target']:g}: "
            f"{_short(advice['damage'])} measured"
        )
    elif keep:
        yield f"keep in 16 bit: {listed(keep, NAMED)}"
    else:
        yield "no matrix has to stay in 16 bit"
    if document["artifacts"]:
        yield "settings for bitsandbytes, torchao and llm-compressor: advice/ in the run"


def _summarize_weights(document: Document) -> Iterator[SummaryBlock]:
    rows = document["tables"]["weights"]
    total = sum(row["features_in"] * row["features_out"] for row in rows)
    matrices = counted(len(rows), "matrix", "matrices")
    yield f"weights only: {matrices}, {compact(total)} weights"
    yield textwrap.fill(document["protocol"]["weights_only"], WIDTH, break_on_hyphens=False)
    yield ""
    yield short_table(worst_weights(rows))
    yield "SQNR in dB, - if exact, of weights themselves: their inputs are not known"


def _short(value: float | None) -> str:
    return to_plain_text(magnitude(value, 2))
