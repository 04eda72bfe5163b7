"""`mlscale interlock train` waits for a stage that makes progress, but not for one that stalls.

A slow phase sleeps for longer than the timeout, so a run can only pass by waiting for it.
"""

import contextlib
import json
import re
import signal
from pathlib import Path

import pytest
import torch.distributed as dist
from runner import TIMEOUT_S, start_mlscale
from safetensors.numpy import load_file

pytestmark = pytest.mark.slow

TASK = f"{Path(__file__).with_name('interlock_slow_task.py')}:make_task"
NUM_STAGES = 3
TRAIN_ARGS = ("interlock", "train", "--task", TASK, "--split-points", "1,2", "--epochs", "1")
TRAIN_ARGS += ("--strategy", "local", "--batch-size", "4", "--micro-batches", "1")
TRAIN_ARGS += ("--stages", str(NUM_STAGES))
TRAIN_ARGS += ("--device", "cpu", "--config", "timeout.json", "--out", "run")
TIMEOUTS_S = {"processes": 12, "torchrun": 7}
"""Both give the process group 7 s: that of local processes times out before their heartbeats."""


@contextlib.contextmanager
def start_pipeline(directory, launcher, **faults):
    """Yield the command's process, or one process per rank with a store like torchrun's."""
    config = json.dumps({"timeout": TIMEOUTS_S[launcher]})
    (directory / "timeout.json").write_text(config, encoding="utf-8")
    environments = [{}]
    if launcher == "torchrun":
        store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port)}
        common |= {"WORLD_SIZE": str(NUM_STAGES), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        common |= {"TORCHELASTIC_RUN_ID": "test", "TORCHELASTIC_USE_AGENT_STORE": "True"}
        environments = [common | {"RANK": str(rank)} for rank in range(NUM_STAGES)]
    with contextlib.ExitStack() as stack:
        processes = []
        for env in environments:
            process = start_mlscale(
                *TRAIN_ARGS, cwd=directory, env=env | {"FAULTS": json.dumps(faults)}
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield processes


def assert_success(processes):
    errors = [process.communicate(timeout=TIMEOUT_S)[1] for process in processes]
    assert [process.returncode for process in processes] == [0] * len(processes), errors


def assert_second_stage_is_blamed(processes):
    """Check the command, or the first and the last rank."""
    for process in processes[::2]:
        _, errors = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 1, errors
        assert re.search(r"^error: (rank 2: )?(stage 2|rank 1)\b", errors, re.MULTILINE), errors


def test_pipeline_times_out_only_without_progress(tmp_path_factory):
    """The runs mostly sleep, so they share their time."""
    local, ranks, hung_local, hung_ranks = (tmp_path_factory.mktemp("timeouts") for _ in range(4))
    with (
        start_pipeline(ranks, "torchrun", load=8, save=8, gather=8) as slow_ranks,
        start_pipeline(local, "processes", load=8, save=13) as slow_processes,
        start_pipeline(hung_local, "processes", save="hang") as hung_saving,
        start_pipeline(hung_ranks, "torchrun", gather="hang") as hung_sending,
    ):
        assert_success(slow_processes)
        assert_success(slow_ranks)
        assert_second_stage_is_blamed(hung_saving)
        assert_second_stage_is_blamed(hung_sending)
    expected, gathered = (load_file(path / "run" / "model.safetensors") for path in (local, ranks))
    assert gathered.keys() == expected.keys()
    for name, values in gathered.items():
        assert (values == expected[name]).all(), name


@pytest.mark.nightly
@pytest.mark.parametrize("launcher", TIMEOUTS_S)
def test_pipeline_waits_for_stages_that_lag_behind(tmp_path, launcher):
    """The first stage finishes the epoch about five of these steps before the last one."""
    with start_pipeline(tmp_path, launcher, step=1.7) as processes:
        assert_success(processes)


@pytest.mark.nightly
@pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="needs POSIX signals")
@pytest.mark.parametrize(
    ("launcher", "phase", "fault"),
    [
        ("processes", "load", "freeze"),
        ("processes", "load", "die"),
        ("torchrun", "load", "freeze"),
        ("torchrun", "load", "die"),
        ("torchrun", "save", "hang"),
        ("torchrun", "gather", "die"),
    ],
)
def test_pipeline_names_stage_that_stalls_or_dies(tmp_path, launcher, phase, fault):
    with start_pipeline(tmp_path, launcher, **{phase: fault}) as processes:
        assert_second_stage_is_blamed(processes)
