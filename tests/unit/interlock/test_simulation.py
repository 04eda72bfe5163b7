"""Periods of pipelines against closed forms and a table made by another simulation."""

import itertools

import pytest

from mlscale.interlock.plan.simulation import compute_1f1b_break_even, pipeline_period, simulate

PERIODS = {  # of 8 stages, a head taking 0.3: by reach, for 1, 2, 4 and 8 micro-batches
    1: (3.3, 3.3, 3.3, 3.3),
    2: (6.0, 4.5, 4.3, 4.3),
    3: (9.0, 6.0, 5.3, 5.3),
    4: (12.0, 7.5, 6.3, 6.3),
    8: (24.0, 13.5, 8.25, 5.625),
}


@pytest.mark.parametrize("reach", PERIODS)
def test_periods_of_eight_stages(reach: int) -> None:
    found = [simulate(8, reach, num_parts=parts).period for parts in (1, 2, 4, 8)]
    assert found == pytest.approx(PERIODS[reach], rel=0.04)


@pytest.mark.parametrize("stages", [5, 6, 8])
@pytest.mark.parametrize("reach", [2, 3])
@pytest.mark.parametrize("head", [0.3, 1.0, 2.0])
def test_periods_without_micro_batches(stages: int, reach: int, head: float) -> None:
    closed = max(2 * reach + 1 + head, 3 * reach)
    assert simulate(stages, reach, head=head).period == pytest.approx(closed, rel=0.02)


def test_transfers_add_their_time() -> None:
    assert simulate(8, 2, hop=0.5).period == pytest.approx(max(5.3, 6.0) + 2 * 0.5, rel=0.02)


def test_end_to_end_is_an_ordinary_pipeline() -> None:
    for parts in (1, 4, 16):
        assert simulate(4, 4, num_parts=parts).period == pytest.approx(pipeline_period(4, parts))
    # 3 K over the period is K M / (M + K - 1)
    assert 3 * 4 / pipeline_period(4, 8) == pytest.approx(2.91, abs=0.01)
    assert compute_1f1b_break_even(4, 2, 0.3) == pytest.approx(6.9, abs=0.05)


def test_stages_compute_one_thing_at_a_time_and_what_is_there() -> None:
    timeline = simulate(5, 3, num_parts=2, hop=0.1)
    by_stage: dict[int, list] = {}
    for one in timeline.done:
        by_stage.setdefault(one.stage, []).append(one)
    for own in by_stage.values():
        own.sort(key=lambda one: one.begin)
        assert all(b.begin >= a.end - 1e-9 for a, b in itertools.pairwise(own))
    assert max(timeline.busy) <= 1 + 1e-9
    forwards = {
        (one.stage, one.task.batch, one.task.part): one
        for one in timeline.done
        if one.task.kind == "forward"
    }
    for (stage, batch, part), one in forwards.items():
        if stage:
            assert one.begin >= forwards[stage - 1, batch, part].end + 0.1 - 1e-9
