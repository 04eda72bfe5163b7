"""What a page holds of a run, and the files of its tables."""

from dataclasses import dataclass
from pathlib import Path

from mlscale.core.config import Seeded
from mlscale.core.report.blocks import Column, Report, Section, SortableTable
from mlscale.core.report.build import render_html, report_on, write_page
from mlscale.core.report.heat_map import HeatMap
from mlscale.core.results import Result
from mlscale.core.runs import Run, open_run


@dataclass(frozen=True)
class WithoutSeed:
    width: int = 1


def table(cell: str) -> SortableTable:
    return SortableTable(caption="", columns=(Column("a"),), rows=((cell,),))


def test_every_table_has_files_of_its_own(tmp_path: Path) -> None:
    sections = (
        Section("By game", (table("first"), table("second"))),
        Section("by game!", (table("third"),)),
        Section("%", (table("fourth"),)),
    )
    run = open_run("t.study", Seeded(), out=tmp_path / "run")
    write_page(run, Report(title="t", sections=sections))
    files = (tmp_path / "run" / "tables").glob("*.csv")
    assert {path.name: path.read_text() for path in files} == {
        "by_game.csv": "a\nfirst\n",
        "by_game_2.csv": "a\nsecond\n",
        "by_game_3.csv": "a\nthird\n",
        "table.csv": "a\nfourth\n",
    }


def test_the_column_of_names_is_as_wide_as_the_longest() -> None:
    heat_map = HeatMap(
        caption="",
        corner="",
        columns=("a",),
        rows=(("short", (None,)), ("a", (None,))),
        scale=(),
        scale_title="",
    )
    assert "--name:5ch" in render_html(Report(title="t", sections=(Section("s", (heat_map,)),)))


def test_what_a_run_does_not_have_is_no_fact() -> None:
    report = report_on(Run("t.study", WithoutSeed()), Result(study="t.study"), title="t")
    assert list(report.facts.entries) == ["study", "date", "versions", "command"]
