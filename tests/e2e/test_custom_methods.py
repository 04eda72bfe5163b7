"""Custom algorithms and controllers in the commands: engines, resuming, trust and sweeps."""

import json
import re
import shutil
from pathlib import Path

import custom_methods
import pytest
import strict_device
import torch
from runner import run_mlscale, run_python
from safetensors.torch import load_file

from mlscale.core.runs.metrics_log import read_records

pytestmark = pytest.mark.slow
TORCHRUN = [
    "-m",
    "torch.distributed.run",
    "--standalone",
    "--local-addr",
    "127.0.0.1",
    "--nproc-per-node",
    "2",
]
TINY_DECENTRAL = ["decentral", "train", "--preset", "tiny"]
DECENTRAL = [*TINY_DECENTRAL, "--algorithm", "mine.py:Irregular"]
BATCH = ["batch", "train", "--preset", "tiny", "--controller", "mine.py:Patient"]


@pytest.fixture(autouse=True)
def source(tmp_path):
    return Path(shutil.copy(custom_methods.__file__, tmp_path / "mine.py"))


def assert_success(done):
    assert done.returncode == 0, done.stderr
    return done.stdout


def assert_same_model(*runs, **tolerances):
    torch.testing.assert_close(
        *(load_file(f"{run}/model.safetensors") for run in runs), **tolerances
    )


@pytest.mark.parametrize("command", [DECENTRAL, BATCH], ids=["decentral", "batch"])
def test_custom_method_resumes_exactly_with_trust_and_unchanged_code(
    command, run_cli, source, monkeypatch
):
    assert_success(run_cli(*command, "--out", "reference"))
    Path("often.json").write_text('{"checkpoint_every_s": 1e-9}')
    monkeypatch.setenv("FAIL_AT_STEP", "14")
    failed = run_cli(*command, "--config", "often.json", "--out", "run")
    assert re.search(r"at mine\.py:\d+: .*injected", failed.stderr), failed.stderr
    monkeypatch.delenv("FAIL_AT_STEP")
    assert "requires --trust" in run_cli("runs", "resume", "run").stderr
    code = source.read_text()
    source.write_text(code + "# edited\n")
    assert "mine.py has changed" in run_cli("runs", "resume", "run", "--trust").stderr
    source.write_text(code)
    assert "resuming from" in run_cli("runs", "resume", "run", "--trust").stderr
    assert_same_model("run", "reference", rtol=0, atol=0)


@pytest.mark.parametrize(
    "engine", ["processes", pytest.param("torchrun", marks=pytest.mark.nightly)]
)
def test_custom_algorithm_matches_simulation_and_counts_traffic(engine, run_cli, tmp_path):
    assert_success(run_cli(*DECENTRAL, "--engine", "simulate", "--out", "simulate"))
    if engine == "torchrun":
        assert_success(
            run_python(*TORCHRUN, "-m", "mlscale", *DECENTRAL, "--out", engine, cwd=tmp_path)
        )
    else:
        assert_success(run_cli(*TINY_DECENTRAL, "--algorithm", "mine:Irregular", "--out", engine))
    assert_same_model(engine, "simulate")
    model_bytes = 4 * (64 * 64 + 64 + 64 * 10 + 10)
    for run in (engine, "simulate"):
        first, second = read_records(Path(run, "metrics.jsonl"))
        assert first["sent_bytes_per_step"] == pytest.approx(model_bytes + 16 / first["step"])
        assert second["sent_bytes_per_step"] == model_bytes


def test_gossip_runs_subclasses_of_builtin_algorithms():
    assert_success(run_python(*TORCHRUN, Path(__file__).with_name("custom_method_ranks.py")))


def test_decentral_report_does_not_import_custom_algorithm(run_cli, source):
    options = ["--algorithm", "mine.py:SavedOuterAdam", "--engine", "simulate", "--out", "run"]
    assert_success(run_cli(*TINY_DECENTRAL, *options))
    source.unlink()
    result = json.loads(assert_success(run_cli("decentral", "report", "run", "--json")))
    assert [row["graph"] for row in result["tables"]["cells"]] == ["none"]


@pytest.mark.nightly
def test_sweeps_compare_custom_methods(run_cli, source):
    options = ["--preset", "tiny", "--seeds", "2", "--json"]
    study = run_cli("batch", "study", *options, "--controllers", f"{source}:Patient,noise-scale:2")
    rows = {row["method"]: row for row in json.loads(assert_success(study))["tables"]["methods"]}
    assert rows[f"{source}:Patient"]["mean_batch"] > 16
    options += ["--graphs", "ring", "--algorithms", "mine.py:Irregular,mine:SavedOuterAdam"]
    bench = json.loads(assert_success(run_cli("decentral", "bench", *options)))
    assert [(row["algorithm"], row["graph"]) for row in bench["tables"]["cells"]] == [
        ("allreduce", "none"),
        ("mine.py:Irregular", "ring"),
        ("mine:SavedOuterAdam", "none"),
    ]


@pytest.mark.nightly
@pytest.mark.parametrize(("device", "engine"), [("cuda:2", "processes"), ("mps", "simulate")])
def test_custom_algorithm_resumes_on_emulated_device(device, engine, run_cli, tmp_path):
    command, env = [*DECENTRAL, "--engine", engine, "--out"], strict_device.make_env(device)
    on_device = [*command, "run", "--device", device.partition(":")[0]]
    failed = run_mlscale(*on_device, cwd=tmp_path, env=env | {"FAIL_AT_STEP": "14"})
    assert "injected" in failed.stderr, failed.stderr
    assert_success(run_mlscale(*on_device, cwd=tmp_path, env=env))
    assert_success(run_cli(*command, "cpu"))
    assert_same_model("run", "cpu")
