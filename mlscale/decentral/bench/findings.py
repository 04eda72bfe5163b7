"""The findings of `decentral bench` and `decentral report` in words.

A finding claims "higher", "lower", "better" or "worse" only if its 95% CI excludes zero.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from mlscale.core.report.numbers import (
    format_count,
    format_magnitude,
    format_mean_with_ci,
    format_percent,
    format_significant,
)
from mlscale.core.statistics.comparison import (
    BIASED_DIFFERENCE,
    MeanDifference,
    Verdict,
    get_verdict,
)
from mlscale.core.statistics.signs import get_interval_sign
from mlscale.decentral.bench.config import ADA_GRAPH_NAME, BASELINE_ALGORITHM, BASELINE_NAME
from mlscale.decentral.bench.quality import QualityMetric, choose_ranking_metric
from mlscale.decentral.bench.summary import (
    MIN_GRAPHS_FOR_CORRELATION,
    compute_quality_difference,
    find_baseline_row,
    group_comparable_rows,
)
from mlscale.decentral.rows import (
    BenchCellRow,
    CorrelationRow,
    find_reference_row,
    get_metric_summary,
    get_row_value,
)


def build_findings(
    rows: Sequence[BenchCellRow],
    correlated: Sequence[CorrelationRow],
    versus: str = BASELINE_NAME,
    shared_lr: str = "",
) -> list[dict[str, Any]]:
    """Summarize each group of compared topologies in a sentence or two per topic.

    `versus` is the name of the reference of the rows' paired differences, and `shared_lr` is the
    result of `describe_shared_lr`.
    """
    findings = []
    quality = choose_ranking_metric(rows)
    for (variant, n, algorithm), group_rows in group_comparable_rows(rows):
        names = {"variant": variant, "n": n, "algorithm": algorithm}
        rhos = {
            row["metric"]: row
            for row in correlated
            if all(get_row_value(row, name) == value for name, value in names.items())
        }
        baseline = find_baseline_row(variant, n, rows)
        sentences = {
            "connections": _describe_degree_effect(group_rows, rhos.get("neighbors"), quality),
            "dispersion": _describe_dispersion_effect(group_rows, rhos.get("gini"), quality),
            _name_topic(versus): _describe_differences(group_rows, quality, versus),
            ADA_GRAPH_NAME: _describe_ada(group_rows, baseline, quality),
            "diverged": _describe_divergence(rows, variant, n, algorithm, quality),
        }
        nonempty = {topic: sentence for topic, sentence in sentences.items() if sentence}
        findings.append(_make_finding(group_rows[0], nonempty))
    described = {(entry["variant"], entry["n"], entry["algorithm"]) for entry in findings}
    for row in rows:
        key = row["variant"], row["n"], row["algorithm"]
        has_others = any(
            (other["variant"], other["n"]) == key[:2] and other is not row for other in rows
        )
        is_implied = row["algorithm"] == BASELINE_ALGORITHM and has_others and not row["difference"]
        if key in described or is_implied:
            continue
        described.add(key)
        if nonempty := _describe_method(row, rows, quality, versus):
            findings.append(_make_finding(row, nonempty))
    if shared_lr:
        for finding in findings:
            finding["sentences"]["learning rate"] = f"These findings hold at {shared_lr}."
    return findings


def _make_finding(row: BenchCellRow, sentences: dict[str, str]) -> dict[str, Any]:
    names = ("variant", "n", "algorithm", "algorithm_name")
    return {**{name: get_row_value(row, name) for name in names}, "sentences": sentences}


def _name_topic(versus: str) -> str:
    """Return the topic of the differences. A bare name could equal another topic, such as ada."""
    return versus if versus == BASELINE_NAME else f"vs. {versus}"


def _describe_method(
    row: BenchCellRow, rows: Sequence[BenchCellRow], quality: QualityMetric, versus: str
) -> dict[str, str]:
    """Describe an algorithm that uses no topology, or that has not finished on any."""
    differences = _describe_differences([row], quality, versus)
    sentences = {_name_topic(versus): differences}
    if differences and (reference := find_reference_row(row, rows)):
        sent, other = (
            get_metric_summary(x, "sent_bytes_per_step")["mean"] for x in (row, reference)
        )
        if other:
            ratio = format_significant(sent / other, 2)
            sentences["traffic"] = f"{row['label']} sends {ratio} times the bytes of {versus}."
    elif summary := row[quality.key]:
        show = format_percent if quality.is_accuracy else format_magnitude
        value = format_mean_with_ci(summary, show)
        sentences["result"] = f"The {quality.label} of {row['label']} is {value}."
    sentences["diverged"] = _describe_divergence(
        rows, row["variant"], row["n"], row["algorithm"], quality
    )
    return {topic: sentence for topic, sentence in sentences.items() if sentence}


def _get_difference(row: BenchCellRow, quality: QualityMetric) -> MeanDifference | None:
    return row["difference"] if quality.is_accuracy else row["loss_difference"]


def _format_correlation(row: CorrelationRow) -> str:
    seeds = format_count(len(row["seeds"]), "seed")
    if row["tied_seeds"]:
        seeds += f" ({format_count(len(row['tied_seeds']), 'seed')} excluded for ties)"
    return f"rank correlation {format_mean_with_ci(row)} over {row['graphs']} graphs, {seeds}"


def _explain_missing_interval(rho: CorrelationRow, quantities: str) -> str:
    if len(rho["seeds"]) > 1:
        return f"Every seed gives the same correlation of {quantities}"
    return f"Too few seeds to test whether {quantities} are correlated"


def _describe_degree_effect(
    group_rows: Sequence[BenchCellRow], rho: CorrelationRow | None, quality: QualityMetric
) -> str:
    if rho is None:
        return _explain_missing_correlation(group_rows, "degree", quality)
    finding_by_sign = {
        1: f"A higher degree was associated with higher {quality.label}",
        -1: f"A higher degree was associated with lower {quality.label}",
        0: f"Degree and {quality.label} show no significant correlation",
        None: _explain_missing_interval(rho, f"degree and {quality.label}"),
    }
    sentence = f"{finding_by_sign[get_interval_sign(rho['ci95'])]}: {_format_correlation(rho)}."
    ordered = sorted(
        group_rows, key=lambda row: float(get_metric_summary(row, "neighbors")["mean"])
    )
    sparsest = ordered[0]
    densest = ordered[-1]
    gap = compute_quality_difference(densest, sparsest, quality)
    if gap is None:
        return sentence
    return (
        f"{sentence} {_format_label_with_degree(densest)} minus "
        f"{_format_label_with_degree(sparsest)}: {quality.format_difference(gap)}."
    )


def _format_label_with_degree(row: BenchCellRow) -> str:
    return f"{row['label']} (degree {get_metric_summary(row, 'neighbors')['mean']:.3g})"


def _explain_missing_correlation(
    group_rows: Sequence[BenchCellRow], metric: str, quality: QualityMetric
) -> str:
    if len(group_rows) < MIN_GRAPHS_FOR_CORRELATION:
        return ""
    return f"No rank correlation: {quality.label} or {metric} was identical on all topologies."


def _describe_dispersion_effect(
    group_rows: Sequence[BenchCellRow], rho: CorrelationRow | None, quality: QualityMetric
) -> str:
    if rho is None:
        return _explain_missing_correlation(group_rows, "dispersion", quality)
    finding_by_sign = {
        1: f"More dispersion of tensor norms was associated with higher {quality.label}",
        -1: f"More dispersion of tensor norms was associated with lower {quality.label}",
        0: f"Dispersion of tensor norms and {quality.label} show no significant correlation",
        None: _explain_missing_interval(rho, f"dispersion of tensor norms and {quality.label}"),
    }
    return f"{finding_by_sign[get_interval_sign(rho['ci95'])]}: Gini {_format_correlation(rho)}."


def _describe_differences(
    group_rows: Sequence[BenchCellRow], quality: QualityMetric, versus: str
) -> str:
    compared = [
        (row["label"], difference)
        for row in group_rows
        if (difference := _get_difference(row, quality))
    ]
    if not compared:
        return ""
    parts = []
    for verdict, heading in (
        (Verdict.WORSE, f"Worse than {versus}"),
        (Verdict.BETTER, f"Better than {versus}"),
        (Verdict.NOT_SIGNIFICANT, f"No significant difference from {versus}"),
        (Verdict.EQUAL, f"Equal to {versus} on every seed"),
        (Verdict.CONSTANT, f"Compared with {versus} (the same difference on every seed)"),
        (Verdict.NOT_FINITE, f"Compared with {versus} (not finite)"),
        (Verdict.TOO_FEW_SEEDS, f"Compared with {versus} (too few seeds for a CI)"),
        (Verdict.BIASED, f"Compared with {versus} ({BIASED_DIFFERENCE})"),
    ):
        entries = [
            label
            if verdict == Verdict.EQUAL
            else f"{label} {quality.format_difference(difference)}"
            for label, difference in compared
            if get_verdict(difference, higher_is_better=quality.is_accuracy) == verdict
        ]
        if entries:
            parts.append(f"{heading}: {'; '.join(entries)}.")
    return " ".join(parts)


def _describe_ada(
    group_rows: Sequence[BenchCellRow], baseline: BenchCellRow | None, quality: QualityMetric
) -> str:
    """Compare Ada with all-reduce, and with the topology whose traffic is closest to Ada's.

    That topology is chosen by cost, not quality, because picking the best would bias the result.
    """
    for ada in group_rows:
        if ada["graph"] == ADA_GRAPH_NAME:
            break
    else:
        return ""
    num_bytes = get_metric_summary(ada, "sent_bytes_per_step")["mean"]
    parts = []
    if baseline is not None and (difference := compute_quality_difference(ada, baseline, quality)):
        traffic_ratio = num_bytes / get_metric_summary(baseline, "sent_bytes_per_step")["mean"]
        parts.append(
            f"Ada vs. all-reduce: {quality.format_difference(difference)} with "
            f"{traffic_ratio:.2f} times the traffic."
        )
    others = [row for row in group_rows if row is not ada]
    if others:
        nearest = min(
            others,
            key=lambda row: abs(get_metric_summary(row, "sent_bytes_per_step")["mean"] - num_bytes),
        )
        gap = compute_quality_difference(ada, nearest, quality)
        if gap is not None:
            nearest_ratio = num_bytes / get_metric_summary(nearest, "sent_bytes_per_step")["mean"]
            parts.append(
                f"Ada vs. {nearest['label']}, which is closest in traffic (Ada sends "
                f"{nearest_ratio:.2f} times as much): "
                f"{get_verdict(gap, higher_is_better=quality.is_accuracy)}, "
                f"{quality.format_difference(gap)}."
            )
    return " ".join(parts)


def _describe_divergence(
    rows: Sequence[BenchCellRow], variant: str, n: int, algorithm: str, quality: QualityMetric
) -> str:
    entries = [
        f"{row['label']} in {len(row['diverged'])} of "
        f"{len(row['diverged']) + len(row['seeds']) + len(row['unfinished'])} seeds"
        for row in rows
        if row["diverged"]
        and (row["variant"], row["n"]) == (variant, n)
        and row["algorithm"] in (algorithm, "allreduce")
    ]
    bias = "upward" if quality.is_accuracy else "downward"
    return (
        f"{'; '.join(entries)}. Diverged seeds are excluded, which biases these means {bias}."
        if entries
        else ""
    )
