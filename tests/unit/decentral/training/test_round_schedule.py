"""The distribution of an epoch's batches over replicas."""

import numpy as np
import pytest

from mlscale.decentral.training.round_schedule import RoundSchedule


def count_batches(assignments):
    return [len(assignment.batches_Q) for assignment in assignments]


@pytest.mark.parametrize("seconds", [None, 1.0])
@pytest.mark.parametrize("seed", range(5))
def test_round_schedule_processes_each_batch_once_while_members_change(seconds, seed):
    rng, schedule, processed = np.random.default_rng(seed), RoundSchedule(101, 4, seconds), []
    while not schedule.is_epoch_complete:
        assignments = schedule.assign(rng.choice([0, 1.0, 7.5], rng.integers(1, 6)).tolist())
        counts = [rng.integers(count + 1) for count in count_batches(assignments)]
        schedule.complete(assignments, counts)
        for assignment, count in zip(assignments, counts, strict=True):
            processed += assignment.batches_Q[:count].tolist()
    assert sorted(processed) == list(range(101))
    schedule.start_next_epoch()
    assert (schedule.epoch, schedule.num_done, schedule.is_epoch_complete) == (1, 101, False)


def test_round_schedule_adds_short_remainder_to_last_round():
    assert count_batches(RoundSchedule(13, 4, None).assign([0, 0])) == [4, 4]
    assert count_batches(RoundSchedule(12, 4, None).assign([9, 1])) == [6, 6]


def test_timed_round_divides_batches_by_speed_and_assumes_mean_for_newcomer():
    assignments = RoundSchedule(600, 32, 1.0).assign([30, 10, 0])
    assert count_batches(assignments) == [300, 100, 200]
    assert [item.fraction for item in assignments] == pytest.approx([1 / 2, 1 / 6, 1 / 3])
    assert assignments[0].limit_s == 1
    assert RoundSchedule(90, 32, 1.0).assign([30, 10, 0])[0].limit_s == 2
