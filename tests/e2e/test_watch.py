"""End-to-end tests of `mlscale rl watch` and `mlscale atari watch` that decode the videos."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from PIL import Image
from platforms import shell_quotes
from runner import run_mlscale, run_python

pytestmark = pytest.mark.slow


def parse_result(completed: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    assert completed.returncode == 0, completed.stderr
    document: dict[str, Any] = json.loads(completed.stdout)
    assert document["status"] == "complete"
    return document


@pytest.fixture(scope="module")
def training_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    workdir = tmp_path_factory.mktemp("trained")
    completed = run_mlscale(
        "rl", "train", "--preset", "tiny", "--steps", "200", "--out", "run", "-q", cwd=workdir
    )
    assert completed.returncode == 0, completed.stderr
    return workdir / "run"


@pytest.mark.nightly
def test_rl_watch_mp4_matches_evaluation_episode(training_run: Path, tmp_path: Path) -> None:
    imageio_ffmpeg = pytest.importorskip("imageio_ffmpeg")
    pytest.importorskip("pygame")
    # Gymnasium hides pygame's stdout banner with a variable that a forked process loses.
    watched = parse_result(
        run_mlscale(
            "rl", "watch", str(training_run), "--json", "--out", "w", cwd=tmp_path, fresh=True
        )
    )
    evaluated = parse_result(
        run_mlscale("rl", "eval", str(training_run), "--episodes", "1", "--json", cwd=tmp_path)
    )
    for name in ("mean_return", "mean_length"):
        assert watched["metrics"][name]["value"] == evaluated["metrics"][name]["value"]
    assert watched["artifacts"] == ["episode.mp4"]
    num_frames, length_s = imageio_ffmpeg.count_frames_and_secs(str(tmp_path / "w/episode.mp4"))
    assert num_frames == watched["metrics"]["mean_length"]["value"] + 1 + 30
    assert length_s == pytest.approx(num_frames / 30, abs=0.02)
    assert watched["tables"]["video"]["num_frames"] == num_frames
    displayed = run_mlscale("runs", "show", "w", cwd=tmp_path)
    assert f"episode.mp4: {num_frames / 30:.1f} s" in displayed.stdout


def test_rl_watch_gif_stops_at_max_steps(training_run: Path, tmp_path: Path) -> None:
    pytest.importorskip("pygame")
    command = [
        "rl",
        "watch",
        str(training_run),
        "--format",
        "gif",
        "--max-steps",
        "20",
        "--out",
        "w",
    ]
    completed = run_mlscale(*command, cwd=tmp_path)
    assert completed.returncode == 0, completed.stderr
    assert "20 steps (--max-steps)" in completed.stderr
    assert "video: w/episode.gif" in completed.stderr
    with Image.open(tmp_path / "w" / "episode.gif") as gif:
        assert gif.size[0] == 600
        durations_ms = []
        for index in range(gif.n_frames):
            gif.seek(index)
            durations_ms.append(gif.info["duration"])
    assert sum(durations_ms) == round(100 * (20 + 1 + 30) / 30) * 10


def test_atari_watch_mp4_shows_first_evaluation_episode(tmp_path: Path) -> None:
    imageio_ffmpeg = pytest.importorskip("imageio_ffmpeg")
    common = ["--agent", "random", "--protocol", "nature", "--max-frames", "800", "--seed", "3"]
    watched = parse_result(
        run_mlscale(
            "atari", "watch", "--game", "breakout", *common, "--json", "--out", "w", cwd=tmp_path
        )
    )
    evaluate = ["atari", "eval", "--games", "breakout", "--episodes", "1", "--no-report"]
    parse_result(run_mlscale(*evaluate, *common, "--json", "--out", "e", cwd=tmp_path))
    (evaluated,) = (tmp_path / "e" / "metrics.jsonl").read_text().splitlines()
    (episode,) = watched["tables"]["episodes"]
    first = json.loads(evaluated)
    assert episode == {name: first[name] for name in episode}
    assert episode["score"] > 0
    video_path = tmp_path / "w" / "episode.mp4"
    num_frames, _ = imageio_ffmpeg.count_frames_and_secs(str(video_path))
    assert num_frames == watched["tables"]["video"]["num_frames"]
    emulated_frames = 4 * (num_frames - 1 - 15)
    # Up to 30 no-op frames precede the first video frame, and the last step may be truncated.
    assert -3 <= episode["frames"] - emulated_frames <= 30


def test_atari_watch_mp4_fails_early_without_video_extra(tmp_path: Path) -> None:
    hide = "import sys; sys.modules['imageio_ffmpeg'] = None; sys.argv[0] = 'mlscale'\n"
    call = "from mlscale.cli.main import main; main()"
    command = ["atari", "watch", "--agent", "random", "--game", "pong"]
    completed = run_python("-c", hide + call, *command, cwd=tmp_path)
    assert completed.returncode == 2
    error, hint = completed.stderr.splitlines()
    assert error.startswith("error: ")
    assert "'video'" in error
    assert shell_quotes("pip install 'mlscale[video]'") in hint
    assert "--format gif" in hint
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]
