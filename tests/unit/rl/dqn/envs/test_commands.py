"""`rl train`, `rl eval` and `rl watch` on custom environments: options, trust and output."""

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from runner import run_mlscale

import mlscale
from mlscale.commands import rl
from mlscale.commands.resolution import resolve_config
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs.metrics_log import read_records

pytestmark = pytest.mark.usefixtures("lab")


@pytest.fixture(autouse=True)
def skip_html_report(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mlscale.core.report.training.write_training_report", lambda *_, **__: None)


def train(env: str = "lab.py:make", **options: Any) -> Any:
    options = {"agent": "dqn", "steps": 12, "out": "run", **options}
    return mlscale.run("rl.train", env=env, quiet=True, **options)


def evaluate(run: Path | str = "run", **options: Any) -> Any:
    return mlscale.run("rl.eval", run=run, episodes=2, quiet=True, **options)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{"a": false, "b": {"c": [1]}}', {"a": False, "b": {"c": [1]}}),
        ("{'a': False, 'b': (1, 2)}", {"a": False, "b": [1, 2]}),
        ("map_name=8x8,slip=False, p=1e-3", {"map_name": "8x8", "slip": False, "p": 0.001}),
        ('desc=["SF","HG"],a=null,b="3"', {"desc": ["SF", "HG"], "a": None, "b": "3"}),
        ("{a: 1}", None),
        ("size", None),
        ("a=[1", None),
        ("a=NaN", None),
    ],
)
def test_env_kwargs_parsing(text: str, expected: dict[str, Any] | None) -> None:
    if expected is None:
        with pytest.raises(UserError, match=r"env.kwargs"):
            resolve_config(rl.RL_TRAIN_COMMAND, {"env_kwargs": text})
    else:
        assert resolve_config(rl.RL_TRAIN_COMMAND, {"env_kwargs": text}).env_kwargs == expected


def test_env_kwargs_reach_gymnasium_make() -> None:
    result = train("CartPole-v1", env_kwargs={"sutton_barto_reward": True}, steps=60)
    assert result.metrics["best_return"].value == -1
    assert result.protocol["env_kwargs"] == {"sutton_barto_reward": True}
    assert evaluate(max_episode_steps=5).metrics["mean_return"].value == 0
    assert evaluate(max_episode_steps=5, env_kwargs={}).metrics["mean_return"].value == 5


def test_unknown_successes_are_not_reported_as_zero() -> None:
    for result in (train(), evaluate()):
        assert "successes" not in result.metrics
        assert result.protocol["success"].startswith("unknown")
        assert any("--success-return" in note for note in result.notes)
    assert evaluate(success_return=3).metrics["successes"].value == 2
    with pytest.raises(UserError, match=r"does not match lab.py:make, which has 3 observation"):
        evaluate(env_kwargs="size=3")


