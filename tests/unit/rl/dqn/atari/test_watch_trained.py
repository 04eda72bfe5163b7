"""Tests for `atari watch` with agents from `atari train` runs."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from mlscale.core.errors import UserError
from mlscale.core.report import video
from mlscale.core.report.video import VideoInfo
from mlscale.core.runs.run import Run
from mlscale.rl.atari import watch
from mlscale.rl.atari.config import WatchConfig

pytestmark = pytest.mark.slow

MakeRun = Callable[..., Path]


@pytest.fixture(autouse=True)
def skip_video_encoding(monkeypatch: pytest.MonkeyPatch) -> None:
    def drop(path: Path, source: Iterator[Any], kind: str, speed: float) -> VideoInfo:
        path.write_bytes(b"")
        return VideoInfo(sum(1 for _ in source), 0)

    monkeypatch.setattr(video, "write_video", drop)


@pytest.mark.parametrize("named", ["ckpt", "agent"])
def test_atari_watch_defaults_to_game_of_training_run(train_run: MakeRun, named: str) -> None:
    path = train_run(game="breakout")
    chosen: dict[str, Any] = {"ckpt": path} if named == "ckpt" else {"agent": str(path)}
    config = WatchConfig(**chosen, max_frames=80, format="gif")
    run = Run("atari.watch", config)
    protocol = watch.run(config, run).protocol
    assert (protocol["game"], protocol["agent"]) == ("breakout", "dqn_mbe")
    assert len(protocol["weights"]["sha256"]) == 64
    assert run.records[0]["frames"] == 80


def test_atari_watch_rejects_game_that_run_was_not_trained_on(train_run: MakeRun) -> None:
    config = WatchConfig(ckpt=train_run(game="pong"), game="breakout", format="gif")
    with pytest.raises(UserError, match="breakout"):
        watch.run(config, Run("atari.watch", config))
