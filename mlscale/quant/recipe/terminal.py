"""Terminal summaries of `mlscale quant recipe`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.report.numbers import compact, counted
from mlscale.core.summary import (
    Document,
    SummaryBlock,
    plain_table,
    short_table,
)
from mlscale.quant.recipe.report import conditions_table

if TYPE_CHECKING:
    from collections.abc import Iterator

PLAN = {
    "parameters": "parameters",
    "tokens": "tokens per training run",
    "tokens_per_parameter": "tokens a parameter",
    "trainings": "training runs",
    "flops_per_training": "FLOPs per training run",
    "flops": "FLOPs of all",
    "device_days": "days",
}
GIB = 2**30


def summarize_recipe(document: Document) -> Iterator[SummaryBlock]:
    """Summarize what each condition came to, and what was found."""
    tables = document["tables"]
    rows = tables.get("conditions", [])
    if not rows:
        return
    yield short_table(conditions_table(rows))
    protocol = document["protocol"]
    yield (
        f"{compact(protocol['parameters'])} parameters, "
        f"{compact(protocol['tokens_per_training'])} tokens per run, "
        f"{counted(protocol['seeds'], 'seed')}; the first row is the control"
    )
    yield "lost: seeds that diverged; %: rise of the validation loss"
    yield "KL: from the exact model, thousandths of a nat a token"
    yield ""
    yield from tables["verdict"].values()


def summarize_plan(document: Document) -> Iterator[SummaryBlock]:
    """Summarize what a grid would train and what that takes."""
    metrics, protocol = document["metrics"], document["protocol"]
    table = plain_table("", "", right=("",))
    for name, title in PLAN.items():
        text = f"{title} {protocol[name]}" if name == "device_days" else title
        table.add_row(text, _large(metrics[name]["value"]))
    for name, metric in metrics.items():
        if name.startswith("memory_"):
            number_format = name.removeprefix("memory_")
            table.add_row(f"GiB in {number_format}, about", f"{metric['value'] / GIB:,.2g}")
    yield table
    yield ""
    conditions = plain_table("condition", "axes")
    for row in document["tables"]["conditions"]:
        conditions.add_row(row["label"], ", ".join(row["axes"]) or "-")
    yield conditions


def _large(value: float) -> str:
    if value >= 1e15:
        return f"{value:.2g}"
    return f"{value:,.0f}" if value < 1e6 and value == int(value) else compact(value)
