"""CLI tests for the plan, summary table and error handling of `quant recipe`."""

import json
import re
from importlib import resources
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from mlscale.cli.main import run_command
from mlscale.cli.render import make_console
from mlscale.cli.summary import print_summary
from mlscale.quant.recipe.conditions import RecipeCondition
from mlscale.quant.recipe.terminal import summarize_recipe

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())


@pytest.fixture(autouse=True)
def work_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_recipe_plan_prints_cost_of_410m_preset(
    capsys: pytest.CaptureFixture[str], work_dir: Path
) -> None:
    assert run_command(["quant", "recipe", "--preset", "410m", "--plan"]) == 0
    out, err = capsys.readouterr()
    assert err == ""
    lines = {" ".join(line.split()) for line in out.splitlines()}
    assert {
        "parameters 407M",
        "tokens per training run 8.18B",
        "training runs 39",
        "total FLOPs 8.7e+20",
        "decay 0.1, clip 1, dropout 0, bfloat16 dropout, dtype",
        "decay 0.001, no clipping, dropout 0, bfloat16 weight decay, gradient clipping",
    } <= lines
    _answer, *summary = out.splitlines()
    assert max(map(len, summary)) <= 80
    assert list(work_dir.iterdir()) == []


def test_recipe_plan_json_matches_schema(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["quant", "recipe", "--plan", "--json", "--grid", "full"]) == 0
    document = json.loads(capsys.readouterr().out)
    jsonschema.validate(document, SCHEMA)
    assert document["study"] == "quant.recipe_plan"
    assert document["metrics"]["trainings"]["value"] == 3 * 2 * 4 * 3 * 3
    # 2 (12 D^2 + 13 D) + (2 V + T + 2) D
    assert document["metrics"]["parameters"]["value"] == 136_960


def test_recipe_rejects_410m_preset_on_cpu_without_writing_result(
    capsys: pytest.CaptureFixture[str], work_dir: Path
) -> None:
    assert run_command(["quant", "recipe", "--preset", "410m", "--device", "cpu"]) == 2
    out, err = capsys.readouterr()
    assert out == ""
    error, hint = err.splitlines()
    assert "39 training runs of 407M parameters on 8.18B tokens need 8.7e+20 FLOPs" in error
    assert "--plan" in hint
    assert "--device cuda" in hint
    assert not list((work_dir / "runs").rglob("result.json"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--data-dir", "nosuch"], "nosuch"),
        (["--dtypes", "float8"], "--dtypes.*'float8'"),
        (["--dropouts", "1"], r"--dropouts .*0\.95, got 1\.0"),
        (["--width", "70"], r"--width 70 .*heads \(4\)"),
        (["--preset", "410M"], "'410M'"),
        (["--max-grad-norms", "1,1"], "--max-grad-norms .*no duplicates"),
    ],
)
def test_recipe_reports_bad_input_in_one_line(
    capsys: pytest.CaptureFixture[str], arguments: list[str], message: str
) -> None:
    assert run_command(["quant", "recipe", "--device", "cpu", *arguments]) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert re.match(f"error: .*{message}", err)


def make_seed_summary(mean: float) -> dict[str, Any]:
    return {"values": [mean], "mean": mean, "ci95": None}


def make_condition_row(
    condition: RecipeCondition, mean: float | None, diverged: int = 0
) -> dict[str, Any]:
    metrics = ("loss", "w8a8_change", "w8a8_kl", "w4_change", "w4_kl")
    return {
        **condition.to_dict(),
        "label": condition.label,
        "is_control": False,
        "difference": {},
        "seeds": [] if mean is None else [0],
        "diverged": list(range(diverged)),
        **{name: None if mean is None else make_seed_summary(mean) for name in metrics},
    }


def test_recipe_summary_fits_80_columns_and_counts_diverged_seeds(
    capsys: pytest.CaptureFixture[str],
) -> None:
    document = {
        "tables": {
            "conditions": [
                make_condition_row(RecipeCondition(0.1, 1.0, 0.0, "bfloat16"), 0.0225),
                make_condition_row(RecipeCondition(0.001, 0.0, 0.4, "float16"), 0.0123, diverged=1),
                make_condition_row(RecipeCondition(0.01, 0.0, 0.0, "float32"), None, diverged=2),
            ],
            "verdict": {"W8A8": "Nothing broke."},
        },
        "protocol": {"parameters": 136_896, "tokens_per_run": 614_400, "seeds": 2},
    }
    print_summary(summarize_recipe(document), make_console())
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 80
    cells = [line.split() for line in lines]
    metrics = ["0.0225", "2.250", "22.500", "2.25", "22.50"]
    assert cells[1] == ["0.1", "1", "0", "bfloat16", "0", *metrics]
    assert cells[2][:7] == ["0.001", "-", "0.4", "float16", "1", "0.0123", "1.230"]
    assert cells[3] == ["0.01", "-", "0", "float32", "2", *["-"] * 5]
    assert lines[-1] == "Nothing broke."
    print_summary(summarize_recipe({"tables": {}, "protocol": {}}), make_console())
    assert capsys.readouterr().out == ""
