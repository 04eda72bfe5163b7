"""`decentral train --elastic` between two machines that fail and return."""

import importlib.util
import json
import signal
import subprocess
import sys

import paced_tasks
import pytest
from runner import TIMEOUT_S, wait_until
from two_hosts import ADDRESSES, two_hosts

from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.metrics_log import read_records

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("torchft"), reason="needs the elastic extra"),
]

EPOCHS = 6
COMMAND = f"-m mlscale decentral train --task {paced_tasks.REFERENCE} --algorithm diloco --elastic"
COMMAND += f" --coordinator {ADDRESSES['alpha']} --epochs {EPOCHS} --batch-size 4 --inner-steps 4"
COMMAND += " --lr 0.005 --sync-dtype int8 --out run"


@pytest.fixture
def hosts(tmp_path):
    with two_hosts(tmp_path) as pair:
        yield pair


def start(host, *options, timeout_s=90, step_s=0.03):
    arguments = [*COMMAND.split(), "--address", ADDRESSES[host.name], "--timeout", timeout_s]
    return host.start(sys.executable, *arguments, *options, env={"STEP_SECONDS": str(step_s)})


def wait_for_epoch(host, process):
    wait_until(lambda: read_records(host.disk / "run" / "metrics.jsonl"), process)


def finish(process, code=0):
    output, _ = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == code, output
    assert "Traceback" not in output
    return output


def read_result(host):
    return json.loads((host.disk / "run" / "result.json").read_text())


def read_until(process, text):
    assert any(text in line for line in process.stdout)


def assert_same_complete_run(hosts):
    first, second = map(read_result, hosts)
    assert first["protocol"] == second["protocol"]  # including the hash of the outer parameters
    assert first["tables"]["membership"] == second["tables"]["membership"]
    for result in (first, second):
        assert [row["epoch"] for row in result["tables"]["epochs"]] == list(range(1, EPOCHS + 1))
        assert result["metrics"]["accuracy"]["value"] > 0.85
    assert len({(host.disk / "run" / "model.safetensors").read_bytes() for host in hosts}) == 1


def test_elastic_run_admits_replacement_with_empty_disk(hosts):
    alpha, beta = hosts
    survivor, victim = start(alpha), start(beta)
    wait_for_epoch(beta, victim)
    listing = subprocess.run([*alpha.enter(), "ss", "-Hltn"], capture_output=True, check=True)
    addresses = [line.split()[3].rpartition(b":")[0] for line in listing.stdout.splitlines()]
    assert set(addresses) == {ADDRESSES["alpha"].encode()}
    victim.kill()
    victim.wait()
    assert finish(start(beta, "--overwrite")).count("received the state") == 1
    finish(survivor)
    assert_same_complete_run(hosts)
    joined, replaced = read_result(alpha)["tables"]["membership"]
    assert replaced["left"] == joined["joined"][1:]
    assert replaced["joined"][0].startswith(ADDRESSES["beta"])


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["frozen", "disconnected"])
def test_elastic_run_continues_without_replica_and_readmits_it(hosts, fault):
    alpha, beta = hosts
    survivor, victim = (
        start(host, "--min-replicas", 1, timeout_s=30, step_s=0.15) for host in hosts
    )
    wait_for_epoch(beta, victim)
    if fault == "frozen":
        victim.send_signal(signal.SIGSTOP)
    else:
        beta.shell("ip link set veth0 down")
    read_until(survivor, " left; ")
    victim.send_signal(signal.SIGCONT)
    beta.shell("ip link set veth0 up")
    finish(victim)
    finish(survivor)
    assert_same_complete_run(hosts)
    assert [row["replicas"] for row in read_result(alpha)["tables"]["membership"]] == [2, 1, 2]


@pytest.mark.nightly
@pytest.mark.parametrize(("lost", "reason"), [(0, "coordinator"), (1, "--min-replicas")])
def test_elastic_replica_exits_with_checkpoint_and_run_resumes(hosts, lost, reason):
    processes, survivor = [start(host, timeout_s=20) for host in hosts], hosts[1 - lost]
    wait_for_epoch(survivor, processes[1 - lost])
    processes[lost].send_signal(signal.SIGSTOP)
    error = finish(processes[1 - lost], code=1).partition("error:")[2]
    processes[lost].kill()
    assert reason in error
    assert f"round {list_checkpoint_steps(survivor.disk / 'run' / 'checkpoints')[-1]} " in error
    for process in [start(host) for host in hosts]:
        finish(process)
    assert_same_complete_run(hosts)


@pytest.mark.nightly
def test_elastic_run_rejects_replica_with_other_settings_and_survives_interrupt(hosts):
    alpha, beta = hosts
    survivor, leaving = start(alpha), start(beta)
    wait_for_epoch(beta, leaving)
    leaving.terminate()
    finish(leaving, code=130)
    assert "seed is 1, not 0" in finish(start(beta, "--seed", 1, "--out", "other"), code=2)
    assert "resuming from the checkpoint" in finish(start(beta))
    finish(survivor)
    assert_same_complete_run(hosts)
