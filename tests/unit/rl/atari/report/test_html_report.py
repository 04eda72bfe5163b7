"""The Atari HTML report's tables, figures and exports agree with the result tables."""

from __future__ import annotations

import csv
import dataclasses
import io
import re
from html.parser import HTMLParser
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from mlscale.core.report.figures import use_figure_style
from mlscale.core.report.numbers import format_percent
from mlscale.core.runs import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.rl.atari.config import CompareConfig
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.curves import LearningCurve, SeedCurve
from mlscale.rl.atari.metrics.scales import HWRNS_SCALE
from mlscale.rl.atari.metrics.scoring import (
    collect_aggregate_metrics,
    describe_scoring_options,
    score_agents,
)
from mlscale.rl.atari.records import resolve_reference_scores
from mlscale.rl.atari.report import figure_games, figures_overall
from mlscale.rl.atari.report.export_tables import build_publication_table
from mlscale.rl.atari.report.html_report import write_scoring_report
from mlscale.rl.atari.report.tables import (
    build_aggregates_table,
    build_comparison_table,
    build_games_table,
    build_improvement_table,
    format_aggregate_title,
)
from mlscale.rl.atari.scores.table import read_scores

if TYPE_CHECKING:
    from pathlib import Path

    from matplotlib.figure import Figure

SCRIPT_TAG_NAME = "<script>alert(1)</script>"
CONFIG = CompareConfig(agents=("a", "b"), resamples=100)
REFERENCE = resolve_reference_scores("saber-2019")
MULTI_SEED_SCORES = {
    "pong": np.array([10.0, 12.0, 14.0]),
    "breakout": np.array([-50.0, -40.0, -60.0]),  # below random play: off a log axis
    "alien": np.array([3e5, 2.9e5, 3.1e5]),  # above the record
    "surround": np.array([1.0, 2.0, 3.0]),  # no record
}
CURVE = LearningCurve(
    "a",
    "pong",
    tuple(
        SeedCurve(np.array([1_000, 2_000]), row)
        for row in np.array([[-21.0, 10], [-9, 12], [0, 14]])
    ),
)
SINGLE_SEED_SCORES = {
    "pong": np.array([21.0]),
    "breakout": np.array([1.7]),
    "boxing": np.array([50.0]),
}


def make_result(*agents: AgentRuns) -> Result:
    tables = score_agents(agents, CONFIG, REFERENCE)
    return Result(
        study="atari.compare",
        metrics=collect_aggregate_metrics(tables),
        protocol=describe_scoring_options(CONFIG, REFERENCE),
        tables=tables,
    )


def make_agent_runs(name: str = "a", frames: int | None = 200_000_000) -> AgentRuns:
    return AgentRuns.from_scores(agent=name, scores=MULTI_SEED_SCORES, frames=frames, origin="test")


@pytest.fixture(scope="module")
def result() -> Result:
    return make_result(
        dataclasses.replace(make_agent_runs("a"), curves=(CURVE,)),
        AgentRuns.from_scores(
            agent=SCRIPT_TAG_NAME,
            scores=SINGLE_SEED_SCORES,
            frames=None,
            origin=SCRIPT_TAG_NAME,
            caveats=(SCRIPT_TAG_NAME,),
        ),
    )


@pytest.fixture(scope="module")
def run(result: Result, tmp_path_factory: pytest.TempPathFactory) -> Run:
    run = Run("atari.compare", CONFIG, tmp_path_factory.mktemp("run"))
    run.note(f"note on {SCRIPT_TAG_NAME}")
    write_scoring_report(run, result, title=f"a against {SCRIPT_TAG_NAME}")
    return run


def read_artifact(run: Run, name: str) -> str:
    assert run.path is not None
    return (run.path / name).read_text("utf-8")


def plot_figure(paint: Any, *arguments: Any) -> Figure:
    from matplotlib.figure import Figure

    with use_figure_style():
        figure = Figure()
        paint(figure, *arguments)
    return figure


