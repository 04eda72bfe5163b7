"""Whichever write fails or is the last before a kill, a run directory keeps one whole result."""

import contextlib
import errno
import io
import itertools
import json
import os
import shutil
import sys
from pathlib import Path

import pytest
from matrix import nightly
from write_faults import fail_write, observe_writes

from mlscale.cli.main import run_command
from mlscale.core.runs import Run

sys.path.append(str(Path(__file__).parents[1] / "released"))
from command_inputs import write_inputs, write_models

pytestmark = pytest.mark.slow

RUN = Path("out/run")
QUANTIZE = "quant quantize --ckpt in/chat-model --text in/texts/all.txt --preset tiny"
ENCODE = "tokenize encode in/text.txt --tokenizer in/chat-model --no-words --workers 1"
EVALUATE = "atari eval --agent random --episodes 2 --max-frames 100 --workers 1 --no-report"
COMMANDS = {
    "atari.score": ("atari score in/scores.csv --no-report", "--games pong", "--records none.csv"),
    "atari.eval": (f"{EVALUATE} --games pong", "--seed 1", "--records none.csv"),
    "atari.report": ("atari score in/scores.csv", "--games pong", "--records none.csv"),
    "qd.run": ("qd run --preset tiny", "--seed 1", "--task none.py:make_task"),
    "batch.train": ("batch train --task in/task.py:make_task --epochs 2", "--seed 1", "--lr -1"),
    "tokenize.encode": (ENCODE, "--documents lines", "--eos-token none"),
    "quant.quantize": (QUANTIZE, "--keep *.o_proj", "--keep no_such_layer"),
    "pretrain.run": (
        "pretrain run --preset tiny --config in/encoder.json --corpus in/text.txt",
        "--seed 1",
        "--tokenizer none",
    ),
}
"""A command, the options that change its result, and options that it rejects."""
MODES = ("new", "repeat", "overwrite")
CASES_IN_CI = {
    ("atari.score", "new"): 1,
    ("atari.score", "repeat"): 5,
    ("atari.score", "overwrite"): 1,
    ("qd.run", "repeat"): 7,
    ("qd.run", "overwrite"): 13,
    ("quant.quantize", "overwrite"): 11,
}
"""The distance between the failing writes in CI."""
NIGHTLY_STRIDES = dict.fromkeys(COMMANDS, 5) | {"atari.score": 1, "atari.eval": 1}
"""Each failing write takes three runs, so only the fastest commands have every write fail."""
CASES = [
    *((*case, stride) for case, stride in CASES_IN_CI.items()),
    *(
        nightly(name, mode, stride)
        for (name, stride), mode in itertools.product(NIGHTLY_STRIDES.items(), MODES)
        if CASES_IN_CI.get((name, mode)) != stride
    ),
]


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    directory = tmp_path_factory.mktemp("inputs")
    write_inputs(directory)
    write_models(directory)
    return directory


@pytest.fixture(autouse=True)
def work_dir(inputs, tmp_path, monkeypatch):
    shutil.copytree(inputs, tmp_path / "in")
    monkeypatch.chdir(tmp_path)
    Path("out").mkdir()


def run(arguments):
    with contextlib.redirect_stdout(io.StringIO()):
        return run_command([*arguments.split(), "--out", str(RUN), "--quiet"])


def read_outcome():
    """Return what a user sees of a complete run, or None if there is none."""
    if not (RUN / "result.json").exists():
        return None
    result = json.loads((RUN / "result.json").read_text())
    if result["status"] != "complete":
        return None
    assert all((RUN / name).exists() for name in result["artifacts"])
    data_files = [*RUN.glob("model/*.safetensors"), *RUN.glob("*.bin"), *RUN.glob("*.safetensors")]
    return {
        "config": json.loads((RUN / "config.json").read_text()),
        "result_config": result["config"],
        "metrics": {
            name: metric["value"]
            for name, metric in result["metrics"].items()
            if not name.endswith(("_s", "second")) and not name.startswith(("time_", "flops_"))
        },
        "data": {file.name: file.read_bytes() for file in data_files},
    }


def prepare(name, mode):
    """Return the command to test, a rejected one, and the outcomes before and after it."""
    base, change, typo = COMMANDS[name]
    command = f"{base} {change} --overwrite" if mode == "overwrite" else base
    if mode != "new":
        assert run(base) == 0
    earlier = read_outcome()
    shutil.copytree("out", "before", symlinks=True)
    assert run(command) == 0
    expected = read_outcome()
    assert (earlier == expected) == (mode == "repeat")
    return command, f"{base} {typo} --overwrite", earlier, expected


def reset(source):
    shutil.rmtree("out")
    shutil.copytree(source, "out", symlinks=True)


def list_hidden_directories():
    return [path.name for path in RUN.glob(".*") if path.is_dir()]


@pytest.mark.parametrize(("name", "mode", "stride"), CASES)
def test_full_disk_at_any_write_leaves_a_whole_result(name, mode, stride):
    command, rejected, earlier, expected = prepare(name, mode)
    for index in itertools.count(0, stride):
        reset("before")
        with fail_write("out", index) as failed:
            exit_code = run(command)
        if not failed:
            break
        assert exit_code in (0, 1), (index, failed)
        assert read_outcome() in (earlier, expected), (index, failed)
        assert run(rejected) == 2, (index, failed)
        assert read_outcome() in (earlier, expected), (index, failed)
        assert run(command) == 0, (index, failed)
        assert read_outcome() == expected, (index, failed)
        assert not list_hidden_directories(), (index, failed)
    assert index >= 10


@pytest.mark.parametrize(
    ("name", "mode", "stride"),
    [
        ("atari.score", "new", 1),
        ("atari.score", "overwrite", 1),
        *(
            nightly(name, mode, NIGHTLY_STRIDES[name])
            for name, mode in itertools.product(list(COMMANDS)[3:], MODES)
        ),
    ],
)
def test_kill_at_any_write_allows_repeating_the_command(name, mode, stride):
    command, rejected, earlier, expected = prepare(name, mode)
    reset("before")
    states = []

    def save_state(_):
        states.append(shutil.copytree("out", f"killed/{len(states)}", symlinks=True))

    with observe_writes("out", save_state):
        assert run(command) == 0
    for state in states[::stride]:
        reset(state)
        assert run(rejected) == 2, state
        if name == "atari.score":  # It saves no progress, which would take the earlier run's place.
            assert read_outcome() in (earlier, expected), state
        assert run(command) == 0, state
        assert read_outcome() == expected, state


def test_overwrite_continues_from_its_work_after_a_full_disk(monkeypatch):
    command, rejected, earlier, expected = prepare("qd.run", "overwrite")
    records = (RUN / "metrics.jsonl").read_text().splitlines()
    reset("before")

    def fail_at_archive(path):
        if path is not None and path.name.startswith(".archive.csv."):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with observe_writes("out", fail_at_archive):
        assert run(command) == 1
    assert run(rejected) == 2
    assert read_outcome() == earlier
    monkeypatch.setattr(Run, "log", lambda *_: pytest.fail("finished work was repeated"))
    assert run(command) == 0
    assert read_outcome() == expected
    assert len((RUN / "metrics.jsonl").read_text().splitlines()) == len(records)
