"""The table of each output's error, for the terminal and the reports."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from mlscale.core.report.blocks import Column, SortableTable
from mlscale.core.report.summary import SummaryBlock, short_table
from mlscale.core.report.tables import Field, build_table

PLAIN_INT8_LABEL = "The error of plain int8"
MAX_PRINTED_OUTPUTS = 8
MAX_TABLE_WIDTH = 80


def build_output_table(
    outputs: Sequence[Mapping[str, Any]] | None, label: str = "The error"
) -> SortableTable | None:
    """Build the table of the error of each output, or return None if there is only one."""
    if not outputs or len(outputs) == 1:
        return None
    fields: list[Field] = [
        (Column("output", "long", short="output"), "name"),
        (
            Column("changed predictions or values, %", "percent", 1, short="changed, %"),
            lambda row: None if row["top1"] is None else 1 - row["top1"],
        ),
        (Column("KL, nats", "magnitude", 2, short="KL, nats"), "kl"),
        (Column("SQNR, dB", "number", 1, short="SQNR, dB"), "hidden_sqnr_db"),
        (Column("score RMSE", "magnitude", 2, short="RMSE"), "score_error"),
        (
            Column("RMSE, % of the standard deviation", "percent", 1, short="RMSE, % of std"),
            "variation_error",
        ),
    ]
    caption = f"{label} by output, starting with the worst."
    return build_table(caption, outputs, fields, omit_empty_columns=True)


def summarize_outputs(
    outputs: Sequence[Mapping[str, Any]] | None, label: str = "The error"
) -> Iterator[SummaryBlock]:
    """Yield the table of the worst outputs, if there are several."""
    if outputs and (table := build_output_table(outputs[:MAX_PRINTED_OUTPUTS], label)):
        yield from ("", replace(short_table(table), max_width=MAX_TABLE_WIDTH), table.caption)
        if len(outputs) > MAX_PRINTED_OUTPUTS:
            yield f"--json has all {len(outputs):,} rows."
