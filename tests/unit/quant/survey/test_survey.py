"""Tests for `quant survey`, against `quant probe`, SciPy and hand-computed values."""

import math
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from matplotlib.figure import Figure
from scipy import stats
from transformers import BertConfig, BertModel, GPT2Config, GPT2LMHeadModel

import mlscale
from mlscale.cli.main import run_command
from mlscale.core.errors import UserError
from mlscale.quant.survey import run as survey
from mlscale.quant.survey.report import plot_against_step
from mlscale.quant.survey.results import compute_spearman_interval, correlate_size

pytestmark = pytest.mark.slow

CALIBRATION = {"text": "ids.npy", "num_sequences": 3, "seq_len": 16, "quiet": True}


@pytest.fixture(autouse=True)
def models(tmp_path, monkeypatch):
    """Save two decoders, of which the larger has two outlier features, and a headless encoder."""
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    for name, width in (("small", 16), ("large", 32)):
        sizes = {"vocab_size": 40, "n_embd": width, "n_layer": 1, "n_head": 2, "n_positions": 16}
        model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
        model.transformer.h[0].ln_1.bias.data[:2] = 50 if name == "large" else 0
        model.save_pretrained(name)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    BertModel(BertConfig(vocab_size=40, num_attention_heads=2, **sizes)).save_pretrained("encoder")
    np.save("ids.npy", np.random.default_rng(0).integers(1, 40, (3, 16)))
    Path("no_report.json").write_text('{"report": false}')


def test_survey_matches_probe_and_orders_models_by_size():
    result = mlscale.run("quant.survey", ckpts="large,encoder,small", out="survey", **CALIBRATION)
    rows = {row["model"]: row for row in result.tables["models"]}
    assert [row["parameters"] for row in rows.values()] == sorted(
        row["parameters"] for row in rows.values()
    )
    assert rows["small"]["parameters"] == GPT2LMHeadModel.from_pretrained("small").num_parameters()
    assert (rows["small"]["outlier_features"], rows["large"]["outlier_features"]) == (0, 2)
    assert rows["encoder"]["kl"] is None
    probe = mlscale.run("quant.probe", ckpt="large", config="no_report.json", **CALIBRATION)
    assert result.metrics["large/kl"].value == pytest.approx(probe.metrics["kl"].value, rel=1e-4)
    assert rows["large"]["max_activation"] == max(row["max_abs"] for row in probe.tables["layers"])
    assert "outputs no probabilities" in Path("survey/report.html").read_text()


def test_survey_resumes_with_added_model_and_rejects_missing_one_first(monkeypatch):
    options = {"config": "no_report.json", "out": "survey", **CALIBRATION}
    first = mlscale.run("quant.survey", ckpts="small", **options)
    measured, measure = [], survey._measure_model
    monkeypatch.setattr(
        survey,
        "_measure_model",
        lambda config, *args: measured.append(str(config.ckpt)) or measure(config, *args),
    )
    with pytest.raises(UserError, match=r"missing\.pt"):
        mlscale.run("quant.survey", ckpts="small,large,missing.pt", **options)
    second = mlscale.run("quant.survey", ckpts="small,large", **options)
    assert measured == ["large"]
    assert second.tables["models"][0] == first.tables["models"][0]


def test_survey_warns_about_random_tokens():
    options = {**CALIBRATION, "text": "", "config": "no_report.json"}
    result = mlscale.run("quant.survey", ckpts="encoder", **options)
    assert any(note.startswith("WARNING: encoder: ") and "RANDOM" in note for note in result.notes)


def test_correlate_size_matches_scipy_and_skips_missing_values():
    sizes, values = [1, 2, 3, 4, 5, 6, 7], [0.3, None, 0.1, 0.1, 0.9, 0.5, 0.7]
    rows = [{"parameters": size, "kl": kl} for size, kl in zip(sizes, values, strict=True)]
    correlation = correlate_size(rows, "kl")
    expected = stats.spearmanr([1, 3, 4, 5, 6, 7], [0.3, 0.1, 0.1, 0.9, 0.5, 0.7]).statistic
    assert (correlation["models"], correlation["mean"]) == (6, pytest.approx(expected))
    assert correlate_size([{"parameters": size, "kl": 0.5} for size in sizes], "kl") is None


def test_compute_spearman_interval_matches_hand_computed_values():
    half_width = 1.959964 / math.sqrt(9)
    assert compute_spearman_interval(0.0, 12) == pytest.approx(
        (-math.tanh(half_width), math.tanh(half_width))
    )
    assert compute_spearman_interval(1.0, 4) is None
    low, high = compute_spearman_interval(1.0, 6)
    assert 0 < low < 0.9
    assert high == 1.0


@pytest.mark.parametrize("num_models", [5, 6, 11])
def test_compute_spearman_interval_rarely_excludes_zero_for_unrelated_ranks(num_models):
    rng, ranks = np.random.default_rng(0), np.arange(num_models)
    rhos = [np.corrcoef(ranks, rng.permutation(ranks))[0, 1] for _ in range(1_000)]
    intervals = [compute_spearman_interval(rho, num_models) for rho in rhos]
    assert np.mean([low > 0 or high < 0 for low, high in intervals]) < 0.06


def test_survey_baseline_is_compared_by_the_hash_of_its_text():
    options = {**CALIBRATION, "config": "no_report.json", "ckpts": "small"}
    mlscale.run("quant.survey", out="baseline", **options)
    shutil.copy("ids.npy", "renamed.npy")
    mlscale.run("quant.survey", out="renamed", **options | {"text": "renamed.npy"})
    np.save("ids.npy", np.load("ids.npy")[::-1])
    mlscale.run("quant.survey", out="changed", **options)
    for name, exit_code in (("renamed", 0), ("changed", 2)):
        arguments = ["runs", "check", name, "--baseline", "baseline", "--tolerance", "2%"]
        assert run_command(arguments) == exit_code


def test_survey_of_a_trainer_directory_plots_its_checkpoints_by_step():
    names = [f"out/checkpoint-{step}" for step in (700, 1400)]
    for name in names:
        shutil.copytree("small", name)
    options = {"out": "survey", "require": [f"{names[0]}/kl<1"], **CALIBRATION}
    result = mlscale.run("quant.survey", ckpts=f"{names[1]},out", **options)
    assert [row["model"] for row in result.tables["models"]] == names
    shutil.copytree("small", "out", dirs_exist_ok=True)  # the model of `Trainer.save_model`
    result = mlscale.run("quant.survey", ckpts="out", **options)
    rows = result.tables["models"]
    assert [row["model"] for row in rows] == [*names, "out"]
    assert "at the first checkpoint" in result.answer
    assert "by training step" in Path("survey/report.html").read_text()
    figure = Figure()
    plot_against_step(figure, rows)
    assert figure.axes[2].lines[0].get_xydata().tolist() == [
        [700, rows[0]["kl"]],
        [1400, rows[1]["kl"]],
    ]
