"""`atari watch`: video frames, captions and invalid options."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.core.report import video
from mlscale.core.report.video import VideoInfo
from mlscale.core.runs.run import Run
from mlscale.rl.atari import watch
from mlscale.rl.atari.config import WatchConfig
from mlscale.rl.atari.play.async_env import Episode
from mlscale.rl.atari.watch import VideoFrame


@pytest.fixture
def video_frames(monkeypatch: pytest.MonkeyPatch) -> list[np.ndarray]:
    """Capture the video frames without encoding them, which would dominate the test time."""
    frames: list[np.ndarray] = []

    def capture(path: Path, source: Iterator[np.ndarray], kind: str, speed: float) -> VideoInfo:
        assert speed == 15
        frames.extend(source)
        path.write_bytes(b"")
        return VideoInfo(len(frames), 0)

    monkeypatch.setattr(video, "write_video", capture)
    return frames


def make_config(**changes: Any) -> WatchConfig:
    defaults: dict[str, Any] = {"agent": "noop", "game": "pong", "format": "gif"}
    return WatchConfig(**{**defaults, **changes})


def test_watch_records_one_frame_per_step_and_holds_last_for_one_second(
    video_frames: list[np.ndarray],
) -> None:
    config = make_config(max_frames=240)
    run = Run("atari.watch", config)
    result = watch.run(config, run)
    assert len(video_frames) == 1 + 240 // 4 + 15
    assert {frame.shape for frame in video_frames} == {video_frames[0].shape}
    assert video_frames[0].shape[1:] == (480, 3)
    assert run.records == [{"episode": 0, "score": 0, "frames": 240, "end": "frame cap"}]
    assert run.notes == ["the episode was truncated at 240 frames (--max-frames)"]
    assert (result.metrics["score"].value, result.metrics["frames"].value) == (0, 240)
    assert result.protocol["max_frames"] == 240
    assert result.tables["video"] == {
        "num_frames": len(video_frames),
        "fps": 15,
        "length_s": len(video_frames) / 15,
    }


def test_watch_frame_cap_keeps_lower_protocol_limit(video_frames: list[np.ndarray]) -> None:
    assert watch._apply_frame_cap(watch.EVAL_PROTOCOLS["nature"], 200_000).max_frames == 108_000
    assert watch._apply_frame_cap(watch.EVAL_PROTOCOLS["saber"], 200_000).max_frames == 200_000


def test_video_caption_shows_score_and_game_time() -> None:
    written: list[Any] = []
    caption = watch.VideoCaption("Pong", "random, saber", 15)
    screen = np.zeros((210, 160, 3), np.uint8)
    ended = Episode(episode=0, score=-21, frames=4_260, end="game over")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watch, "add_frame_caption", lambda picture, rows: written.append(rows))
        caption.render(VideoFrame(screen, 1_234, 3_599, None))
        caption.render(VideoFrame(screen, -21, 4_260, ended))
    assert written == [
        [("Pong", "score 1,234"), ("random, saber", "frame 3,599  0:59")],
        [("Pong", "score -21"), ("random, saber", "game over  1:11")],
    ]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"agent": "agent57"}, "cannot record Agent57"),
        ({"agent": "radnom"}, "unknown agent 'radnom'"),
        ({"game": "pnog"}, "unknown game 'pnog'"),
        ({"game": ""}, "--game is required"),
    ],
)
def test_watch_rejects_invalid_agent_or_game(changes: dict[str, str], message: str) -> None:
    config = make_config(**changes)
    with pytest.raises(UserError) as caught:
        watch.run(config, Run("atari.watch", config))
    assert caught.value.message.startswith(message)


def test_watch_config_requires_agent() -> None:
    with pytest.raises(UserError, match="--agent is required"):
        make_config(agent="")
