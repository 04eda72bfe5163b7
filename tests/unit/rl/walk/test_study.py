from mlscale.core.runs import Run
from mlscale.rl.walk.config import LearnConfig, StudyConfig
from mlscale.rl.walk.study.results import compare
from mlscale.rl.walk.study.run import make_jobs, train_job


def records(robots, seed, tracking):
    curve = [
        {"robots": robots, "seed": seed, "step": step, "tracking": tracking * step / 200}
        for step in (100, 200)
    ]
    ended = {"robots": robots, "seed": seed, "outcome": "complete", "final_tracking": tracking}
    return [*curve, {**ended, "fell": 0.0, "cpu_s": 1.0}]


def test_each_number_of_robots_is_set_against_the_best_seed_by_seed():
    config = StudyConfig(batch=100, split=(10, 50, 100), samples=200, seeds=3)
    run = Run("walk.study", config)
    values = {10: (0.90, 0.91, 0.92), 50: (0.95, 0.97, 0.96), 100: (0.20, 0.21, 0.22)}
    for robots, each in values.items():
        for seed, tracking in enumerate(each):
            for record in records(robots, seed, tracking):
                run.log(record)
    result = compare(config, run, status="complete")
    rows = {row["robots"]: row for row in result.tables["splits"]}
    assert [row["steps"] for row in rows.values()] == [10, 2, 1]
    assert rows[50]["verdict"] == "best mean"
    assert rows[100]["verdict"] == "worse"
    assert abs(rows[10]["against_best"]["mean"] + 0.75 * 0.05) < 1e-9  # mean of 0.5 and 1 times it
    assert abs(rows[50]["curve"]["tracking"][0] - 0.48) < 1e-9


def test_a_job_that_was_cut_off_records_what_is_missing_alone(monkeypatch):
    monkeypatch.setattr("mlscale.rl.walk.study.run.CHECK_ROBOTS", 2)
    config = StudyConfig(batch=32, split=(8,), samples=64, seeds=1, learn=LearnConfig(hidden=(4,)))
    (job,) = make_jobs(config)
    whole = [one for one in train_job(job.payload, ()) if isinstance(one, dict)]
    rest = [one for one in train_job(job.payload, whole[:1]) if isinstance(one, dict)]
    for one in (whole[-1], rest[-1]):
        del one["cpu_s"]
    assert len(whole) == 3
    assert rest == whole[1:]
