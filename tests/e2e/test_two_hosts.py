"""Training on two machines without a shared disk, whose host names resolve to 127.0.1.1."""

import json
import sys

import pytest
import runner
from runner import TIMEOUT_S, run_mlscale, wait_until
from two_hosts import two_hosts

pytestmark = pytest.mark.slow

TRAIN_ARGS = ("decentral", "train", "--max-train-samples", "256", "--out", "run")


@pytest.fixture
def hosts(tmp_path):
    with two_hosts(tmp_path) as pair:
        yield pair


def start_ranks(hosts, *args):
    """Start one rank on each machine as torchrun would. Rank 0 hosts the store."""
    env = {"MASTER_ADDR": "alpha", "MASTER_PORT": "29500", "TORCHELASTIC_RUN_ID": "test"}
    env |= {"WORLD_SIZE": "2", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    return [
        host.start(sys.executable, *runner.MLSCALE, *args, env=env | {"RANK": str(rank)})
        for rank, host in enumerate(hosts)
    ]


def read_files(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def read_test_loss(directory):
    return json.loads((directory / "result.json").read_text())["metrics"]["test_loss"]["value"]


def test_two_host_training_matches_single_host_and_preserves_existing_run(hosts):
    alpha, beta = hosts
    old = run_mlscale(*TRAIN_ARGS, "--epochs", "2", "--gpus", "2", cwd=beta.disk)
    assert old.returncode == 0, old.stderr
    old_files = read_files(beta.disk)

    ranks = start_ranks(hosts, *TRAIN_ARGS, "--epochs", "2")
    outputs = [rank.communicate(timeout=TIMEOUT_S)[0] for rank in ranks]

    assert [rank.returncode for rank in ranks] == [0, 0], outputs
    assert "rank 1 on beta does not" in outputs[0]
    assert read_files(beta.disk) == old_files
    assert read_test_loss(alpha.disk / "run") == read_test_loss(beta.disk / "run")
    assert not list(alpha.disk.rglob(".shared-*"))


@pytest.mark.nightly
def test_two_host_training_times_out_on_both_ranks_after_network_failure(hosts, tmp_path):
    alpha, beta = hosts
    (tmp_path / "timeout.json").write_text('{"timeout": 15}')
    ranks = start_ranks(
        hosts, *TRAIN_ARGS, "--epochs", "100000", "--config", tmp_path / "timeout.json"
    )
    log = alpha.disk / "run" / "metrics.jsonl"
    wait_until(lambda: log.is_file() and log.read_text(), ranks[0])

    beta.shell("ip link set veth0 down")
    outputs = [rank.communicate(timeout=TIMEOUT_S)[0] for rank in ranks]

    assert [rank.returncode for rank in ranks] == [1, 1], outputs
    assert "error: rank 1 on beta timed out" in outputs[0]
    assert "there is no checkpoint" in outputs[0]
    assert "runs resume" not in outputs[0]
    assert "error: rank 1: rank 0 on alpha timed out" in outputs[1]
