"""Export of tables as CSV, Markdown and LaTeX."""

import csv
import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.report.blocks import Column, SortableTable
from mlscale.core.report.exports import ExportTable, export_table, to_csv, to_latex, to_markdown
from mlscale.core.report.numbers import format_mean_with_ci
from mlscale.core.report.tables import build_table, make_interval_field
from mlscale.core.system.safe_text import escape_csv_cell

TABLE = ExportTable(
    columns=("game", "a_1", "frames"),
    rows=(("Q*bert", 0.125, 200_000_000), ("Tom & Jerry|50%", None, -3)),
    footer=(("mean", -1234.567, None),),
)


def test_to_csv_keeps_full_precision_and_blank_missing_cells() -> None:
    assert to_csv(TABLE) == (
        "game,a_1,frames\nQ*bert,0.125,200000000\nTom & Jerry|50%,,-3\nmean,-1234.567,\n"
    )


def test_to_markdown_formats_and_escapes_cells() -> None:
    assert to_markdown(TABLE) == (
        "| game | a_1 | frames |\n"
        "| --- | ---: | ---: |\n"
        "| Q\\*bert | 0.12 | 200,000,000 |\n"
        "| Tom & Jerry\\|50% | - | -3 |\n"
        "| mean | -1,234.57 | - |\n"
    )


def test_to_latex_formats_and_escapes_cells() -> None:
    assert to_latex(TABLE, num_digits=1) == (
        "% needs \\usepackage{booktabs}\n"
        "\\begin{tabular}{lrr}\n"
        "\\toprule\n"
        "game & a\\_1 & frames \\\\\n"
        "\\midrule\n"
        "Q*bert & 0.1 & 200,000,000 \\\\\n"
        "Tom \\& Jerry\\textbar{}50\\% & -- & $-$3 \\\\\n"
        "\\midrule\n"
        "mean & $-$1,234.6 & -- \\\\\n"
        "\\bottomrule\n"
        "\\end{tabular}\n"
    )


def test_to_latex_omits_footer_rule_without_footer() -> None:
    assert to_latex(ExportTable(("a",), ((1,),))).count("midrule") == 1


def test_to_latex_escapes_each_special_character_once() -> None:
    text = to_latex(ExportTable(("x",), ((r"\&%$#_{}~^<>|",),)))
    escaped = (
        r"\textbackslash{}\&\%\$\#\_\{\}\textasciitilde{}\textasciicircum{}"
        r"\textless{}\textgreater{}\textbar{} \\"
    )
    assert text.splitlines()[5] == escaped


def test_exports_keep_newlines_only_in_csv() -> None:
    table = ExportTable(("a\nb",), (("c\r\nd",),))
    assert to_csv(table) == '"a\nb"\n"c\r\nd"\n'
    assert to_markdown(table) == "| a b |\n| --- |\n| c d |\n"
    assert "a b \\\\\n" in to_latex(table)
    assert "c d \\\\\n" in to_latex(table)


def test_exports_escape_formulas_markup_and_control_characters() -> None:
    table = ExportTable(
        ("a",), (("=1+1",), ("-1",), ("\x1b[1m\u202e",), ("~~s~~ _d_ a_b $x$ &lt; & b",))
    )
    assert to_csv(table).splitlines()[1:4] == ["'=1+1", "-1", r"\x1b[1m\u202e"]
    assert to_markdown(table).splitlines()[4:] == [
        r"| \\x1b\[1m\\u202e |",
        r"| \~\~s\~\~ \_d\_ a_b \$x\$ \&lt; & b |",
    ]
    assert r"\textbackslash{}x1b[1m\textbackslash{}u202e \\" in to_latex(table)
    assert to_latex(ExportTable(("a",), (("[x] *",), ("*x",)))).splitlines()[5:7] == [
        r"{[}x] * \\",
        r"{*}x \\",
    ]


def test_to_markdown_omits_sign_of_negative_zero() -> None:
    assert to_markdown(ExportTable(("x",), ((-0.001,),))).splitlines()[2] == "| 0.00 |"


def test_table_from_records_has_column_for_every_key() -> None:
    table = ExportTable.from_records(
        [{"game": "pong", "a": 1}, {"game": "qbert", "b": 2.0}], [{"b": 3}]
    )
    assert table.columns == ("game", "a", "b")
    assert table.rows == (("pong", 1, None), ("qbert", None, 2.0))
    assert table.footer == ((None, None, 3),)


def test_export_table_rejects_row_of_wrong_length() -> None:
    with pytest.raises(ValueError, match="1 cells for 2 columns"):
        ExportTable(("a", "b"), ((1,),))


@given(st.lists(st.tuples(st.text(), st.floats(allow_nan=False)), min_size=1))
def test_to_csv_round_trips(rows: list[tuple[str, float]]) -> None:
    text = to_csv(ExportTable(("name", "value"), tuple(rows)))
    read = list(csv.reader(io.StringIO(text, newline="")))[1:]
    expected = [(escape_csv_cell(name), value) for name, value in rows]
    assert [(name, float(value)) for name, value in read] == expected


def test_export_table_rounds_markdown_and_latex_but_not_csv() -> None:
    table = SortableTable(
        caption="",
        columns=(Column("graph"), Column("accuracy, %", "percent", 1), Column("95 %")),
        rows=(("ring_2", 0.87654321, "\N{MINUS SIGN}0.1 to 2.0"), ("ada", None, "")),
    )
    files = export_table(table)
    assert files["csv"] == (
        f'graph,"accuracy, %",95 %\nring_2,{100 * 0.87654321},\N{MINUS SIGN}0.1 to 2.0\nada,,\n'
    )
    assert files["md"].splitlines()[1:3] == [
        "| --- | ---: | --- |",
        "| ring_2 | 87.7 | \N{MINUS SIGN}0.1 to 2.0 |",
    ]
    assert r"ring\_2 & 87.7 & $-$0.1 to 2.0 \\" in files["tex"]
    assert "ada & -- &" in files["tex"]


def test_csv_ends_with_unrounded_interval_bounds_in_the_displayed_unit():
    percent, loss = Column("accuracy (%)", "percent", 0), Column("loss", "number", 1)
    rows = [
        {"a": {"mean": 0.5, "ci95": (0.125, 0.875)}, "b": {"mean": -1.25, "ci95": (-2.25, -0.25)}},
        {"a": {"mean": 0.25, "ci95": None}, "b": {"mean": 1.0, "ci95": None}},
    ]
    fields = [(percent, "a"), make_interval_field(percent, "a"), (loss, "b")]
    fields += [
        make_interval_field(loss, "b"),
        (Column("gap"), lambda x: format_mean_with_ci(x["b"])),
    ]
    exported = export_table(build_table("", rows, fields))
    header, first, second = csv.reader(io.StringIO(exported["csv"]))
    assert header[:5] == ["accuracy (%)", "95% CI", "loss", "95% CI", "gap"]
    assert dict(zip(header[5:], map(float, first[5:]), strict=True)) == {
        "accuracy (%), 95% CI low": 12.5,
        "accuracy (%), 95% CI high": 87.5,
        "loss, 95% CI low": -2.25,
        "loss, 95% CI high": -0.25,
        "gap mean": -1.25,
        "gap low": -2.25,
        "gap high": -0.25,
    }
    assert second[5:] == ["", "", "", "", "1.0", "", ""]
    assert "low" not in exported["md"]