def test_eval_caps_endless_episode(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mlscale.rl.dqn.envs.inspection.DEFAULT_EPISODE_CAP", 50)
    trained = train(env_kwargs={"step": "s, 1.0, False, False, {}"})
    assert any("no episode ended" in note for note in trained.notes)
    result = evaluate()
    assert result.metrics["mean_length"].value == result.protocol["max_episode_steps"] == 50
    assert "2 episodes were truncated at the limit of 50 steps" in result.notes[0]
    assert evaluate(max_episode_steps=7).metrics["mean_return"].value == 7


@pytest.mark.parametrize(
    ("env", "step", "warns"),
    [
        ("lab.py:make", "s, float(a == 5), a == 5, False, {}", True),
        ("lab:Task-v0", "s, float(a == 5), a == 5, False, {}", False),  # has a time limit
        ("lab.py:make", "s, -1.0, a == 5, False, {}", False),  # the return counts the steps
        ("lab.py:make", "s, 0.0, False, t == 3, {}", False),  # truncates its own episodes
    ],
)
def test_train_warns_if_return_is_constant_for_lack_of_time_limit(env, step, warns) -> None:
    result = train(env, env_kwargs={"step": step}, steps=40)
    assert any("no time limit" in note for note in result.notes) == warns


@pytest.mark.slow
def test_watch_records_the_capped_episodes_of_eval() -> None:
    pytest.importorskip("imageio_ffmpeg")
    train(env_kwargs={"step": "s, random.random(), False, False, {'is_success': t == 3}"})
    options = {"run": "run", "episodes": 2, "max_episode_steps": 3, "quiet": True}
    watched, evaluated = (mlscale.run(name, **options) for name in ("rl.watch", "rl.eval"))
    records = read_records(evaluated.path / "metrics.jsonl")
    for key in ("return", "length", "success"):
        assert [row[key] for row in watched.tables["episodes"]] == [row[key] for row in records]
    assert watched.notes == evaluated.notes


def test_train_resumes_exactly_with_global_generators() -> None:
    step = "s, random.random() + np.random.randn() + torch.rand(()).item(), t == a, False, {}"
    options = {"env_kwargs": {"step": step}, "agent": "dqn_mbe", "num_envs": 2}
    train(steps=40, out="whole", **options)
    train(steps=18, **options)
    train(steps=40, **options)
    assert read_records(Path("run/metrics.jsonl")) == read_records(Path("whole/metrics.jsonl"))


def test_train_blames_late_nan_on_the_observation() -> None:
    kwargs = {"step": "s * (np.nan if total == 70 else 1), 0.0, False, False, {}"}
    with pytest.raises(WorkFailed, match=r"lab:Task-v0.*non-finite observation") as caught:
        train("lab:Task-v0", env_kwargs=kwargs, steps=100)
    assert "lr" not in str(caught.value.hint)


@pytest.mark.parametrize("env", ["lab.py:make", "lab:Task-v0"])
def test_run_from_another_directory_requires_trust(
    env: str, lab: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("reward.txt").write_text("2")
    step = "s, float(np.loadtxt('reward.txt')), t == 3, False, {}"
    train(env, env_kwargs={"step": step})
    assert evaluate().metrics["mean_return"].value == 6
    monkeypatch.chdir(lab.parent)
    Path("lab.py").write_text("raise SystemExit('another file of the same name')")
    sys.modules.pop("lab", None)
    monkeypatch.setattr("mlscale.rl.dqn.watch.check_video_format", lambda _: None)  # needs an extra
    for command in ("rl.eval", "rl.watch", "runs.resume"):
        with pytest.raises(UserError, match="requires --trust"):
            mlscale.run(command, run="project/run")
    assert evaluate("project/run", trust=True).metrics["mean_return"].value == 6
    assert mlscale.run("runs.resume", run="project/run", trust=True).status == "complete"
    (lab / "reward.txt").write_text("3")
    with pytest.raises(UserError, match=r"reward\.txt has changed"):
        evaluate("project/run", trust=True)
    with (lab / "lab.py").open("a") as file:
        file.write("# edited\n")
    monkeypatch.chdir(lab)
    with pytest.raises(UserError, match=r"lab\.py has changed"):
        evaluate()
    assert evaluate(env=env).metrics["mean_return"].value == 9


def test_stored_settings_cannot_name_foreign_code(lab: Path) -> None:
    train()
    config = json.loads(Path("run/config.json").read_text())
    for file in ("run/bundled.py", "../outside.py", ".venv/site-packages/library.py"):
        Path(file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy("lab.py", file)
        for name in ("run/config.json", "settings.json"):
            Path(name).write_text(json.dumps({**config, "env": f"{file}:make"}))
        with pytest.raises(UserError, match="requires --trust"):
            evaluate()
        with pytest.raises(UserError, match="untrusted directory"):
            mlscale.run("rl.train", config="settings.json")
    assert evaluate(env="lab.py:make").status == evaluate(trust=True).status == "complete"


@pytest.mark.slow
def test_environment_output_never_reaches_stdout() -> None:
    with Path("lab.py").open("a") as file:
        file.write(
            "import ctypes, os, sys\n"
            "def chatter():\n"
            "    print('python'); print('original', file=sys.__stdout__)\n"
            "    os.write(1, b'descriptor'); ctypes.CDLL(None).puts(b'native')\n"
            "    return 1.0\n"
            "chatter()\n"
        )
    env = ["--env", "lab.py:make", "--env-kwargs", '{"step": "s, chatter(), True, False, {}"}']
    for arguments, metric in (
        ("train --steps 5 --out run", "successes"),
        ("eval run --episodes 5", "successes"),
        ("explore --episodes 5 --seeds 1", "random/goals"),
        ("study --steps 5 --seeds 1 --agents dqn --no-report", "dqn/successes"),
    ):
        done = run_mlscale("rl", *arguments.split(), *env, "--success-return", "1", "--json")
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["metrics"][metric]["value"] == 5
        assert all(word in done.stderr for word in ("python", "original", "descriptor", "native"))


def test_train_extends_run_with_its_stored_ridge(tmp_path: Path) -> None:
    options = {"env": "CartPole-v1", "out": tmp_path / "run"}
    (tmp_path / "released.json").write_text('{"mbe": {"ridge": 1e-6}}')
    mlscale.run("rl.train", steps=20, config=tmp_path / "released.json", **options)
    for overwrite, ridge in ((False, 1e-6), (True, None)):
        mlscale.run("rl.train", steps=40, overwrite=overwrite, **options)
        assert json.loads((tmp_path / "run" / "config.json").read_text())["mbe"]["ridge"] == ridge