@pytest.mark.renders_figures
def test_report_writes_all_figures_and_exports(run: Run) -> None:
    stems = (
        "hwrns_by_game",
        "learning_hwrns",
        "learning_by_game",
        "aggregate_scores_hwrns",
        "performance_profiles_hwrns",
        "learning_efficiency_hwrns",
        "probability_of_improvement",
    )
    figures = [f"figures/{stem}.{kind}" for stem in stems for kind in ("svg", "png", "pdf")]
    tables = ["report.html", "games.csv", "games.md", "games.tex", "aggregates.csv"]
    report_tables = [name for name in run.artifacts if name.startswith("tables/")]
    assert report_tables
    assert sorted(run.artifacts) == sorted(figures + tables + report_tables)


def test_report_is_skipped_for_run_without_directory(
    result: Result, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mlscale.core.report.figures.render_figure", None)
    run = Run("atari.compare", CONFIG)
    write_scoring_report(run, result, title="t")
    assert run.artifacts == []


def test_report_escapes_agent_names_in_html_and_svg(run: Run) -> None:
    assert SCRIPT_TAG_NAME not in read_artifact(run, "report.html")
    assert "&lt;script&gt;alert(1)" in read_artifact(run, "report.html")
    for name in run.artifacts:
        if name.endswith(".svg"):
            assert SCRIPT_TAG_NAME not in read_artifact(run, name)


def test_report_html_is_well_formed_and_self_contained(run: Run) -> None:
    page = read_artifact(run, "report.html")
    opened: list[str] = []

    class Balance(HTMLParser):
        def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            if tag not in ("meta", "link", "input", "img"):
                opened.append(tag)

        def handle_endtag(self, tag: str) -> None:
            assert opened.pop() == tag

    Balance().feed(page)
    assert opened == []
    assert not re.search(r'(?:src|href)="(?!data:)|https?://', page)


def test_report_states_scoring_options_and_omitted_data(run: Run) -> None:
    page = read_artifact(run, "report.html")
    for text in (
        "saber-2019",
        "tying a record counts as breaking it",
        "capped at 200%",
        "3 for HWRNS, SABER and records, 4 for HNS; ",
        "(no record: surround)",
        "the human world record is unknown: Surround.",
        "the training budget is unknown or under 100,000 frames: &lt;script&gt;",
    ):
        assert text in page


@pytest.mark.renders_figures
@pytest.mark.parametrize(
    ("metric", "title", "other"), [("hns", "HNS", "HWRNS"), ("saber", "SABER", "HWRNS")]
)
def test_report_figures_use_selected_metric(
    metric: str, title: str, other: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    figures: dict[str, str] = {}

    def capture_text(_: Run, name: str, paint: Any, **__: float) -> str:
        texts = plot_figure(paint).findobj(lambda artist: hasattr(artist, "get_text"))
        figures[name] = " ".join(text.get_text() for text in texts)
        return "<svg/>"

    monkeypatch.setattr("mlscale.core.report.figures.render_figure", capture_text)
    config = dataclasses.replace(CONFIG, metric=metric)
    run = Run("atari.compare", config, tmp_path)
    agents = (dataclasses.replace(make_agent_runs("a"), curves=(CURVE,)), make_agent_runs("b"))
    tables = score_agents(agents, config, REFERENCE)
    result = Result(
        study="atari.compare", tables=tables, protocol=describe_scoring_options(config, REFERENCE)
    )
    write_scoring_report(run, result, title="t")
    raw_score_figures = {"probability_of_improvement", "learning_by_game"}
    stems = ("aggregate_scores", "performance_profiles", "learning_efficiency", "learning")
    names = {f"{metric}_by_game", *(f"{stem}_{metric}" for stem in stems)}
    assert set(figures) == names | raw_score_figures
    captions = re.findall(
        r"<figcaption>(.*?)</figcaption>", read_artifact(run, "report.html"), re.DOTALL
    )
    assert len(captions) == len(figures)
    for name in names:
        assert title in figures[name]
        assert other not in figures[name]
    assert sum(title in caption for caption in captions) >= len(names)
    assert f"{title} %" in read_artifact(run, "games.md")


def test_report_caption_mentions_off_scale_values_only_if_present(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mlscale.core.report.figures.render_figure", lambda *_, **__: "<svg/>")
    above = Run("atari.score", CONFIG, tmp_path)
    scores = {game: MULTI_SEED_SCORES[game] for game in ("pong", "alien")}
    write_scoring_report(
        above,
        make_result(AgentRuns.from_scores(agent="a", scores=scores, frames=None, origin="test")),
        title="t",
    )
    strip = "triangles in the gray strip."
    assert strip in read_artifact(run, "report.html")
    assert "The axis is logarithmic.<" in read_artifact(above, "report.html")


def test_report_formats_protocol_values_as_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mlscale.core.report.figures.render_figure", lambda *_, **__: "<svg/>")
    run = Run("atari.eval", CONFIG, tmp_path)
    protocol = {"full_actions": True, "reported": False, "stuck_frames": None, "max_frames": 5_000}
    write_scoring_report(
        run, dataclasses.replace(make_result(make_agent_runs()), protocol=protocol), title="t"
    )
    facts = dict(re.findall(r"<dt>(.*?)</dt>\s*<dd>(.*?)</dd>", read_artifact(run, "report.html")))
    expected = {
        "full action set": "yes",
        "reported": "no",
        "maximum frames without a reward": "none",
        "maximum frames per episode": "5,000",
    }
    assert {label: facts[label] for label in expected} == expected


def test_games_table_cells_match_result_rows(result: Result) -> None:
    agents = result.tables["agents"]
    table = build_games_table(agents, HWRNS_SCALE)
    names = [column.name for column in table.columns]
    expected = [(agent["agent"], row) for agent in agents for row in agent["games"]]
    for cells, (agent, row) in zip(table.rows, expected, strict=True):
        displayed = dict(zip(names, cells, strict=True))
        assert (displayed["Agent"], displayed["Game"]) == (agent, row["name"])
        assert displayed["Score"] == row["score"]
        assert displayed["HNS (%)"] == row["hns"]
        assert displayed["HWRNS (%)"] == row["hwrns"]
        assert displayed["Record broken"] is row["record_broken"]
    assert "Agent" not in [
        column.name for column in build_games_table(agents[:1], HWRNS_SCALE).columns
    ]


def test_comparison_aggregate_and_improvement_tables_match_result(result: Result) -> None:
    agents = result.tables["agents"]
    first, _ = build_comparison_table(agents, HWRNS_SCALE).rows
    names = ("hwrns_iqm", "hwrns_median", "hwrns_mean", "saber_mean", "hwrns_clipped_mean")
    assert first[:-1] == ("a", *(agents[0]["aggregates"][name]["value"] for name in names))
    all_rows = build_aggregates_table(agents)
    subset = build_aggregates_table(agents, {"hns_mean"})
    assert [row[1] for row in subset.rows] == ["a", SCRIPT_TAG_NAME]
    assert set(subset.rows) < set(all_rows.rows)
    pair = result.tables["improvement"][0]
    table = build_improvement_table([{**pair, "ci95": (0.25, 0.5)}])
    assert table.rows == (("a", SCRIPT_TAG_NAME, 2, pair["probability"], "0.250 to 0.500"),)


@pytest.mark.parametrize(
    ("ci95", "expected"),
    [
        ([0.856, 0.976], "85.6 to 97.6"),
        ([0.00012, 0.00031], "0.01 to 0.03"),
        ([0.00011, 0.00013], "0.011 to 0.013"),
        ([0.5, 0.5], "50.0 to 50.0"),
    ],
)
def test_games_table_interval_has_enough_digits_to_show_its_width(ci95, expected) -> None:
    (agent,) = make_result(make_agent_runs()).tables["agents"]
    agent["games"][0]["hwrns_ci95"] = ci95
    table = build_games_table([agent], HWRNS_SCALE)
    names = [column.name for column in table.columns]
    assert table.rows[0][names.index("HWRNS 95% CI")] == expected


def test_games_table_shows_episode_columns_only_for_evaluations() -> None:
    (agent,) = make_result(make_agent_runs()).tables["agents"]
    assert "Frames" not in [
        column.name for column in build_games_table([agent], HWRNS_SCALE).columns
    ]
    agent["games"][0] |= {"episodes": 6, "frames": 1200, "ends": {"cap": 2, "game over": 4}}
    table = build_games_table([agent], HWRNS_SCALE)
    names = [column.name for column in table.columns]
    assert table.rows[0][names.index("Episodes")] == 6
    assert table.rows[0][names.index("Episode end reasons")] == "cap 2, game over 4"
    assert table.rows[1][names.index("Frames")] is None


def test_games_csv_uses_ratios_and_publication_table_uses_percent(run: Run, result: Result) -> None:
    agent = result.tables["agents"][0]
    reader = csv.DictReader(io.StringIO(read_artifact(run, "games.csv")))
    rows = {row["game"]: row for row in reader if row["agent"] == "a"}
    assert float(rows["alien"]["hwrns"]) == agent["games"][2]["hwrns"]
    assert rows["alien"]["record_broken"] == "yes"
    assert rows["surround"]["hwrns"] == ""
    printed = build_publication_table(result.tables["agents"], HWRNS_SCALE)
    cell = printed.rows[2][printed.columns.index("a HWRNS %")]
    assert cell == 100 * agent["games"][2]["hwrns"]
    assert "<script" not in read_artifact(run, "games.md").replace("\\<script", "")


def test_games_csv_round_trips_through_read_scores(run: Run, result: Result) -> None:
    assert run.path is not None
    table = read_scores(run.path / "games.csv")
    again = {agent.agent: dict(agent.scores) for agent in table.agents}
    for agent in result.tables["agents"]:
        assert again[agent["agent"]] == {row["game"]: [row["score"]] for row in agent["games"]}


def test_aggregates_csv_includes_confidence_intervals(run: Run, result: Result) -> None:
    rows = list(csv.DictReader(io.StringIO(read_artifact(run, "aggregates.csv"))))
    iqm = next(row for row in rows if (row["agent"], row["aggregate"]) == ("a", "hwrns_iqm"))
    aggregate = result.tables["agents"][0]["aggregates"]["hwrns_iqm"]
    assert (float(iqm["ci95_low"]), float(iqm["ci95_high"])) == aggregate["ci95"]
    assert iqm["games"] == "3"


def test_report_cards_show_percent_interval_and_game_count(tmp_path: Path) -> None:
    run = Run("atari.score", CONFIG, tmp_path)
    write_scoring_report(run, make_result(make_agent_runs()), title="t")
    page = read_artifact(run, "report.html")
    value = r"mean HWRNS</span>\s*<strong>[\d.]+\s?%</strong>"
    assert re.search(value + r'\s*<span class="interval">95[^<]* [\d.]+\s?% to', page)
    assert re.search(r"world records broken</span>\s*<strong>1</strong>", page)
    assert "100% is the world record, 3 games" in page
    assert not any("improvement" in name for name in run.artifacts)


def test_report_has_no_figures_if_no_game_has_record(tmp_path: Path) -> None:
    agent = AgentRuns.from_scores(
        agent="a", scores={"surround": np.array([1.0])}, frames=5, origin="test"
    )
    run = Run("atari.score", CONFIG, tmp_path)
    write_scoring_report(run, make_result(agent), title="t")
    assert not any(name.startswith("figures/") for name in run.artifacts)
    assert "report.html" in run.artifacts


def test_game_bar_plot_shows_scores_and_marks_off_scale_values(result: Result) -> None:
    agents = result.tables["agents"][:1]
    (axes,) = plot_figure(figure_games.plot_game_scores, agents, HWRNS_SCALE).axes
    games = figure_games.rank_games(agents, HWRNS_SCALE)
    assert [name for name, _ in games] == ["Breakout", "Pong", "Alien"]
    bars = [patch for patch in axes.patches if patch.get_gid() != "strip"]
    ends = [bar.get_x() + bar.get_width() for bar in bars]
    assert ends == pytest.approx([value for _, (value,) in games if value and value > 0])
    (markers,) = [line for line in axes.lines if line.get_gid() == "off-scale"]
    assert list(markers.get_ydata()) == [0]
    (strip,) = [patch for patch in axes.patches if patch.get_gid() == "strip"]
    assert strip.get_x() < markers.get_xdata()[0] < strip.get_x() + strip.get_width()
    assert axes.get_xlim()[0] == strip.get_x()
    (record,) = [line for line in axes.lines if line.get_gid() == "full"]
    assert list(record.get_xdata()) == [1, 1]
    assert [text.get_text() for text in axes.texts] == [
        format_percent(value) for _, (value,) in games
    ]


def test_game_dot_plot_shows_every_score_of_every_agent(result: Result) -> None:
    agents = result.tables["agents"]
    figure = plot_figure(figure_games.plot_game_scores, agents, HWRNS_SCALE)
    (axes,) = figure.axes
    dots = [x for line in axes.lines if line.get_gid() is None for x in line.get_xdata()]
    markers = [x for line in axes.lines if line.get_gid() == "off-scale" for x in line.get_xdata()]
    scores = [
        row["hwrns"] for agent in agents for row in agent["games"] if row["hwrns"] is not None
    ]
    assert sorted(dots) == pytest.approx(sorted(value for value in scores if value > 0))
    # A score equal to the random score (0) and one below it.
    assert len(markers) == sum(value <= 0 for value in scores) == 2
    (legend,) = figure.legends
    assert "zero, negative or below 10%" in [text.get_text() for text in legend.get_texts()]


def test_profile_plot_draws_bands_only_for_agents_with_intervals(result: Result) -> None:
    figure = plot_figure(
        figures_overall.plot_performance_profiles,
        result.tables["profiles"],
        result.tables["agents"],
    )
    (axes,) = figure.axes
    assert len(axes.collections) == 1
    curve = result.tables["profiles"]["curves"][1]["fraction"]
    assert list(axes.lines[1].get_ydata()) == curve


def test_efficiency_plot_omits_agents_with_unknown_frames(result: Result) -> None:
    figure = plot_figure(
        figures_overall.plot_learning_efficiency, result.tables["agents"], HWRNS_SCALE
    )
    for axes, name in zip(figure.axes, ("mean", "median"), strict=True):
        (line,) = axes.lines
        value = result.tables["agents"][0]["aggregates"][f"hwrns_{name}"]["value"]
        assert (line.get_xdata()[0], line.get_ydata()[0]) == (200_000_000, value)


def test_improvement_heatmap_has_x_in_rows_and_y_in_columns(result: Result) -> None:
    figure = plot_figure(
        figures_overall.plot_improvement_heatmap,
        result.tables["improvement"],
        result.tables["agents"],
    )
    (axes,) = figure.axes
    pair = result.tables["improvement"][0]
    assert (pair["x"], pair["y"]) == ("a", SCRIPT_TAG_NAME)
    (image,) = axes.images
    grid = image.get_array()
    assert grid is not None
    assert grid[0, 1] == pair["probability"]
    assert f"{100 * pair['probability']:.0f}%" in [text.get_text() for text in axes.texts]


def test_improvement_heatmap_shows_only_reference_columns_for_many_agents(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("mlscale.rl.atari.metrics.improvement.MAX_AGENTS_FOR_ALL_PAIRS", 3)
    agents = [
        AgentRuns.from_scores(agent=name, scores={"pong": np.array([points])}, origin="test")
        for name, points in (("a", 1.0), ("b", 2.0), ("c", 9.0), ("d", 3.0))
    ]
    tables = make_result(*agents).tables
    assert tables["improvement_against"] == ["a", "c"]
    (axes,) = plot_figure(
        figures_overall.plot_improvement_heatmap,
        tables["improvement"],
        tables["agents"],
        ["a", "c"],
    ).axes
    grid = axes.images[0].get_array()
    assert grid is not None
    assert grid.filled(-1).tolist() == [[-1, 0], [1, 0], [1, -1], [1, 0]]


def test_spread_label_positions_moves_labels_minimally() -> None:
    spread = figures_overall.spread_label_positions
    assert spread([0, 5, 9], 1, -10) == [0, 5, 9]
    assert spread([3, 3], 1, -10) == [2.5, 3.5]
    assert spread([0, 0.2, 0.4, 9], 1, 0) == [0, 1, 2, 9]


def test_format_aggregate_title_spells_out_keys() -> None:
    assert format_aggregate_title("hwrns_iqm") == "IQM HWRNS"
    assert format_aggregate_title("chns_gap") == "optimality gap CHNS"
    assert format_aggregate_title("records_broken") == "world records broken"


def test_scoring_report_defines_its_metrics_and_marks_only_the_gap_as_lower(tmp_path: Path) -> None:
    run = open_run("atari.compare", CONFIG, out=tmp_path)
    write_scoring_report(run, make_result(make_agent_runs()), title="Scores")
    top = (tmp_path / "report.html").read_text(encoding="utf-8").partition("<h2>")[0]
    assert "human world record normalized score" in top
    assert "interquartile mean" in top
    cards = re.findall(r'class="name">(.*?)<(.*?)</li>', top, re.DOTALL)
    assert [name for name, text in cards if "lower is better" in text] == ["optimality gap HWRNS"]
