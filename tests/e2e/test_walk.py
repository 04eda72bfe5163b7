"""End-to-end tests of `mlscale walk`."""

import json
import signal

import pytest
from runner import run_mlscale, start_mlscale, wait_until

from mlscale.core.runs.checkpoints import list_checkpoint_steps, load_checkpoint

pytestmark = pytest.mark.slow


def run_walk(*arguments, **options):
    return run_mlscale("walk", *arguments, **options)


@pytest.fixture(scope="module")
def tiny_run(tmp_path_factory):
    directory = tmp_path_factory.mktemp("walk")
    completed = run_walk(
        "train",
        "--preset",
        "tiny",
        "--num-envs",
        8,
        "--samples",
        384,
        "--out",
        "run",
        "--json",
        cwd=directory,
    )
    assert completed.returncode == 0, completed.stderr
    return directory / "run", json.loads(completed.stdout)


def test_walk_train_report_embeds_robot_animation(tiny_run):
    path, document = tiny_run
    html = (path / "report.html").read_text()
    assert '"points":' in html
    assert document["metrics"]["tracking"]["value"] > 0
    assert "robot.xml" in document["artifacts"]


def test_walk_eval_and_export_accept_only_training_runs(tiny_run):
    path, _ = tiny_run
    measured = run_walk("eval", path, "--num-envs", 8, "--no-slopes", "--json", cwd=path.parent)
    assert 0 <= json.loads(measured.stdout)["metrics"]["fell"]["value"] <= 1
    exported = run_walk("export", path, "--out", "exported", cwd=path.parent)
    assert exported.returncode == 0, exported.stderr
    assert (path.parent / "exported" / "policy.onnx").exists()
    rejected = run_walk("eval", "exported", cwd=path.parent)
    assert rejected.returncode == 2
    assert "expected a walk.train run" in rejected.stderr


def test_walk_warm_starts_on_terrain_and_evaluates_by_step_height(tiny_run, tmp_path):
    source, _ = tiny_run
    train = ("train", "--terrain", "obstacles", "--num-envs", 8, "--samples", 192, "--out", "run")
    trained = run_walk(*train, "--init-from", source, "--asymmetric", "--json", cwd=tmp_path)
    assert trained.returncode == 0, trained.stderr
    assert {"terrain_level", "success_obstacles"} <= json.loads(trained.stdout)["metrics"].keys()
    assert json.loads((tmp_path / "run" / "config.json").read_text())["reward"]["tilt"] == -0.5

    rejected = run_walk(*train, "--init-from", "run", "--overwrite", cwd=tmp_path)
    assert rejected.returncode == 2
    assert "its own input" in rejected.stderr
    options = ("--num-envs", 2, "--no-slopes", "--speed", 2, "--terrain-envs", 2, "--json")
    for path in ("run", source):  # a terrain option also enables the evaluation of a flat policy
        evaluated = run_walk("eval", path, *options, "--step-heights", "0.1,0.02", cwd=tmp_path)
        rows = json.loads(evaluated.stdout)["tables"]["terrain"]
        assert [row["step_height_m"] for row in rows] == [0.02, 0.1] * 4
        assert {row["success"] for row in rows} == {0}  # the robots only stand


@pytest.mark.parametrize("gl_backend", ["disabled", "nonsense"])
def test_walk_watch_without_opengl_fails_with_hint(tiny_run, gl_backend):
    path, _ = tiny_run
    completed = run_walk(
        "watch", path, "--format", "gif", cwd=path.parent, env={"MUJOCO_GL": gl_backend}
    )
    assert completed.returncode == 2, completed.stderr
    assert "report.html" in completed.stderr or "mlscale[video]" in completed.stderr


@pytest.mark.nightly
def test_killed_walk_run_resumes_to_uninterrupted_policy(tmp_path):
    samples = 40 * 8 * 24  # 40 updates of 8 robots and 24 steps
    settings = (
        "--preset",
        "tiny",
        "--num-envs",
        8,
        "--samples",
        samples,
        "--checkpoint-every-s",
        0.01,
    )
    assert run_walk("train", *settings, "--out", "uninterrupted", cwd=tmp_path).returncode == 0
    process = start_mlscale("walk", "train", *settings, "--out", "killed", cwd=tmp_path)
    directory = tmp_path / "killed" / "checkpoints"
    wait_until(lambda: len(list_checkpoint_steps(directory)) >= 2, process)
    process.send_signal(signal.SIGKILL)
    process.communicate()
    killed_at = list_checkpoint_steps(directory)[-1]
    assert killed_at < samples
    spent_s = load_checkpoint(directory, killed_at)[1]["cpu_s"]
    assert run_walk("train", *settings, "--out", "killed", cwd=tmp_path).returncode == 0
    uninterrupted, resumed = (
        load_checkpoint(tmp_path / name / "checkpoints", samples)[0]
        for name in ("uninterrupted", "killed")
    )
    assert all(uninterrupted[name].equal(resumed[name]) for name in uninterrupted)
    result = json.loads((tmp_path / "killed" / "result.json").read_text())
    assert result["protocol"]["cpu_s"] > spent_s > 0
