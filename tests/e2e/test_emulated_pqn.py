"""PQN on an emulated GPU: the copies of an environment step, the cost of an update, the results."""

import functools
import json

import pytest
import torch
from counted_commands import Command, run_on_emulated_gpu
from matrix import nightly

pytestmark = pytest.mark.slow

NUM_ENVS = 4
NUM_GROUPS = 2
GRAPHS = {"PQN inference": True, "PQN update": True}


def train(folder, num_rollouts, options="", *, num_cores=1, is_eager=False, **rollout):
    rollout = {"steps": 4, "batch_size": 6, "subtract_background": False} | rollout
    settings = {"rollout": rollout, "explore": {"linear_steps": 8, "epsilon_final": 0.3}}
    config = f"config-{len(list(folder.iterdir()))}.json"
    (folder / config).write_text(json.dumps(settings | {"mbe": {"fit_from_steps": 8}}))
    return Command(
        f"atari train --game breakout --num-envs {NUM_ENVS} --device cuda --config {config}"
        f" --frames {4 * NUM_ENVS * rollout['steps'] * num_rollouts} {options}",
        is_eager,
        {"mlscale.rl.dqn.atari.train.count_usable_cpus": functools.partial(int, num_cores)},
    )


def count_one_rollout(folder, options, *settings):
    """Return the counts of the third rollout for each of some rollout settings."""
    commands = {
        f"run-{index}-{num_rollouts}": train(folder, num_rollouts, options, **rollout)
        for index, rollout in enumerate(settings)
        for num_rollouts in (2, 3)
    }
    runs = list(run_on_emulated_gpu(commands, folder).values())
    assert all(run.result["environment"]["cuda_graphs"] == GRAPHS for run in runs)
    return [long.count_beyond(short) for short, long in zip(runs[::2], runs[1::2], strict=True)]


@pytest.mark.parametrize(
    ("options", "update"),
    [
        ("--agent dqn", {}),
        nightly("--agent dqn_mbe --network nature_norm", {"head": "categorical"}),
        nightly("--agent dqn", {"batch_size": 1, "epochs": 8}),
    ],
)
def test_pqn_copies_once_per_group_and_updates_with_few_operators(options, update, tmp_path):
    # Twice the steps in minibatches of twice the size add environment steps and no updates.
    doubled = update | {"steps": 8, "batch_size": 2 * update.get("batch_size", 6)}
    rollout, longer = count_one_rollout(tmp_path, options, update, doubled)
    four_steps = longer - rollout
    assert four_steps["async_copies"] == four_steps["host_copies"] == 4 * NUM_GROUPS
    assert four_steps["syncs"] == 4 * NUM_GROUPS
    assert longer["blocking_copies"] == 0
    assert 0 < (rollout - four_steps)["ops"] <= 100


@pytest.mark.parametrize(
    "options", ["--agent dqn", nightly("--agent dqn_mbe --network nature_norm --dtype bfloat16")]
)
def test_replayed_pqn_on_several_cores_equals_eager_pqn_on_one(options, tmp_path):
    commands = {
        "replayed": train(tmp_path, 4, options, num_cores=3),
        "eager": train(tmp_path, 4, options, is_eager=True),
    }
    replayed, eager = run_on_emulated_gpu(commands, tmp_path).values()
    assert replayed.result["environment"]["cuda_graphs"] == GRAPHS
    tensors, state = replayed.load_last_checkpoint()
    expected_tensors, expected_state = eager.load_last_checkpoint()
    assert state == expected_state
    torch.testing.assert_close(tensors, expected_tensors, rtol=0, atol=0)
