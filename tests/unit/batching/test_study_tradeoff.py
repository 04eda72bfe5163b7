"""The comparison of `batch study` by optimizer steps, and its recommendation."""

import json
import shlex

import pytest
from inline_engine import InlineEngine
from stored_configs import resume_config

from mlscale.batching.config import StudyConfig, TrainConfig
from mlscale.batching.study import run as study
from mlscale.batching.study.tradeoff import (
    compare_with_nearest_fixed,
    describe_recommendation,
    recommend_method,
)
from mlscale.cli.main import run_command
from mlscale.core.runs.opening import open_run
from mlscale.core.statistics.comparison import summarize_values


def make_row(name, steps, losses):
    seeds, summary = list(range(len(losses))), summarize_values(losses)
    return {
        "method": name,
        "name": name,
        "lr": 0.1,
        "steps": steps,
        "seeds": seeds,
        "test_loss": summary,
        "validation_loss": summary,
    }


ROWS = [
    make_row("fixed 16", 1_000, [1.00, 1.10, 0.90]),
    make_row("fixed 256", 100, [1.30, 1.41, 1.19]),
    make_row("steady", 400, [1.010, 1.111, 0.909]),
    make_row("noisy", 300, [1.14, 1.04, 0.94]),
    make_row("diverged once", 10, [0.5, 0.5]),
]


def test_nearest_fixed_size_is_chosen_by_ratio_of_steps():
    above, below = (compare_with_nearest_fixed(row, ROWS[:2]) for row in ROWS[2:4])
    assert (above["method"], above["steps_ratio"]) == ("fixed 16", 0.4)
    assert (above["difference"]["mean"], above["verdict"]) == (pytest.approx(-0.01), "worse")
    assert (below["method"], below["difference"]["mean"]) == ("fixed 256", pytest.approx(0.26))


@pytest.mark.parametrize(
    ("margin", "method", "phrase"),
    [
        (0.005, "fixed 16", "lowest validation loss"),
        (0.02, "steady", "40% of the steps. The 95% CI of the test loss rules out"),
        (0.05, "noisy", "does not rule out"),
    ],
)
def test_recommendation_has_fewest_steps_within_margin_among_stable_methods(margin, method, phrase):
    choice = recommend_method(ROWS, margin, num_seeds=3)
    assert choice["method"] == method
    assert phrase in describe_recommendation(choice, ROWS)
    assert recommend_method(ROWS, margin, num_seeds=4) is None


def test_recommended_command_repeats_first_seed_of_study(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(study, "make_job_engine", lambda *_, **__: InlineEngine())
    settings = {"task": "digits", "epochs": 1, "seeds": 1, "seed": 3}
    config = StudyConfig(
        **settings,
        fixed_batch_sizes=(16,),
        controllers=("simigrad",),
        lrs=(0.03,),
        momentum=0.5,
        loss_margin=9,
    )
    run = open_run("batch.study", config, out=tmp_path / "my study")
    result = run.finish(study.run(config, run))
    choice = result["tables"]["recommendation"]
    assert choice["method"] == "simigrad"
    file = tmp_path / "my study" / "recommended.json"
    recommended = json.loads(file.read_text())
    assert not recommended["holds_out_validation"]  # a single run trains on every example
    file.write_text(json.dumps(recommended | {"holds_out_validation": True}))
    assert run_command([*shlex.split(choice["command"])[1:], "--json"]) == 0
    loss = json.loads(capsys.readouterr().out)["metrics"]["test_loss"]["value"]
    assert loss == pytest.approx(result["metrics"]["simigrad/test_loss"]["value"], rel=1e-6)


def test_stored_simigrad_run_keeps_earlier_target():
    config = TrainConfig(controller="simigrad")
    assert config.controller_spec == "simigrad:0.1"
    assert (
        resume_config("batch.train", config, {"controller": "simigrad"}).controller_spec
        == "simigrad:0.2"
    )
