"""Tests that runs are reused only with unchanged inputs, and for `--overwrite`."""

import json
import py_compile
import sys
from pathlib import Path

import numpy as np
import pytest
from platforms import native
from safetensors.numpy import save_file

from mlscale.cli.main import run_command
from mlscale.core.runs.metrics_log import MetricsLog

SEARCH = "qd run --task stale_fit:f --genes 2 --evaluations 64 --batch-size 32 --cells 4,4"
FITNESS = """
from pathlib import Path
import numpy as np
from safetensors.numpy import load_file
import stale_helper

def f(genes):
    scale = float(Path("scale.txt").read_text()) * load_file("gain.safetensors")["gain"][0]
    with open("calls.log", "a") as log:
        log.write("call")
    Path("calls.log").read_text()
    return np.full(len(genes), {factor} * scale * stale_helper.FACTOR), genes
"""
WRITERS = {
    "stale_fit.py": lambda value: Path("stale_fit.py").write_text(FITNESS.format(factor=value)),
    "stale_helper.py": lambda value: Path("stale_helper.py").write_text(f"FACTOR = {value}"),
    "scale.txt": lambda value: Path("scale.txt").write_text(str(value)),
    "gain.safetensors": lambda value: save_file({"gain": np.array([value])}, "gain.safetensors"),
}


