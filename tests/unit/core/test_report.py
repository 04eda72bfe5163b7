"""Reports: self-contained, well-formed, escaped, with the numbers they were given."""

from __future__ import annotations

import base64
import hashlib
import json
import re
from dataclasses import dataclass
from html.parser import HTMLParser

import pytest

from mlscale.core import colors
from mlscale.core.report import numbers
from mlscale.core.report.blocks import (
    Card,
    Column,
    Facts,
    FigureBlock,
    Report,
    Section,
    Snippet,
    SortableTable,
    Widget,
)
from mlscale.core.report.build import render_html, report_on
from mlscale.core.report.heat_map import HeatCell, HeatMap
from mlscale.core.results import Result
from mlscale.core.runs import Run
from mlscale.core.safe_text import visible

DASH, MINUS = "\N{EN DASH}", "\N{MINUS SIGN}"
HOSTILE = "<script>alert('x')</script>\"' onload=alert(1) {{ 7 * 7 }} a.\u202egpj\x1b[1m"
SVG = f"<svg xmlns='http://www.w3.org/2000/svg'><text>{HOSTILE}</text></svg>"
TABLE = SortableTable(
    caption=HOSTILE,
    columns=(
        Column("Name", help=HOSTILE),
        Column("Points", "number", 1),
        Column("Share, %", "percent"),
        Column("Won", "yes_no"),
    ),
    rows=((HOSTILE, 1234.56, 0.123456789, True), ("b", None, -0.000001, None)),
    filter_from=2,
)
HEAT_MAP = HeatMap(
    caption=HOSTILE,
    corner=HOSTILE,
    columns=("a.b", HOSTILE),
    rows=((HOSTILE, (HeatCell("1.5", 0.0, HOSTILE), None)), ("r", (HeatCell("", None, "d"), None))),
    scale=((0.0, HOSTILE), (0.25, "middle")),
    scale_title=HOSTILE,
)
REPORT = Report(
    title=HOSTILE,
    status="failed",
    facts=Facts({"command": HOSTILE}),
    notes=(HOSTILE,),
    cards=(Card(name=HOSTILE, value="1", interval="0 to 2", n=HOSTILE, unit="points"),),
    sections=(
        Section(
            HOSTILE,
            (
                TABLE,
                FigureBlock(svg=SVG, caption=HOSTILE, alt=HOSTILE),
                HEAT_MAP,
                Snippet(caption=HOSTILE, text=HOSTILE),
                Facts({HOSTILE: HOSTILE}),
            ),
        ),
    ),
    details={"config": {HOSTILE: [HOSTILE, float("nan")]}},
)
VOID = {"meta", "link", "input", "img", "br", "wbr"}


