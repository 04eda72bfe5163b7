"""The tables and the report outline that method comparisons share."""

import re
from pathlib import Path

from mlscale.core.config import SeededConfig
from mlscale.core.report.blocks import Column, KeyValueList, Section
from mlscale.core.report.method_comparison import (
    ACCURACY_COLUMN,
    build_task_metrics_table,
    make_mean_card,
    write_comparison_report,
)
from mlscale.core.report.tables import build_table, make_interval_field
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result

NAME_FIELD = (Column("method"), "name")
SUMMARY = {"mean": 0.5, "ci95": (0.25, 0.75)}


def test_build_table_shows_means_intervals_and_missing_values() -> None:
    rows = [{"name": "a", "accuracy": SUMMARY}, {"accuracy": None}]
    interval = make_interval_field(ACCURACY_COLUMN, "accuracy")
    table = build_table("", rows, [NAME_FIELD, (ACCURACY_COLUMN, "accuracy"), interval])
    assert table.rows == (("a", 0.5, "25.0 to 75.0"), (None, None, ""))


def test_build_task_metrics_table_has_the_metrics_of_every_row() -> None:
    rows = [{"name": "a"}, {"name": "b", "metrics": {"mae": SUMMARY, "f1": None}}]
    table = build_task_metrics_table("", rows, [NAME_FIELD], "metrics")
    assert [column.name for column in table.columns] == ["method", "mae", "f1"]
    assert table.rows == (("a", None, None), ("b", 0.5, None))


def test_write_comparison_report_omits_empty_sections_and_escapes_names(tmp_path: Path) -> None:
    name = "<i>method</i>"
    rows = [{"name": name}]
    no_metrics = build_task_metrics_table("", rows, [NAME_FIELD], "metrics")
    write_comparison_report(
        open_run("t.study", SeededConfig(), out=tmp_path),
        Result(study="t.study", protocol={"task": name}),
        title=name,
        cards=[make_mean_card(name, SUMMARY, ACCURACY_COLUMN)],
        findings=[
            Section("Findings", (KeyValueList({name: name}),)),
            Section("No findings", (KeyValueList({}),)),
        ],
        evidence=[
            Section("Methods", (no_metrics, build_table("", rows, [NAME_FIELD]))),
            Section("No metrics", (no_metrics,)),
        ],
    )
    html = (tmp_path / "report.html").read_text()
    titles = re.findall(r">((?:No \w+|Findings|Methods|Protocol))</h2>", html)
    assert titles == ["Findings", "Methods", "Protocol"]
    assert name not in html
    assert "50.0%" in html
    assert [path.name for path in (tmp_path / "tables").glob("*.csv")] == ["methods.csv"]
