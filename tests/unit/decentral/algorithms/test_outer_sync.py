"""Compressed, overlapped and weighted synchronization, on simulated replicas."""

import pytest
import torch

from mlscale.decentral.algorithms.base import finish_step
from mlscale.decentral.algorithms.registry import make_algorithm
from mlscale.decentral.algorithms.sync_options import SyncOptions
from mlscale.decentral.compression import transfer_dtypes
from mlscale.decentral.compression.transfer_dtypes import ShardFormat
from mlscale.decentral.exchange.simulated import SimulatedMixer
from mlscale.decentral.plan.config import PlanConfig
from mlscale.decentral.plan.outer_sync import build_outer_sync_rows

INNER_STEPS = 8


def build(options, name="diloco", shape=(3, 1_001), inner_steps=INNER_STEPS):
    return make_algorithm(
        name, torch.zeros(shape), SimulatedMixer(None), inner_steps=inner_steps, sync=options
    )


def get_update(step, shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(step))


def train(algorithm, steps):
    for step in steps:
        algorithm.x += get_update(step, algorithm.x.shape)
        finish_step(algorithm, 0.1)
    return algorithm


@pytest.mark.parametrize("name", ["local", "diloco"])
@pytest.mark.parametrize("shape", [(1, 5), (3, 1_001), (8, 3)])
def test_outer_sync_in_float32_equals_plain_algorithm(name, shape):
    plain, sharded = (train(build(sync, name, shape), range(27)) for sync in (None, SyncOptions()))
    torch.testing.assert_close(sharded.x, plain.x, atol=1e-4, rtol=1e-5)


def test_overlapped_sync_matches_reference_loop():
    x = torch.zeros(3, 1_001)
    outer, momentum, pending = torch.zeros(1_001), torch.zeros(1_001), None
    for step in range(27):
        x += get_update(step, x.shape)
        if step % 2 == 0:  # four fragments in eight steps, each applied two steps later
            if pending:
                part, sent = pending
                gradient = outer[part] - sent.mean(dim=0)
                momentum[part] = 0.9 * momentum[part] + gradient
                outer[part] -= 0.7 * (gradient + 0.9 * momentum[part])
                x[:, part] += outer[part] - sent
            part = slice(step // 2 % 4 * 251, (step // 2 % 4 + 1) * 251)
            pending = part, x[:, part].clone()
    algorithm = train(build(SyncOptions(overlap=True)), range(27))
    torch.testing.assert_close(algorithm.x, x, atol=1e-4, rtol=1e-5)


@pytest.mark.parametrize("dtype", ["bfloat16", "int8"])
@pytest.mark.parametrize("overlap", [False, True])
def test_error_feedback_loses_no_update(dtype, overlap):
    algorithm = train(build(SyncOptions(dtype, overlap), "local"), range(200))
    algorithm.flush()
    state = algorithm.state_dict()
    exact = sum(get_update(step, algorithm.x.shape) for step in range(200)).mean(dim=0)
    assert state["error"].abs().max() > 1e-3
    torch.testing.assert_close(
        algorithm.x.mean(dim=0) - state["error"].sum(dim=0), exact, atol=2e-4, rtol=0
    )
    assert (algorithm.outer == algorithm.outer[0]).all()


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "int8"])
@pytest.mark.parametrize("overlap", [False, True])
def test_tile_size_changes_no_bit(dtype, overlap, monkeypatch):
    def run():
        return train(build(SyncOptions(dtype, overlap), shape=(3, 14_003)), range(19)).state_dict()

    whole = run()
    monkeypatch.setattr(transfer_dtypes, "CPU_TILE_BLOCKS", 2)
    torch.testing.assert_close(run(), whole, atol=0, rtol=0)


@pytest.mark.parametrize("stop", range(1, INNER_STEPS + 1))
def test_overlapped_sync_resumes_exactly_at_any_step(stop):
    options = SyncOptions("int8", overlap=True)
    first, resumed = train(build(options), range(stop)), build(options)
    resumed.x.copy_(first.x)
    resumed.load_state_dict({key: value.clone() for key, value in first.state_dict().items()}, stop)
    assert torch.equal(train(resumed, range(stop, 20)).x, train(build(options), range(20)).x)


@pytest.mark.parametrize("inner_steps", [1, 3])
@pytest.mark.parametrize("shape", [(2, 1), (5, 7)])
def test_overlapped_sync_reaches_consensus_with_few_steps_or_parameters(inner_steps, shape):
    algorithm = train(build(SyncOptions("int8", overlap=True), "local", shape, inner_steps), [0])
    for _ in range(30):
        finish_step(algorithm, 0.1)
    expected = get_update(0, shape).mean(dim=0).expand(shape)
    torch.testing.assert_close(algorithm.x, expected, atol=1e-4, rtol=0)


def test_plan_predicts_bytes_of_every_option():
    config = PlanConfig(params="100k", n=(5,), inner_steps=INNER_STEPS)
    sent = {}
    for row in build_outer_sync_rows(config, 5, INNER_STEPS):
        algorithm = build(SyncOptions(row["dtype"], row["overlap"]), shape=(5, 100_000))
        assert train(algorithm, range(INNER_STEPS)).mixer.traffic.sent_bytes == row["bytes"]
        sent[row["dtype"], row["overlap"]] = row["bytes"]
    ring_bytes = 2 * 400_000 * 4 / 5
    assert sent["float32", False] == pytest.approx(ring_bytes, rel=0.01)
    assert sent["int8", True] < ring_bytes / 3.9


def test_plan_predicts_waiting_and_throughput_with_straggler():
    config = PlanConfig(
        params="768",  # 4,096 bytes per round in float32, which take 0.5 s
        n=(3,),
        bandwidth="8192B/s",
        latency="0s",
        compute_ms=100,
        inner_steps=10,
        straggler_speed=0.5,
    )
    rows = [row for row in build_outer_sync_rows(config, 3, 10) if row["dtype"] == "float32"]
    assert [row["round_ms"] for row in rows] == pytest.approx([2_500, 2_000, 1_500, 1_000])
    assert [row["waiting"] for row in rows] == pytest.approx([0.6, 0.5, 1 / 3, 0])
    assert [row["throughput"] for row in rows] == pytest.approx([0.48, 0.6, 2 / 3, 1])


def test_int8_shards_round_to_nearest_level_and_keep_nonfinite_values():
    shard = ShardFormat("int8", num_blocks=3, block_size=3)
    values = torch.tensor([[254, -2.9, 3.1, 0, 0, 0, 1, float("inf"), 1]])
    sent = torch.empty(1, shard.num_bytes, dtype=torch.uint8)
    shard.encode(values, sent, slice(0, 9))
    decoded = shard.decode(sent, slice(0, 9))[0]
    assert decoded[:6].tolist() == [254, -2, 4, 0, 0, 0]
    assert not decoded[6:].isfinite().any()