class Page(HTMLParser):
    """Collects what a page holds, refusing tags that do not close in order."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.cells: list[tuple[str, str]] = []
        self.scripts: list[str] = []
        self.feed(page)
        self.close()
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        assert len(dict(attrs)) == len(attrs), f"{tag} names an attribute twice"
        self.tags.append((tag, dict(attrs)))
        if tag not in VOID:
            self.open.append(tag)
        if tag == "td" and "data-sort" in dict(attrs):
            self.cells.append((dict(attrs)["data-sort"] or "", ""))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self.open[-1:] == ["td"] and "figure" not in self.open:
            self.cells[-1] = (self.cells[-1][0], data)
        if self.open[-1:] == ["script"]:
            self.scripts.append(data)


@pytest.fixture(scope="module")
def page() -> str:
    return render_html(REPORT)


def test_hostile_names_stay_text(page: str) -> None:
    assert "alert(&#39;x&#39;)" in page
    assert "{{ 7 * 7 }}" in page
    assert page.count("<script") == 1
    assert visible(page, keep="\n\t") == page
    assert r"\u202egpj\x1b[1m" in page
    assert not [tag for tag, attrs in Page(page).tags if any(k.startswith("on") for k in attrs)]


def test_the_page_fetches_nothing(page: str) -> None:
    addresses = [
        value or ""
        for _, attrs in Page(page).tags
        for name, value in attrs.items()
        if name in ("src", "href", "srcset", "action", "data", "poster")
    ]
    assert addresses
    assert all(address.startswith("data:") for address in addresses)
    assert not re.search(r"https?://|url\(|@import", page)
    assert "default-src 'none'" in page


def test_only_the_pages_own_script_may_run(page: str) -> None:
    (script,) = Page(page).scripts
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    policy = next(a["content"] for t, a in Page(page).tags if t == "meta" and "http-equiv" in a)
    assert f"script-src 'sha256-{digest}'" in (policy or "")


def test_the_figure_is_inside_the_page(page: str) -> None:
    (image,) = [attrs for tag, attrs in Page(page).tags if tag == "img"]
    assert base64.b64decode((image["src"] or "").partition(",")[2]).decode() == SVG
    assert image["alt"] == visible(HOSTILE)


def test_cells_show_rounded_and_sort_by_full_values(page: str) -> None:
    assert Page(page).cells == [
        ("1234.56", "1,234.6"),
        ("0.123456789", "12.35"),
        ("yes", "yes"),
        ("", DASH),
        ("-1e-06", "0.00"),
        ("", DASH),
    ]


def test_a_heat_map_shows_numbers_in_colors_and_more_on_hovering(page: str) -> None:
    cells = [a for t, a in Page(page).tags if t == "td" and "data-sort" not in a]
    assert [cell.get("title") for cell in cells] == [visible(HOSTILE), None, "d", None]
    assert [cell.get("style") for cell in cells] == [
        f"background:{colors.ANCHORS[0]};color:{colors.BLACK}",
        None,
        None,
        None,
    ]
    assert ">1.5</td>" in page
    assert "a<wbr>.b" in page


def test_a_heat_map_has_a_legend(page: str) -> None:
    styles = [attrs.get("style") or "" for _, attrs in Page(page).tags]
    (bar,) = [style for style in styles if "gradient" in style]
    assert bar.index(colors.ANCHORS[0]) < bar.index(colors.ANCHORS[-1])
    assert '<span style="left:25.0%">middle</span>' in page


def test_heat_map_rows_must_fit_the_columns() -> None:
    with pytest.raises(ValueError, match="1 cells for 2 columns: r"):
        HeatMap(
            caption="",
            corner="",
            columns=("a", "b"),
            rows=(("r", (None,)),),
            scale=(),
            scale_title="",
        )


def test_a_snippet_keeps_its_lines() -> None:
    text = '{\n  "a": [1]\n}'
    page = render_html(
        Report(title="t", sections=(Section("s", (Snippet(caption="c", text=text),)),))
    )
    assert "<code>{\n  &#34;a&#34;: [1]\n}</code>" in page


def test_names_break_at_dots_and_their_column_is_as_wide() -> None:
    table = SortableTable(
        caption="c",
        columns=(Column("a"), Column("b", "long"), Column("c")),
        rows=(("model.layer", "x.y", "x.y"),),
    )
    page = render_html(Report(title="t", sections=(Section("s", (table,)),)))
    assert "--name:11ch" in page
    assert "model<wbr>.layer</th>" in page
    assert 'class="long" data-sort="x.y">x<wbr>.y</td>' in page
    assert 'data-sort="x.y">x.y</td>' in page


def test_magnitudes_sort_as_numbers() -> None:
    column = Column("a", "magnitude", 3)
    assert column.is_numeric
    assert column.show(1.2345e-6) == f"1.23e{MINUS}6"
    assert column.sort_key(1.2345e-6) == "1.2345e-06"
    assert column.show(None) == DASH


def test_headers_are_buttons_and_long_tables_have_a_filter(page: str) -> None:
    tags = [tag for tag, _ in Page(page).tags]
    assert tags.count("button") == 4
    assert tags.count("input") == 1
    short = Report(
        title="t",
        sections=(Section("s", (SortableTable(caption="c", columns=(Column("a"),), rows=()),)),),
    )
    assert "<input" not in render_html(short)


def test_a_widget_brings_its_script_and_data_that_cannot_close_it() -> None:
    widget = Widget(name="w", data={"a": HOSTILE}, script="draw(1 < 2)", style="#w { color: red }")
    page = render_html(Report(title="t", sections=(Section("s", (widget,)),)))
    data, _, script = Page(page).scripts
    assert json.loads(data) == {"a": HOSTILE}
    assert script == widget.script
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    assert f" 'sha256-{digest}'\">" in page
    assert widget.style in page
    assert 'id="w"' in page


def test_what_is_empty_leaves_no_trace() -> None:
    page = render_html(Report(title="only a title"))
    assert [tag for tag, _ in Page(page).tags if tag in ("h2", "details", "ul", "table")] == []
    assert "Status: " not in page


def test_a_failed_run_says_so(page: str) -> None:
    assert "Status: failed. The numbers below cover what was done." in page


def test_rows_must_fit_the_columns() -> None:
    with pytest.raises(ValueError, match="2 cells for 1 columns"):
        SortableTable(caption="c", columns=(Column("a"),), rows=(("x", "y"),))


@dataclass(frozen=True)
class Config:
    seed: int = 7
    device: str = "cpu"


def test_report_on_tells_of_the_run() -> None:
    run = Run("atari.score", Config())
    run.note("first")
    result = Result(study="atari.score", protocol={"ties": "count"}, notes=("first", "second"))
    report = report_on(run, result, title="t")
    assert report.facts.entries["study"] == "atari.score"
    assert report.facts.entries["seed"] == "7"
    assert report.notes == ("first", "second")
    assert report.details["config"] == {"seed": 7, "device": "cpu"}
    assert report.details["protocol"] == {"ties": "count"}
    assert report.details["environment"]["device"] == "cpu"
    Page(render_html(report))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (numbers.fixed(-1234.567), f"{MINUS}1,234.57"),
        (numbers.fixed(-0.001), "0.00"),
        (numbers.fixed(None), DASH),
        (numbers.fixed(float("nan")), DASH),
        (numbers.significant(1234.5), "1,234"),
        (numbers.significant(0.0), "0"),
        (numbers.magnitude(0.00123456), "0.00123"),
        (numbers.magnitude(0.000123456), f"1.23e{MINUS}4"),
        (numbers.magnitude(-1.5e-10, 2), f"{MINUS}1.5e{MINUS}10"),
        (numbers.magnitude(24178.6), "24,179"),
        (numbers.magnitude(3.21e8), "3.21e8"),
        (numbers.magnitude(0.0), "0"),
        (numbers.magnitude(None), DASH),
        (numbers.magnitude(float("inf")), DASH),
        (numbers.percent(0.04651), "4.65\xa0%"),
        (numbers.percent(1.26), "126\xa0%"),
        (numbers.percent(-0.05), f"{MINUS}5.00\xa0%"),
        (numbers.percent(None), DASH),
        (numbers.points(0.0123, 2), "+1.23"),
        (numbers.points(-0.012), f"{MINUS}1.2"),
        (numbers.points(0.00001), "0.0"),
        (numbers.interval((0.1, 0.2), numbers.percent), "10.0\xa0% to 20.0\xa0%"),
        (numbers.interval(None), ""),
        (numbers.interval_of({"ci95": (-0.01, 0.02)}, 1, 100), f"{MINUS}1.0 to 2.0"),
        (numbers.interval_of(None), ""),
        (numbers.mean_of({"mean": 0.02}, 100), 2.0),
        (numbers.mean_of(None), None),
        (numbers.estimate({"mean": 0.1, "ci95": (0.0, 0.2)}), "0.10 [0.00, 0.20]"),
        (numbers.estimate({"mean": 0.1, "ci95": None}, unit=" nats"), "0.10 nats (no interval)"),
        (numbers.counted(1, "tensor"), "1 tensor"),
        (numbers.counted(1200, "matrix", "matrices"), "1,200 matrices"),
        (
            numbers.in_words({"max_bits": [1200, 8], "text": "", "tied": False}),
            "max bits: 1,200, 8; tied: no",
        ),
        (numbers.tick(0.001), "0.1\xa0%"),
        (numbers.tick(10.0), "1,000\xa0%"),
        (numbers.tick(-0.5), f"{MINUS}50\xa0%"),
        (numbers.compact(200_000_000), "200M"),
        (numbers.compact(10_000_000_000), "10B"),
        (numbers.compact(400_000), "400k"),
        (numbers.compact(12), "12"),
        (numbers.compact(None), DASH),
    ],
)
def test_numbers(text: str, expected: str) -> None:
    assert text == expected
