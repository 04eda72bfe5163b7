"""The answer of `mlscale decentral bench` and `mlscale decentral report`.

A benchmark can compare dozens of methods. Each sentence therefore has several forms, of which the
most detailed one that fits two lines of a terminal is used. The tables have the rest.
"""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from mlscale.core.report.answers import (
    Difference,
    describe_differences,
    describe_exclusions,
    describe_means,
    format_points,
    format_signed,
    join_clauses,
    join_sentences,
)
from mlscale.core.report.numbers import (
    format_count,
    format_magnitude,
    format_percent,
    get_scaled_mean,
)
from mlscale.core.report.summary import Document
from mlscale.decentral.bench.quality import QualityMetric, choose_ranking_metric
from mlscale.decentral.rows import (
    BenchCellRow,
    TuningRow,
    find_reference_row,
    get_plain_label,
    has_graph,
)

MAX_SENTENCE_LINES = 2
LINE_WIDTH = 78
"""Room for text in a terminal of 80 columns, in which wrapped lines are indented."""


def answer_bench(document: Document) -> str:
    """Compare quality and traffic with the reference, at the largest world size that allows it."""
    cells: list[BenchCellRow] = document["tables"]["cells"]
    trained = [row for row in cells if row["seeds"]]
    if not trained:
        return "Every training run diverged or is incomplete, so there is nothing to compare."
    compared = [row for row in trained if row["difference"]]
    num_ranks = max(row["n"] for row in compared or trained)
    rows = {_format_name(row, cells): row for row in cells if row["n"] == num_ranks}
    versus = document["protocol"]["versus"]
    quality = _describe_quality(rows, num_ranks, choose_ranking_metric(cells), versus)

    if shared_lr := describe_shared_lr(document["protocol"]):
        condition = f"This holds at {shared_lr}"
    else:
        condition = _describe_grid_edge(document["tables"].get("lr_tuning", ()), num_ranks)
    exclusions = describe_exclusions(
        _format_name(row, cells) + ("" if row["n"] == num_ranks else f" at n = {row['n']}")
        for row in cells
        if row["diverged"] or row["unfinished"]
    )
    exclusions = exclusions.replace("; diverged", "Diverged", 1)
    details = _choose_fitting(
        join_clauses(condition, exclusions, _describe_traffic(rows, versus)),
        join_clauses(condition, exclusions),
        join_clauses(condition, "Diverged or incomplete runs are excluded"),
    )
    return join_sentences(quality, details)


def describe_shared_lr(protocol: Mapping[str, Any]) -> str:
    """Name the learning rate that all methods have, or return "" if their rates may differ."""
    lr = protocol.get("lr")
    return f"a shared learning rate of {lr:g}" if isinstance(lr, int | float) else ""


def _describe_grid_edge(tuning: Sequence[TuningRow], num_ranks: int) -> str:
    lrs = sorted(row["lr"] for row in tuning)
    selected = (row["lr"] for row in tuning if row["is_selected"] and row["n"] == num_ranks)
    if any(lr in (lrs[0], lrs[-1]) for lr in selected):
        return f"This holds for learning rates from {lrs[0]:g} to {lrs[-1]:g}"
    return ""


def _choose_fitting(*sentences: str) -> str:
    """Return the first sentence that fits `MAX_SENTENCE_LINES`, or else the last one."""
    for sentence in sentences:
        lines = textwrap.wrap(f"{sentence}.", LINE_WIDTH, break_on_hyphens=False)
        if len(lines) <= MAX_SENTENCE_LINES:
            return sentence
    return sentences[-1]


def _format_name(row: BenchCellRow, cells: Sequence[BenchCellRow]) -> str:
    name = get_plain_label(row)
    algorithms = {cell["algorithm"] for cell in cells if has_graph(cell)}
    if has_graph(row) and algorithms != {"atc"}:
        name = f"{row['algorithm_name']} on {name}"
    return f"{name} [{row['variant']}]" if row["variant"] else name


def _describe_quality(
    rows: Mapping[str, BenchCellRow], num_ranks: int, quality: QualityMetric, versus: str
) -> str:
    differences = [
        Difference.from_summary(name, difference)
        for name, row in rows.items()
        if (difference := row["difference"] if quality.is_accuracy else row["loss_difference"])
    ]
    if not differences:
        metric = f"{num_ranks:,}-replica {quality.label}"
        summaries = {name: row[quality.key] for name, row in rows.items()}
        show_mean = format_percent if quality.is_accuracy else format_magnitude
        return _choose_fitting(
            describe_means(metric, summaries, show_mean),
            f"There is no baseline to test the {metric} against",
        )

    def count_methods(group: Sequence[Difference]) -> str:
        return f"{len(group)} of {format_count(len(differences), 'method')}"

    def name_methods(group: Sequence[Difference]) -> str:
        if len(group) == 1:
            return group[0].name
        keys = {(rows[item.name]["algorithm_name"], rows[item.name]["variant"]) for item in group}
        (algorithm, variant), *others = keys
        return count_methods(group) if others or variant else f"{algorithm} on {len(group)} graphs"

    baseline = f"{versus} on {format_count(num_ranks, 'replica')}"
    show, unit = (format_points, " points") if quality.is_accuracy else (format_signed, "")
    significant = [item for item in differences if item.sign]
    subject = f"Compared with {baseline}, the {quality.label}"
    return _choose_fitting(
        describe_differences(quality.label, baseline, differences, show, unit),
        describe_differences(quality.label, baseline, significant or differences, show, unit),
        f"{subject} {_summarize_differences(differences, name_methods, show, unit)}",
        f"{subject} {_summarize_differences(differences, count_methods, show, unit)}",
    )


def _summarize_differences(
    differences: Sequence[Difference],
    name_group: Callable[[Sequence[Difference]], str],
    show: Callable[[float], str],
    unit: str,
) -> str:
    """Return a predicate on only the most conclusive differences, e.g. "is inconclusive"."""
    clauses = [
        f"{word} for {name_group(group)}"
        for sign, word in ((1, "higher"), (-1, "lower"))
        if (group := [item for item in differences if item.sign == sign])
    ]
    if clauses:
        return f"is significantly {', and '.join(clauses)}"
    tested = [item for item in differences if item.sign == 0]
    if len(tested) == len(differences) > 1:
        return f"does not differ significantly for any of the {len(tested)} methods"
    if tested:
        others = ", and has no CI for the rest" if len(tested) < len(differences) else ""
        return f"does not differ significantly for {name_group(tested)}{others}"
    means = [item.mean for item in differences if item.mean is not None and not item.is_biased]
    if not means:
        return "is inconclusive"
    size = " to ".join(dict.fromkeys((show(min(means)), show(max(means)))))
    return f"differs by {size}{unit} (no confidence interval)"


def _describe_traffic(rows: Mapping[str, BenchCellRow], versus: str) -> str:
    ratios = []
    for row in rows.values():
        reference = find_reference_row(row, list(rows.values()))
        if row["difference"] and reference is not None:
            sent, other = (get_scaled_mean(x["sent_bytes_per_step"]) for x in (row, reference))
            if sent is not None and other:
                ratios.append(sent / other)
    if not ratios:
        return ""
    extremes = (format_magnitude(ratio, 2) for ratio in (min(ratios), max(ratios)))
    return f"A replica sends {' to '.join(dict.fromkeys(extremes))} times as much as with {versus}"
