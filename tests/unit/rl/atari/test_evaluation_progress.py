"""Tests of the progress that an evaluation shows during a long episode."""

from types import SimpleNamespace

from mlscale.core.engine.jobs import Job, JobProgressed, JobRecorded, Progress
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.evaluation_progress import EvaluationProgress
from mlscale.rl.atari.play.jobs import make_eval_jobs, run_eval_job


def make_heartbeat(key, frames, score):
    values = {"frames": frames, "episode_frames": frames, "episode_score": score}
    return JobProgressed(Job(key, {}), values)


def test_progress_shows_the_longest_episode_until_it_ends():
    shown = []
    reporter = SimpleNamespace(progress=lambda done, total, text: shown.append((done, text)))
    progress = EvaluationProgress(SimpleNamespace(reporter=reporter), completed=3, total=285)
    progress.update(make_heartbeat("atlantis/0", 1_200_000, 534_000))
    progress.update(make_heartbeat("atlantis/0", 200_000, 9_000))  # from the other shard
    progress.update(make_heartbeat("pong/0", 5_000, -3))
    assert shown == [(3, "Atlantis, 534k points at frame 1.2M")] * 3
    progress.update(JobRecorded(Job("atlantis/0", {}), {"frames": 1_300_000}))
    assert shown[-1][0] == 4
    assert shown[-1][1].startswith("Atlantis, 1,305,000 frames at ")


def test_heartbeat_has_the_frames_and_score_of_the_running_episode(monkeypatch):
    monkeypatch.setattr("mlscale.rl.atari.play.episodes.HEARTBEAT_INTERVAL_S", 0)
    (job,) = make_eval_jobs(EvalConfig(agent="noop", episodes=1, max_frames=320), ["pong"])
    *_, before, record, after = run_eval_job(job.payload, [])
    assert record["score"] == -1
    assert before == Progress({"frames": 316, "episode_frames": 316, "episode_score": -1})
    assert after == Progress({"frames": 320, "episode_frames": 0, "episode_score": 0})
