"""Elastic replicas on loopback: unequal settings, buffers, hangs and a separate coordinator."""

import contextlib
import importlib.util
import json
import os
import re
import socket
import subprocess
from pathlib import Path

import pytest
from runner import TIMEOUT_S, start_mlscale
from safetensors.torch import load_file

from mlscale.decentral.elastic.membership import MAX_HEARTBEAT_TIMEOUT_S, PEER_TIMEOUT_FRACTION
from mlscale.decentral.training.config import TrainConfig

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("torchft"), reason="needs the elastic extra"),
]
TASK = """
import os, time
import mlscale, torch

class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.register_buffer("ema", torch.zeros(4))

    def forward(self, x):
        if self.training and self.weight.grad is not None:
            time.sleep(float(os.environ["STEP_SECONDS"]))
            self.ema.lerp_(x.mean(0), 0.1)
        return super().forward(x)

def make():
    data = torch.utils.data.TensorDataset(torch.randn(96, 4), torch.arange(96) % 2)
    return mlscale.Task(model=Model, train=data, test=data)
"""


@pytest.fixture
def coordinator():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return f"127.0.0.1:{free.getsockname()[1]}"


@pytest.fixture
def start(tmp_path, coordinator):
    def start_replica(number, options="", step_s=0):
        (tmp_path / f"task{number}.py").write_text(TASK)
        command = f"decentral train --task task{number}.py:make --algorithm diloco --epochs 1"
        command += f" --batch-size 4 --inner-steps 4 --elastic --coordinator {coordinator}"
        command += f" --address 127.0.0.{number} --out run{number} --json {options}"
        process = start_mlscale(*command.split(), cwd=tmp_path, env={"STEP_SECONDS": str(step_s)})
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with contextlib.ExitStack() as stack:
        yield start_replica


def finish(process, code=0):
    stdout, stderr = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == code, stderr
    return stderr.partition("error:")[2].partition("hint:")[0] if code else json.loads(stdout)


def test_elastic_replicas_with_unequal_settings_save_equal_buffers(start, tmp_path):
    for process in [start(1), start(2, "--micro-batch-size 2")]:
        finish(process)
    first, second = (tmp_path / f"run{number}" / "model.safetensors" for number in (1, 2))
    assert first.read_bytes() == second.read_bytes()
    assert load_file(first)["ema"].all()


@pytest.mark.nightly
@pytest.mark.parametrize(("healthy", "hung"), [(1, 2), (2, 1)])
def test_elastic_replica_finishes_alone_if_other_hangs(start, healthy, hung):
    options = "--min-replicas 1 --timeout 15"
    survivor, victim = start(healthy, options), start(hung, options, step_s=999)
    assert [row["replicas"] for row in finish(survivor)["tables"]["membership"]] == [2, 1]
    assert any("no progress" in line for line in victim.stderr)


@pytest.mark.nightly
@pytest.mark.parametrize(("step_s", "cause"), [(999, "hung"), (3, "has not finished its round")])
def test_elastic_error_names_hung_or_slow_replica(start, step_s, cause):
    options = "--timeout 18 --inner-steps 12"
    survivor, _ = start(1, options), start(2, options, step_s)
    error = finish(survivor, code=1)
    assert cause in error
    assert "127.0.0.2" in error
    assert "coordinator" not in error


@pytest.mark.nightly
def test_documented_lighthouse_keeps_replica_with_long_round(start, coordinator):
    manual = (Path(__file__).parents[2] / "docs/reference/slow_links.md").read_text()
    (command,) = re.findall("^torchft_lighthouse .*", manual, re.MULTILINE)
    assert (
        f"--join_timeout_ms {1000 * PEER_TIMEOUT_FRACTION * TrainConfig().timeout:.0f}" in command
    )
    assert f"--heartbeat_timeout_ms {1000 * MAX_HEARTBEAT_TIMEOUT_S:.0f}" in command
    env = os.environ | {"TORCHFT_USE_OTEL": "false", "RUST_LOG": "error"}
    with subprocess.Popen(command.replace("IP:29510", coordinator).split(), env=env) as lighthouse:
        try:  # One round of 72 seconds, which exceeds torchft's default limit.
            replicas = [
                start(number, "--gpus 3 --inner-steps 8", 9 * (number == 4)) for number in (2, 3, 4)
            ]
            for process in replicas:
                assert [row["replicas"] for row in finish(process)["tables"]["membership"]] == [3]
        finally:
            lighthouse.kill()
