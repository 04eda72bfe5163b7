"""Report metadata and the exported table files."""

from dataclasses import dataclass
from pathlib import Path

from mlscale.core.config import SeededConfig
from mlscale.core.report.blocks import Column, Report, Section, SortableTable
from mlscale.core.report.build import build_report, render_html, write_html_report
from mlscale.core.report.heat_map import HeatMap
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run


@dataclass(frozen=True)
class WithoutSeed:
    width: int = 1


def make_table(cell: str) -> SortableTable:
    return SortableTable(caption="", columns=(Column("a"),), rows=((cell,),))


def test_exported_tables_get_unique_file_names(tmp_path: Path) -> None:
    sections = (
        Section("By game", (make_table("first"), make_table("second"))),
        Section("by game!", (make_table("third"),)),
        Section("%", (make_table("fourth"),)),
    )
    run = open_run("t.study", SeededConfig(), out=tmp_path / "run")
    write_html_report(run, Report(title="t", sections=sections))
    files = (tmp_path / "run" / "tables").glob("*.csv")
    assert {path.name: path.read_text() for path in files} == {
        "by_game.csv": "a\nfirst\n",
        "by_game_2.csv": "a\nsecond\n",
        "by_game_3.csv": "a\nthird\n",
        "table.csv": "a\nfourth\n",
    }


def test_section_export_name_overrides_table_file_name(tmp_path: Path) -> None:
    section = Section("New title", (make_table("first"),), export_name="old_title")
    write_html_report(
        open_run("t.study", SeededConfig(), out=tmp_path), Report(title="t", sections=(section,))
    )
    assert [path.name for path in (tmp_path / "tables").glob("*.csv")] == ["old_title.csv"]


def test_heat_map_name_column_fits_longest_name() -> None:
    heat_map = HeatMap(
        caption="",
        corner="",
        columns=("a",),
        rows=(("short", (None,)), ("a", (None,))),
        scale=(),
        scale_title="",
    )
    assert "--name:5ch" in render_html(Report(title="t", sections=(Section("s", (heat_map,)),)))


def test_report_omits_seed_for_config_without_seed() -> None:
    report = build_report(Run("t.study", WithoutSeed()), Result(study="t.study"), title="t")
    assert list(report.facts.entries) == ["study", "date", "versions"]
