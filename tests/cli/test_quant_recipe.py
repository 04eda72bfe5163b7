"""`mlscale quant recipe` on the command line: its plan, its table, what it refuses."""

import json
from importlib import resources
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from mlscale.cli.main import run_command
from mlscale.cli.quant_recipe_tables import draw_recipe
from mlscale.cli.render import make_console
from mlscale.quant.recipe.conditions import Condition

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_the_plan_says_what_the_large_preset_takes(
    capsys: pytest.CaptureFixture[str], folder: Path
) -> None:
    assert run_command(["quant", "recipe", "--preset", "410m", "--plan"]) == 0
    out, err = capsys.readouterr()
    assert err == ""
    lines = {" ".join(line.split()) for line in out.splitlines()}
    assert {
        "parameters 407M",
        "tokens per training run 8.18B",
        "training runs 39",
        "FLOPs of all 8.7e+20",
        "decay 0.1, clip 1, dropout 0, bfloat16 dropout, number format",
        "decay 0.001, no clipping, dropout 0, bfloat16 weight decay, clipping",
    } <= lines
    assert max(map(len, out.splitlines())) <= 80
    assert list(folder.iterdir()) == []


def test_the_plan_is_one_document(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["quant", "recipe", "--plan", "--json", "--grid", "full"]) == 0
    document = json.loads(capsys.readouterr().out)
    jsonschema.validate(document, SCHEMA)
    assert document["study"] == "quant.recipe_plan"
    assert document["metrics"]["trainings"]["value"] == 3 * 2 * 4 * 3 * 3
    # 2 (12 D^2 + 13 D) + (2 V + T + 2) D
    assert document["metrics"]["parameters"]["value"] == 136_960


def test_a_cpu_refuses_the_large_preset_and_leaves_nothing(
    capsys: pytest.CaptureFixture[str], folder: Path
) -> None:
    assert run_command(["quant", "recipe", "--preset", "410m", "--device", "cpu"]) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert err == (
        "error: 39 training runs of 407M parameters on 8.18B tokens are 8.7e+20 FLOPs: too many "
        "for a CPU\n"
        "hint: --plan says what they take; --device cuda trains them on a GPU\n"
    )
    assert not list((folder / "runs").rglob("result.json"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--data-dir", "nosuch"], "error: nosuch has no text files\n"),
        (["--formats", "float8"], "error: --formats cannot be 'float8'\n"),
        (["--dropouts", "1"], "error: --dropouts must be at most 0.95, got 1.0\n"),
        (["--width", "70"], "error: a width of 70 cannot be split among 4 heads\n"),
        (["--preset", "410M"], "error: unknown preset '410M'\n"),
        (["--clips", "1,1"], "error: --clips must name one value or more, each once\n"),
    ],
)
def test_mistakes_are_one_line(
    capsys: pytest.CaptureFixture[str], arguments: list[str], message: str
) -> None:
    assert run_command(["quant", "recipe", "--device", "cpu", *arguments]) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith(message)


def summary(mean: float) -> dict[str, Any]:
    return {"values": [mean], "mean": mean, "ci95": None}


def row(condition: Condition, mean: float | None, diverged: int = 0) -> dict[str, Any]:
    measures = ("loss", "w8a8_change", "w8a8_kl", "w4_change", "w4_kl")
    return {
        **condition.to_dict(),
        "label": condition.label,
        "is_control": False,
        "difference": {},
        "seeds": [] if mean is None else [0],
        "diverged": list(range(diverged)),
        **{name: None if mean is None else summary(mean) for name in measures},
    }


def test_the_table_fits_a_terminal_and_counts_what_diverged(
    capsys: pytest.CaptureFixture[str],
) -> None:
    document = {
        "tables": {
            "conditions": [
                row(Condition(0.1, 1.0, 0.0, "bfloat16"), 0.0225),
                row(Condition(0.001, 0.0, 0.4, "float16"), 0.0123, diverged=1),
                row(Condition(0.01, 0.0, 0.0, "float32"), None, diverged=2),
            ],
            "verdict": {"W8A8": "Nothing broke."},
        },
        "protocol": {"parameters": 136_896, "tokens_per_training": 614_400, "seeds": 2},
    }
    draw_recipe(document, make_console())
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 80
    cells = [line.split() for line in lines]
    measures = ["0.0225", "2.250", "22.500", "2.25", "22.50"]
    assert cells[1] == ["0.1", "1", "0", "bfloat16", "0", *measures]
    assert cells[2][:7] == ["0.001", "-", "0.4", "float16", "1", "0.0123", "1.230"]
    assert cells[3] == ["0.01", "-", "0", "float32", "2", *["-"] * 5]
    assert lines[-1] == "Nothing broke."
    draw_recipe({"tables": {}, "protocol": {}}, make_console())
    assert capsys.readouterr().out == ""
