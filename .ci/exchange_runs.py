"""Write runs on one operating system, and open and resume them on another.

    python .ci/exchange_runs.py write DIR
    python .ci/exchange_runs.py check DIR

`write` stores a complete and an interrupted run of each command, with paths typed as on its own
system. `check` moves the directory, as a copy to another machine would.
"""

import argparse
import contextlib
import io
import json
import math
import os
import signal
import sys
from pathlib import Path
from typing import Any
from unittest import mock

TESTS_DIR = Path(__file__).parents[1] / "tests"
sys.path += [str(TESTS_DIR / "released"), str(TESTS_DIR / "support")]

from command_inputs import write_inputs, write_models  # noqa: E402

from mlscale.cli.main import run_command  # noqa: E402
from mlscale.core.runs import Run  # noqa: E402

TASK = "--task in/task.py:make_task --epochs 4 --device cpu"
COMMANDS = {
    "atari": "atari eval --agent dqn_mbe --games breakout --episodes 3 --max-frames 2000"
    " --num-envs 1 --workers 1 --no-report",
    "decentral": f"decentral train {TASK} --gpus 2 --batch-size 8",
    "language-model": "batch train --model in/language-model --data in/texts/all.txt --seq-len 16"
    " --epochs 4 --max-train-samples 32 --batch-size 8 --micro-batch-size 4 --controller fixed"
    " --device cpu",
    "encoder": "pretrain run --config in/encoder.json --corpus in/text.txt --threads 1",
}
COMPARED_METRICS = {
    "atari": "hns_mean",
    "decentral": "test_loss",
    "language-model": "test_loss",
    "encoder": "validation_nll_per_char",
}
QUANTIZE = "quant quantize --preset tiny --ckpt in/chat-model --text in/texts/all.txt"


def run(line: str, expected_code: int = 0) -> Any:
    """Run a command with this system's path separator, and return its JSON output."""
    sys.stdout.write(f"mlscale {line}\n")
    with contextlib.redirect_stdout(io.StringIO()) as stdout:
        code = run_command([*line.replace("/", os.sep).split(), "--json", "--quiet"])
    if code != expected_code:
        sys.exit(f"expected exit code {expected_code}, got {code}")
    return json.loads(stdout.getvalue() or "null")


def write(directory: Path) -> None:
    """Store the inputs and the runs."""
    (directory / "in").mkdir(parents=True)
    os.chdir(directory)
    write_inputs(Path("in"))
    write_models(Path("in"))
    log = Run.log

    def log_and_interrupt(current_run: Run, record: Any) -> None:
        log(current_run, record)
        if len(current_run.records) == 2:
            signal.raise_signal(signal.SIGINT)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    for name, line in COMMANDS.items():
        run(f"{line} --out complete/{name}")
        with mock.patch.object(Run, "log", log_and_interrupt):
            run(f"{line} --out stopped/{name}", expected_code=130)
    run(f"{QUANTIZE} --out complete/int8")


def check(directory: Path) -> None:
    """Open the complete runs, and compare them with the resumed ones."""
    os.chdir(directory.rename(directory.with_name(f"{directory.name}-moved")))
    for name, metric in COMPARED_METRICS.items():
        expected = run(f"runs show complete/{name}")["metrics"][metric]["value"]
        resumed = run(f"runs resume stopped/{name} --trust")["metrics"][metric]["value"]
        if not math.isclose(resumed, expected, rel_tol=1e-3):
            sys.exit(f"{metric} is {resumed} after resuming, instead of {expected}")
    # Repeating a command finds the same settings and inputs in its run directory.
    run(f"{COMMANDS['language-model']} --out complete/language-model")
    run("quant diff in/chat-model complete/int8 --out diff")
    run("pretrain fill un[MASK]able --ckpt complete/encoder --out filled")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=("write", "check"))
    parser.add_argument("directory", type=Path)
    options = parser.parse_args()
    action = write if options.action == "write" else check
    action(options.directory.absolute())
