"""Terminal summary of `mlscale quant diff`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from mlscale.core.report.summary import Document, SummaryBlock, named_table
from mlscale.quant.diff.rows import TensorDiffRow
from mlscale.quant.quantize.terminal import summarize_degradation, summarize_evaluation

MODEL_METRIC_TITLES = {
    "kl": "KL, nats",
    "score_error": "score RMSE",
    "hidden_sqnr_db": "hidden SQNR, dB",
}
"""Column title of each whole-model error metric. A model has one, depending on its output type."""


def summarize_diff(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a diff: the overall change and the tensors or layers that changed most."""
    if "tensors" in document["tables"]:
        yield from _summarize_tensor_diff(document)
    elif "layers" in document["tables"]:
        yield from _summarize_probe_diff(document)
    elif "severe_degradation" in document["tables"]:
        yield from summarize_evaluation(document)
        if findings := document["tables"]["severe_degradation"]:
            yield from summarize_degradation(findings)


def _summarize_tensor_diff(document: Document) -> Iterator[SummaryBlock]:
    metrics = document["metrics"]
    rows = document["tables"]["tensors"]
    counts = {
        name: int(metrics[name]["value"])
        for name in ("same", "changed", "reshaped", "removed", "added")
    }
    yield "tensors: " + ", ".join(f"{count:,} {name}" for name, count in counts.items() if count)
    total_change = metrics["relative_change"]["value"]
    if total_change is not None:
        yield f"relative L2 change of all shared tensors: {_format_percent(total_change)}"
    changed = [row for row in rows if row["status"] != "same"][: document["config"]["rows"]]
    if not changed:
        return
    yield ""
    titles = ["tensor", "change", "SQNR", "max abs", ""]
    cells = [[row["name"], *_format_tensor_cells(row)] for row in changed]
    yield named_table(titles, cells)
    yield "change: relative L2 norm; SQNR: in dB; max abs: largest element-wise change"


def _format_tensor_cells(row: TensorDiffRow) -> list[str]:
    if row["relative_change"] is None:
        return ["", "", "", _describe_unmatched_tensor(row)]
    return [
        _format_percent(row["relative_change"]),
        f"{row['sqnr_db']:.1f}" if row["sqnr_db"] is not None else "-",
        f"{row['max_change']:.2g}",
        _describe_dtype_change(row),
    ]


def _describe_unmatched_tensor(row: TensorDiffRow) -> str:
    if row["status"] == "reshaped":
        return f"{_format_shape(row['shape'])} to {_format_shape(row['second_shape'])}"
    return f"{row['status']} {_format_shape(row['shape'] or row['second_shape'])}"


def _describe_dtype_change(row: TensorDiffRow) -> str:
    before, after = row["dtype"], row["second_dtype"]
    return "" if before == after else f"{before} to {after}"


def _format_shape(shape: list[int] | None) -> str:
    return " x ".join(f"{size:,}" for size in shape or ()) or "scalar"


def _summarize_probe_diff(document: Document) -> Iterator[SummaryBlock]:
    tables = document["tables"]
    scheme = document["protocol"]["headline_scheme"]
    metric, title = next(
        (key, title)
        for key, title in MODEL_METRIC_TITLES.items()
        if key == "hidden_sqnr_db" or any(_has_value(row.get(key)) for row in tables["model"])
    )
    titles = ["scheme", title, "", "top-1", ""]
    rows = [
        [row["scheme"], *_format_pair(row[metric], ".3g"), *_format_pair(row["top1"], ".1%")]
        for row in tables["model"]
    ]
    yield named_table(titles, rows)
    yield ""
    titles = ["layer", f"{scheme}, dB", "", "change", "crest", "", "rank", ""]
    rows = []
    for row in tables["layers"][: document["config"]["rows"]]:
        sqnr = row["sqnr_db"].get(scheme, {})
        change = sqnr.get("change")
        rows.append(
            [
                row["name"],
                *_format_pair(sqnr, ".1f"),
                "-" if change is None else f"{change:+.1f}",
                *_format_pair(row["crest"], ".1f"),
                *_format_pair(row["rank"], "d"),
            ]
        )
    yield named_table(titles, rows)
    yield "column pairs: first run, second run; layers are sorted by SQNR change"


def _has_value(pair: Mapping[str, Any] | None) -> bool:
    return pair is not None and pair["first"] is not None


def _format_pair(pair: Mapping[str, Any], format_spec: str) -> tuple[str, str]:
    first, second = (
        "-" if pair.get(side) is None else format(pair[side], format_spec)
        for side in ("first", "second")
    )
    return first, second


def _format_percent(ratio: float) -> str:
    return f"{100 * ratio:.3g}%"