@pytest.fixture
def mlscale(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command and returns its exit code, result and stderr."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    for write in WRITERS.values():
        write(1)

    def run(line):
        code = run_command([*line.split(), "--out", "run", "--json"])
        for name in ("stale_fit", "stale_helper", "stale_env"):  # as in a new process
            sys.modules.pop(name, None)
        stdout, stderr = capsys.readouterr()
        return code, json.loads(stdout) if stdout else None, " ".join(stderr.split())

    return run


def snapshot(folder="run"):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def max_fitness(result):
    return result["metrics"]["max_fitness"]["value"]


@pytest.mark.slow
@pytest.mark.parametrize("name", WRITERS)
def test_rerun_rejects_changed_file_of_user_code(mlscale, name):
    assert max_fitness(mlscale(SEARCH)[1]) == 1
    before = snapshot()
    WRITERS[name](3)
    code, _, stderr = mlscale(SEARCH)
    assert code == 2
    assert f"{name} has changed" in stderr
    assert snapshot() == before
    assert max_fitness(mlscale(f"{SEARCH} --overwrite")[1]) == 3
    assert mlscale(SEARCH)[0] == 0


def test_rerun_accepts_same_content_in_moved_project(mlscale, tmp_path, monkeypatch):
    mlscale(SEARCH)
    monkeypatch.chdir(tmp_path.parent)  # Windows cannot rename the working directory.
    moved = tmp_path.rename(tmp_path.with_name(f"{tmp_path.name}-moved"))
    monkeypatch.chdir(moved)
    for write in WRITERS.values():
        write(1)
    Path("calls.log").write_text("the function's own log is not an input")
    assert mlscale(SEARCH)[0] == 0


def test_manifest_lists_only_user_files(mlscale):
    for name in ("stale_fit.py", "stale_helper.py"):  # imports then read only the bytecode
        py_compile.compile(name)
    mlscale(SEARCH)
    inputs = json.loads(Path("run/run_manifest.json").read_text())["inputs"]
    assert {entry["name"] for entry in inputs} == {*WRITERS, "module stale_fit"}


def test_rerun_rejects_shadowed_module(mlscale, monkeypatch):
    mlscale(SEARCH)
    Path("other").mkdir()
    Path("other/stale_fit.py").write_text("def f(genes):\n    return genes[:, 0], genes")
    monkeypatch.syspath_prepend("other")
    code, _, stderr = mlscale(SEARCH)
    assert code == 2
    assert "module stale_fit has changed" in stderr


def test_rerun_without_fingerprints_adds_note(mlscale):
    mlscale(SEARCH)
    Path("run/run_manifest.json").unlink()
    for _ in range(2):  # the second run has a manifest, but it does not cover the earlier work
        code, result, _ = mlscale(SEARCH)
        assert code == 0
        assert any("no input fingerprints" in note for note in result["notes"])
    WRITERS["stale_fit.py"](2)
    assert mlscale(SEARCH)[0] == 2


def test_rerun_rejects_corrupt_manifest(mlscale):
    mlscale(SEARCH)
    Path("run/run_manifest.json").write_text('{"inputs": [3]}')
    code, _, stderr = mlscale(SEARCH)
    assert code == 2
    assert "run_manifest.json is corrupt" in stderr
    assert mlscale(f"{SEARCH} --overwrite")[0] == 0


def test_rerun_rejects_changed_environment(mlscale):
    source = (
        "import gymnasium\n"
        "gymnasium.registry.pop('Stale-v0', None)\n"
        "gymnasium.register('Stale-v0', 'gymnasium.envs.classic_control:CartPoleEnv', "
        "max_episode_steps={})"
    )
    train = "rl train --preset tiny --env stale_env:Stale-v0 --steps 64"
    Path("stale_env.py").write_text(source.format(10))
    assert mlscale(train)[0] == 0
    Path("stale_env.py").write_text(source.format(20))
    code, _, stderr = mlscale(train)
    sys.modules["gymnasium"].registry.pop("Stale-v0")
    assert code == 2
    assert "stale_env.py has changed" in stderr


@pytest.mark.parametrize("change", ["has changed", "was added", "was removed"])
def test_rerun_names_file_in_corpus_directory(mlscale, change):
    Path("corpus").mkdir()
    Path("corpus/a.txt").write_text("the reader reads again\n" * 20)
    if change != "was added":
        Path("corpus/b.txt").write_text("a painter paints\n")
    train = "tokenize train corpus --model bpe --spaces prime --vocab-size 300"
    assert mlscale(train)[0] == 0
    Path("corpus/picture.png").write_text("not part of the corpus")
    assert mlscale(train)[0] == 0
    if change == "was removed":
        Path("corpus/b.txt").unlink()
    else:
        Path("corpus/b.txt").write_text("a printer prints\n")
    code, _, stderr = mlscale(train)
    assert code == 2
    assert f"corpus/b.txt {change}" in stderr


def test_rerun_of_recomputing_command_reads_new_input(mlscale):
    for score in (4, 8):
        Path("scores.csv").write_text(f"game,score\npong,{score}\n")
        _, result, _ = mlscale("atari score scores.csv --no-report")
        assert result["tables"]["agents"][0]["games"][0]["score"] == score


@pytest.mark.slow
def test_rerun_rejects_changed_file_read_only_by_worker(mlscale):
    Path("stale_fit.py").write_text(
        "import pathlib, numpy as np\n"
        "class Agent:\n"
        "    def reset(self, n): self.n = n\n"
        "    def act(self, o): return np.full(self.n, int(pathlib.Path('action').read_text()))\n"
        "def make(task): return Agent()\n"
    )
    play = "atari eval --agent stale_fit:make --games freeway --episodes 1 --max-frames 100"
    Path("action").write_text("2")
    assert mlscale(f"{play} --no-report")[0] == 0
    Path("action").write_text("0")
    code, _, stderr = mlscale(f"{play} --no-report")
    assert code == 2
    assert "action has changed" in stderr


def test_overwrite_keeps_user_files(mlscale):
    mlscale(SEARCH)
    checkpoint = next(Path("run/checkpoints").iterdir())
    user_files = [
        Path("run/notes.txt"),
        Path("run/checkpoints/best/state.json"),
        Path("outside.txt"),
    ]
    for path in user_files:
        path.parent.mkdir(exist_ok=True)
        path.write_text("mine")
    Path("run/link").symlink_to("..")
    manifest = json.loads(Path("run/run_manifest.json").read_text())
    manifest["outputs"] += ["../outside.txt", "link/outside.txt", str(user_files[2].absolute())]
    Path("run/run_manifest.json").write_text(json.dumps(manifest))

    assert mlscale("atari games --overwrite")[1]["study"] == "atari.games"
    assert [path.read_text() for path in user_files] == ["mine"] * 3
    assert not checkpoint.exists()
    assert {path.name for path in Path("run").iterdir()} == {
        *("checkpoints", "link", "notes.txt"),
        *("config.json", "metrics.jsonl", "result.json", "run_manifest.json"),
    }


def test_overwrite_restores_run_after_user_error(mlscale):
    assert mlscale(SEARCH)[0] == 0
    before = snapshot()
    assert mlscale(f"{SEARCH.replace(':f', ':typo')} --overwrite")[0] == 2
    assert snapshot() == before


def test_overwrite_rejects_active_run_and_foreign_directory(mlscale):
    Path("run").mkdir()
    Path("run/config.json").write_text("{}")
    assert mlscale(f"{SEARCH} --overwrite")[0] == 2
    assert snapshot() == {Path("run/config.json"): b"{}"}
    Path("run/config.json").unlink()
    mlscale(SEARCH)
    before = snapshot()
    with MetricsLog(Path("run/metrics.jsonl")):
        assert "another process" in mlscale(f"{SEARCH} --overwrite")[2]
    assert snapshot() == before


def test_overwrite_removes_checkpoints_behind_link(mlscale):
    mlscale(SEARCH)
    Path("run/checkpoints").rename("scratch")
    Path("run/checkpoints").symlink_to("../scratch")
    WRITERS["stale_fit.py"](5)
    assert max_fitness(mlscale(f"{SEARCH} --overwrite")[1]) == 5
    assert Path("run/checkpoints").is_symlink()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launch", "count", "resumes"), [("a", "0", True), ("b", "1", True), ("b", "0", False)]
)
def test_overwrite_resumes_after_torchrun_restart(mlscale, monkeypatch, launch, count, resumes):
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", native("/logs/a/attempt_0/0/error.json"))
    mlscale(SEARCH)
    Path("calls.log").unlink()
    monkeypatch.setenv(
        "TORCHELASTIC_ERROR_FILE", native(f"/logs/{launch}/attempt_{count}/0/error.json")
    )
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", count)
    assert mlscale(f"{SEARCH} --overwrite")[0] == 0
    assert Path("calls.log").exists() != resumes
