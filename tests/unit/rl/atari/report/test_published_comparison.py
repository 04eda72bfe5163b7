"""The `atari eval` report's comparison with the built-in published agents."""

import csv
import dataclasses
import html
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib.figure import Figure

from mlscale.core.report.figures import use_figure_style
from mlscale.core.runs.run import Run
from mlscale.rl.atari import compare, evaluate
from mlscale.rl.atari.config import CompareConfig, EvalConfig
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.published_baselines import score_published_baselines
from mlscale.rl.atari.metrics.scales import HNS_SCALE, HWRNS_SCALE
from mlscale.rl.atari.metrics.scoring import build_agent_row
from mlscale.rl.atari.published import load_published_agents
from mlscale.rl.atari.records import load_builtin_reference
from mlscale.rl.atari.report import published_comparison
from mlscale.rl.atari.report.published_comparison import PROTOCOL_CAVEAT

pytestmark = pytest.mark.renders_figures

CONFIG = EvalConfig(agent="noop", resamples=100)
REFERENCE = load_builtin_reference()


def make_agent_row(**scores: list[float]) -> Any:
    arrays = {game: np.array(values, float) for game, values in scores.items()}
    runs = AgentRuns.from_scores(
        agent="mine", scores=arrays, frames=10_000_000, origin="evaluated with protocol"
    )
    return build_agent_row(runs, CONFIG, REFERENCE)


def test_published_baselines_match_hand_computation() -> None:
    # Rainbow scores 20.9 in Pong (random -20.7, record 21) and 417.5 in Breakout (1.7, 864).
    baselines = score_published_baselines(["pong", "breakout"], CONFIG, REFERENCE)
    rainbow = next(row for info, row in baselines.scored if info.id == "rainbow")
    expected = ((20.9 + 20.7) / (21 + 20.7) + (417.5 - 1.7) / (864 - 1.7)) / 2
    assert rainbow["aggregates"]["hwrns_mean"]["value"] == pytest.approx(expected)
    assert rainbow["frames"] == 200_000_000


@pytest.mark.parametrize("options", [{}, {"saber_clip": "both", "ties": "strict"}])
def test_published_baselines_match_atari_compare(options: dict[str, Any]) -> None:
    games = ["boxing", "pong", "qbert", "skiing"]
    baselines = score_published_baselines(games, dataclasses.replace(CONFIG, **options), REFERENCE)
    ids = tuple(info.id for info, _ in baselines.scored)
    config = CompareConfig(agents=ids, games=",".join(games), report=False, **options)
    result = compare.run_compare(config, Run("atari.compare", config))
    for (_, row), expected in zip(baselines.scored, result.tables["agents"], strict=True):
        assert row["aggregates"] == expected["aggregates"]


def test_published_baselines_exclude_agents_that_lack_a_game() -> None:
    games = ["pong", "defender"]
    baselines = score_published_baselines(games, CONFIG, REFERENCE)
    assert {info.id: missing for info, missing in baselines.excluded} == {
        "dreamerv2": ("defender",),
        "simple": ("defender",),
        "go_explore": ("defender",),
        "gdi_i3": ("pong",),
    }
    assert len(baselines.scored) + len(baselines.excluded) == len(load_published_agents())
    assert all(row["hns_games"] == sorted(games) for _, row in baselines.scored)


def test_published_ranking_plot_shows_scores_budgets_and_off_scale_values() -> None:
    evaluated = make_agent_row(pong=[-21] * 3, breakout=[0] * 3, qbert=[0, 50, 100])
    baselines = score_published_baselines(evaluated["hns_games"], CONFIG, REFERENCE)
    published = {info.id: row for info, row in baselines.scored}
    ranked = [published["go_explore"], published["dqn_200m"], evaluated]
    with use_figure_style():
        figure = Figure()
        published_comparison.plot_published_ranking(figure, ranked, evaluated, HWRNS_SCALE)
    assert [label.get_text() for label in figure.axes[0].get_yticklabels()] == [
        "Go-Explore, budget unknown",
        "DQN, 200M frames",
        "mine, 10M frames",
    ]
    for axes, key in zip(figure.axes, ("hwrns_mean", "hwrns_median"), strict=True):
        points = [line for line in axes.lines if line.get_gid() not in ("full", "minor-ticks")]
        assert [point.get_xdata()[0] for point in points[:2]] == [
            row["aggregates"][key]["value"] for row in ranked[:2]
        ]
        assert [point.get_marker() for point in points] == ["o", "o", "<"]  # "mine" is negative


def test_published_section_falls_back_to_hns_without_world_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("mlscale.core.report.figures.render_figure", lambda *_, **__: "<svg/>")
    baselines = score_published_baselines(["surround"], CONFIG, REFERENCE)
    sections = [
        published_comparison.build_published_section(
            Run("atari.eval", CONFIG), make_agent_row(surround=[0]), "saber", baselines, scale
        )
        for scale in (HWRNS_SCALE, HNS_SCALE)
    ]
    assert sections[0] == sections[1]


def test_eval_report_leads_with_published_agents_and_leaves_result_unchanged(
    tmp_path: Path,
) -> None:
    config = EvalConfig(agent="rainbow", games="pong,breakout", resamples=100)
    result = evaluate.run(config, Run("atari.eval", config, tmp_path))
    without_report = dataclasses.replace(config, report=False)
    assert result == evaluate.run(without_report, Run("atari.eval", without_report))
    assert [agent["agent"] for agent in result.tables["agents"]] == ["rainbow"]

    page = html.unescape((tmp_path / "report.html").read_text("utf-8"))
    first_caption = page.partition("<figcaption>")[2].partition("</figcaption>")[0]
    assert PROTOCOL_CAVEAT in first_caption
    assert "the same 2 games (Pong, Breakout)" in first_caption
    assert "GDI-I3" in first_caption
    with (tmp_path / "tables" / "published_agents.csv").open(encoding="utf-8") as file:
        names = [row["Agent"] for row in csv.DictReader(file)]
    assert "rainbow (this run)" in names
    assert "Rainbow" not in names  # an agent is not compared with itself
    assert "GDI-I3" not in names
    assert len(names) == 15
