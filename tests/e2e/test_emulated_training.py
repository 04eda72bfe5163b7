"""Host synchronizations and torchrun launches of the training commands, on emulated GPUs."""

import json

import pytest
import strict_device
from emulated_cases import DECENTRAL, INTERLOCK, PRETRAIN, TAGGING, write_inputs
from emulated_runs import Step, run_steps
from runner import run_python

pytestmark = pytest.mark.slow

COMMANDS = {
    "all-reduce": "decentral train --gpus 2 --algorithm allreduce",
    "gossip": "decentral train --gpus 2 --dtype bfloat16",
    "simulate": "decentral train --gpus 2 --engine simulate",
    "batch": "batch train --controller fixed --micro-batch-size 2 --config one_evaluation.json",
    "interlock": "interlock train --stages 2 --micro-batches 2 --strategy local",
    "interlock-one": "interlock train --stages 2 --micro-batches 2 --engine one",
}
BATCH_SIZES = (16, 4)
"""On 128 examples, the smaller batch size takes at least 12 more steps."""


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    options = "--task digits --max-train-samples 128 --epochs 1 --device cuda"
    steps = {
        (name, size): Step(f"{command} {options} --batch-size {size} --out {out}".split(), out)
        for name, command in COMMANDS.items()
        for size in BATCH_SIZES
        if (out := f"{name}-{size}")
    }
    folder = tmp_path_factory.mktemp("syncs")
    write_inputs(folder)
    return run_steps(steps, "cuda", folder)


@pytest.mark.parametrize("name", COMMANDS)
def test_training_steps_do_not_wait_for_the_device(name, outcomes):
    few, many = (outcomes[name, size] for size in BATCH_SIZES)
    assert few.exit_code == many.exit_code == 0, few.stderr + many.stderr
    waits = [run.usage.syncs + run.usage.blocking_copies for run in (few, many)]
    assert max((waits[1] - waits[0]).values(), default=0) < 12, waits[1] - waits[0]
    assert many.usage.async_copies["pinned"] >= 16


@pytest.mark.parametrize(
    "command",
    [
        f"{DECENTRAL} {TAGGING} --epochs 1",
        f"{INTERLOCK} {TAGGING} --epochs 1",
        f"{PRETRAIN} --config encoder.json --batch-chars 800",
    ],
    ids=lambda command: command.split()[0],
)
def test_torchrun_ranks_follow_nccl_rules(command, tmp_path):
    write_inputs(tmp_path)
    launcher = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"
    arguments = f"{launcher} -m mlscale {command} --out run --json".split()
    env = strict_device.make_env("cuda:2", tmp_path / "usage.jsonl")
    result = run_python(*arguments, cwd=tmp_path, env=env)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["status"] == "complete"
    ranks = strict_device.read_process_usages(tmp_path / "usage.jsonl")
    assert sorted(list(rank.ops) for rank in ranks if rank.matmuls) == [["cuda:0"], ["cuda:1"]]
