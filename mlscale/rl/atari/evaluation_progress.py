"""The progress display of `mlscale atari eval`."""

from __future__ import annotations

import time
from collections import Counter
from typing import NamedTuple

from mlscale.core.engine.jobs import JobEvent, JobProgressed, JobRecorded
from mlscale.core.report.numbers import format_compact
from mlscale.core.runs.run import Run
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.play.protocols import HALF_HOUR_FRAMES


class _LongEpisode(NamedTuple):
    frames: int
    score: int
    game: str


class EvaluationProgress:
    """Reports completed episodes and emulator frames per second during an evaluation.

    The `saber` protocol allows 100 hours of play. While an episode is longer than the other
    protocols allow, its frames and score are shown instead, so that it does not look like a hang.
    """

    def __init__(self, run: Run, completed: int, total: int) -> None:
        self._reporter = run.reporter
        self._completed = completed
        self._total = total
        self._recorded_frames: Counter[str] = Counter()  # per job, in completed episodes
        self._seen_frames: Counter[str] = Counter()  # per job, from its last heartbeat
        self._long_episodes: dict[str, _LongEpisode] = {}  # per job
        self._start_s = time.monotonic()

    def update(self, event: JobEvent) -> None:
        """Update the progress display from a job event."""
        key = event.job.key
        game = find_game(key.partition("/")[0]).display_name
        if isinstance(event, JobRecorded):
            self._completed += 1
            self._recorded_frames[key] += int(event.record["frames"] or 0)
        if isinstance(event, JobProgressed):
            self._seen_frames[key] = int(event.values["frames"] or 0)
            frames = int(event.values["episode_frames"] or 0)
            if frames > HALF_HOUR_FRAMES:
                episode = _LongEpisode(frames, int(event.values["episode_score"] or 0), game)
                # Each shard of a job reports its own longest episode.
                self._long_episodes[key] = max(episode, self._long_episodes.get(key, episode))
        else:  # If the long episode is still running, the next heartbeat restores it.
            self._long_episodes.pop(key, None)
        self._reporter.progress(self._completed, self._total, self._describe(game))

    def _describe(self, game: str) -> str:
        if self._long_episodes:
            longest = max(self._long_episodes.values())
            score = format_compact(longest.score)
            return f"{longest.game}, {score} points at frame {format_compact(longest.frames)}"
        frames = (self._recorded_frames | self._seen_frames).total()
        frames_per_s = frames / max(time.monotonic() - self._start_s, 1e-3)
        return f"{game}, {frames:,} frames at {frames_per_s:,.0f} per second"
