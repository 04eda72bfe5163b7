"""Splitting evaluation jobs into shards, and merging their events."""

import pytest

from mlscale.core.engine.jobs import JobFailed, JobFinished, JobProgressed, JobRecorded
from mlscale.core.errors import WorkFailed
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.play.jobs import make_eval_jobs, run_eval_job
from mlscale.rl.atari.play.shards import ShardingEngine, plan_shards, select_episodes


def make_jobs(num_jobs: int = 1, **changes):
    return make_eval_jobs(EvalConfig(agent="random", seeds=num_jobs, **changes), ["breakout"])


@pytest.mark.parametrize(
    ("num_jobs", "episodes", "num_workers", "num_cores", "keys", "threaded"),
    [
        (3, 5, 2, 2, ["0", "1#0", "1#1", "2#0", "2#1"], False),
        (2, 5, 1, 2, ["0", "1"], True),
        (1, 5, 8, 8, ["0#0", "0#1"], True),
        (2, 1, 2, 2, ["0", "1"], False),
    ],
)
def test_plan_shards_splits_last_jobs(num_jobs, episodes, num_workers, num_cores, keys, threaded):
    plan = plan_shards(make_jobs(num_jobs, episodes=episodes), num_workers, num_cores)
    assert [shard.key.removeprefix("breakout/") for shard, _ in plan] == keys
    assert all(shard.key.startswith(job.key) for shard, job in plan)
    assert {shard.payload["threaded"] for shard, _ in plan} == {threaded}


def test_select_episodes_keeps_chunks_together() -> None:
    first, second = (select_episodes({"episodes": 50, "shard": shard}) for shard in (0, 1))
    assert first[:7] == [0, 1, 2, 6, 7, 8, 12]
    assert sorted([*first, *second]) == list(range(50))


@pytest.mark.slow
def test_inline_shards_record_the_episodes_of_the_threaded_job() -> None:
    def play(job):
        return [item for item in run_eval_job(job.payload, []) if isinstance(item, dict)]

    (job,) = make_jobs(episodes=3)
    sharded = [record for shard, _ in plan_shards([job], 2, 2) for record in play(shard)]
    assert sorted(map(str, sharded)) == sorted(map(str, play(job)))


@pytest.mark.parametrize("num_failures", [0, 1, 2])
def test_sharding_engine_reports_each_job_once(num_failures: int) -> None:
    (job,), error = make_jobs(), WorkFailed("broken")

    class ScriptedEngine:
        def run(self, work, shards, finished):
            for index, shard in enumerate(shards):
                assert finished[shard.key] == [{"episode": 4}]
                yield JobProgressed(shard, {"frames": 10, "episode_frames": 7})
                yield JobRecorded(shard, {"episode": index})
                yield JobFailed(shard, error) if index < num_failures else JobFinished(shard)

    events = list(ShardingEngine(ScriptedEngine(), 2).run("", [job], {job.key: [{"episode": 4}]}))
    assert all(event.job is job for event in events)
    progress = [event.values for event in events if isinstance(event, JobProgressed)]
    assert progress == [{"frames": 10, "episode_frames": 7}, {"frames": 20, "episode_frames": 7}]
    assert sum(isinstance(event, JobRecorded) for event in events) == 2
    ends = [event for event in events if isinstance(event, JobFailed | JobFinished)]
    assert ends == [JobFailed(job, error) if num_failures else JobFinished(job)]
