"""Agreement, restarts and failures of the distributed commands, with one rank per node.

The test process hosts the store, as torchrun's agent does, and keeps it across attempts.
"""

import _pydecimal
import json
import os
import signal
from pathlib import Path

import pytest
import torch.distributed as dist
from runner import TIMEOUT_S, start_mlscale, wait_until

pytestmark = pytest.mark.slow

DECENTRAL_ARGS = ("decentral", "train", "--preset", "tiny", "--max-train-samples", "256")
INTERLOCK_ARGS = ("interlock", "train", "--preset", "tiny", "--max-train-samples", "128")
PRETRAIN_ARGS = ("pretrain", "run", "--preset", "tiny", "--corpus", "text.txt")
CORPUS_TEXT = Path(_pydecimal.__file__).read_text()[:60_000]


class TwoNodeLaunch:
    """Two nodes, each with its own working directory."""

    def __init__(self, directory):
        self.store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.directories = [directory / f"node{rank}" for rank in range(2)]
        self.run = self.directories[0] / "run"
        self.processes = []
        for node in self.directories:
            node.mkdir()
            (node / "text.txt").write_text(CORPUS_TEXT)
            (node / "timeout.json").write_text('{"timeout": 2}')

    def start(self, rank, *args, **variables):
        env = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(self.store.port), "RANK": str(rank)}
        env |= {"WORLD_SIZE": "2", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        env |= {"TORCHELASTIC_RUN_ID": "test", "TORCHELASTIC_USE_AGENT_STORE": "True"}
        env = {**os.environ, **env, **variables}
        self.processes.append(
            start_mlscale(*args, "--out", "run", cwd=self.directories[rank], env=env)
        )
        return self.processes[-1]

    def wait_for_epochs(self, num_epochs, process):
        log = self.run / "metrics.jsonl"
        wait_until(lambda: log.is_file() and log.read_text().count("\n") >= num_epochs, process)


@pytest.fixture
def launch(tmp_path):
    launch = TwoNodeLaunch(tmp_path)
    yield launch
    for process in launch.processes:
        with process:
            process.kill()


def assert_exit_codes(code, *processes, message=""):
    outputs = [process.communicate(timeout=TIMEOUT_S)[1] for process in processes]
    assert [process.returncode for process in processes] == [code] * len(processes), outputs
    for output in outputs:
        assert message in " ".join(output.split()), outputs
        assert "Traceback" not in output


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        (
            DECENTRAL_ARGS,
            (*DECENTRAL_ARGS, "--lr", "0.5", "--seed", "1"),
            "seed is 1, not 0; lr is 0.5",
        ),
        (INTERLOCK_ARGS, (*INTERLOCK_ARGS, "--epochs", "7"), "epochs is 7"),
        (PRETRAIN_ARGS, (*PRETRAIN_ARGS, "--epochs", "7"), "epochs is 7.0"),
        (DECENTRAL_ARGS, INTERLOCK_ARGS, "the command is `interlock train`, not `decentral train`"),
        (DECENTRAL_ARGS, (*DECENTRAL_ARGS, "--lr", "-1"), "--lr must be greater than 0"),
        (PRETRAIN_ARGS, (*PRETRAIN_ARGS, "--device", "cuda:99"), "CUDA"),
    ],
)
def test_multi_node_config_mismatch_fails_on_both_nodes(launch, first, second, message):
    assert_exit_codes(2, launch.start(0, *first), launch.start(1, *second), message=message)
    assert not launch.run.exists()


def test_multi_node_pretrain_rejects_corpus_mismatch(launch):
    (launch.directories[1] / "text.txt").write_text(CORPUS_TEXT.replace("decimal", "Decimal"))
    ranks = [launch.start(rank, *PRETRAIN_ARGS) for rank in range(2)]
    assert_exit_codes(2, *ranks, message="corpus text.txt")


@pytest.mark.parametrize(("edges", "code"), [("0 1\n", 0), ("1 0\n", 2)])
def test_multi_node_compares_edge_list_files_by_content(launch, edges, code):
    (launch.directories[0] / "edges.txt").write_text("0 1\n")
    (launch.directories[1] / "copy.txt").write_text(edges)
    leader = launch.start(0, *DECENTRAL_ARGS, "--graph", "file:edges.txt")
    follower = launch.start(1, *DECENTRAL_ARGS, "--graph", "file:copy.txt")
    assert_exit_codes(code, leader, follower, message="copy.txt" if code else "")


def test_multi_node_allows_per_node_paths_and_devices(launch):
    (launch.directories[1] / "text.txt").rename(launch.directories[1] / "copy.txt")
    per_host = ("copy.txt", "--device", "cpu", "--threads", "1")
    assert_exit_codes(
        0, launch.start(0, *PRETRAIN_ARGS), launch.start(1, *PRETRAIN_ARGS[:-1], *per_host)
    )


@pytest.mark.parametrize("rank", [0, 1])
def test_multi_node_rendezvous_timeout_names_missing_rank(launch, rank):
    process = launch.start(rank, *DECENTRAL_ARGS, "--config", "timeout.json")
    assert_exit_codes(1, process, message=f"rank {1 - rank} did not join within 2 s")


def test_unknown_network_interface_error_suggests_gloo_socket_ifname(launch):
    ranks = (
        launch.start(0, *DECENTRAL_ARGS),
        launch.start(1, *DECENTRAL_ARGS, GLOO_SOCKET_IFNAME="missing0"),
    )
    assert_exit_codes(1, *ranks, message="set GLOO_SOCKET_IFNAME")


@pytest.mark.nightly
@pytest.mark.parametrize(
    "command", [DECENTRAL_ARGS, INTERLOCK_ARGS], ids=["decentral", "interlock"]
)
def test_multi_node_restarts_with_reused_store_match_uninterrupted_run(launch, command):
    command = (*command, "--epochs", "12")
    assert_exit_codes(0, launch.start(0, *command), launch.start(1, *command))
    uninterrupted = launch.run.rename(launch.run.with_name("reference"))

    for num_epochs in (2, 4):
        follower = launch.start(1, *command)  # first, so that only stale keys could answer it
        leader = launch.start(0, *command)
        launch.wait_for_epochs(num_epochs, leader)
        follower.send_signal(signal.SIGKILL)
        assert_exit_codes(1, leader, message="has exited; the checkpoint of epoch")
    assert_exit_codes(0, launch.start(1, *command), launch.start(0, *command))

    results = [json.loads((run / "result.json").read_text()) for run in (launch.run, uninterrupted)]
    assert any("resuming from" in note for note in results[0]["notes"])
    assert results[0]["metrics"] == results[1]["metrics"]
