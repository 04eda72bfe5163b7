"""Simulated pipeline periods, against closed forms and an independent simulation."""

import itertools

import pytest

from mlscale.interlock.plan.simulation import (
    compute_1f1b_break_even,
    compute_1f1b_period,
    simulate_pipeline,
)

REFERENCE_PERIODS = {  # by reach, for 8 stages, head time 0.3 and 1, 2, 4, 8 micro-batches
    1: (3.3, 3.3, 3.3, 3.3),
    2: (6.0, 4.5, 4.3, 4.3),
    3: (9.0, 6.0, 5.3, 5.3),
    4: (12.0, 7.5, 6.3, 6.3),
    8: (24.0, 13.5, 8.25, 5.625),
}


@pytest.mark.parametrize("reach", REFERENCE_PERIODS)
def test_simulated_eight_stage_pipeline_batch_times_match_reference(reach: int) -> None:
    actual = [simulate_pipeline(8, reach, num_parts=parts).period for parts in (1, 2, 4, 8)]
    assert actual == pytest.approx(REFERENCE_PERIODS[reach], rel=0.04)


@pytest.mark.parametrize("stages", [5, 6, 8])
@pytest.mark.parametrize("reach", [2, 3])
@pytest.mark.parametrize("head", [0.3, 1.0, 2.0])
def test_simulated_batch_time_with_one_micro_batch_matches_closed_form(
    stages: int, reach: int, head: float
) -> None:
    closed = max(2 * reach + 1 + head, 3 * reach)
    assert simulate_pipeline(stages, reach, head_time=head).period == pytest.approx(
        closed, rel=0.02
    )


def test_transfer_time_increases_simulated_pipeline_batch_time() -> None:
    assert simulate_pipeline(8, 2, transfer_time=0.5).period == pytest.approx(
        max(5.3, 6.0) + 2 * 0.5, rel=0.02
    )


def test_end_to_end_pipeline_batch_time_equals_1f1b() -> None:
    for parts in (1, 4, 16):
        assert simulate_pipeline(4, 4, num_parts=parts).period == pytest.approx(
            compute_1f1b_period(4, parts)
        )
    # The speedup, 3 K / period, is K M / (M + K - 1)
    assert 3 * 4 / compute_1f1b_period(4, 8) == pytest.approx(2.91, abs=0.01)
    assert compute_1f1b_break_even(4, 2, 0.3) == pytest.approx(6.9, abs=0.05)


def test_simulated_pipeline_tasks_respect_dependencies_and_do_not_overlap() -> None:
    timeline = simulate_pipeline(5, 3, num_parts=2, transfer_time=0.1)
    by_stage: dict[int, list] = {}
    for event in timeline.tasks:
        by_stage.setdefault(event.stage, []).append(event)
    for stage_events in by_stage.values():
        stage_events.sort(key=lambda event: event.begin)
        assert all(b.begin >= a.end - 1e-9 for a, b in itertools.pairwise(stage_events))
    assert max(timeline.utilization) <= 1 + 1e-9
    forwards = {
        (event.stage, event.task.batch, event.task.part): event
        for event in timeline.tasks
        if event.task.kind == "forward"
    }
    for (stage, batch, part), event in forwards.items():
        if stage:
            assert event.begin >= forwards[stage - 1, batch, part].end + 0.1 - 1e-9
