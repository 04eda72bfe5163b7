"""Run the commands of `emulated_runs` in one process, which avoids repeated imports.

Usage: python emulated_driver.py FILE. The pickled steps in FILE are replaced by their outcomes.
Worker processes import this module too, for its checkpoint hooks.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import json
import os
import pickle
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

import numpy as np
import safetensors
import shortcuts
import strict_device
from emulated_runs import REAL_GPU_VARIABLE, Outcome, Step

from mlscale.core.runs import checkpoints

LOADED_MARKER_VARIABLE = "EMULATED_LOADED_MARKER"
INTERRUPT_PID_VARIABLE = "EMULATED_INTERRUPT_PID"
PHYSICS_VARIABLE = "EMULATED_PHYSICS"
USES_REAL_GPU = REAL_GPU_VARIABLE in os.environ
WORKER_KILL_TIMEOUT_S = 60
JOB_MODULES = {
    "atari": ("ale_py", "mlscale.rl.atari.play.jobs", "mlscale.rl.dqn.atari.study.job"),
    "pretrain": ("sklearn.metrics", "mlscale.pretrain.study.jobs", "mlscale.pretrain.finetune.job"),
    "quant": ("mlscale.quant.recipe.job",),
    "decentral": ("mlscale.decentral.bench.job", "mlscale.decentral.training.engines.processes"),
    "batch": ("mlscale.batching.study.run",),
    "interlock": ("mlscale.interlock.bench.run", "mlscale.interlock.training.processes"),
}
"""The modules that each command group's workers need. They are imported once for all commands."""
_iter_save_checkpoint = checkpoints.iter_save_checkpoint
_load_checkpoint = checkpoints.load_checkpoint


def iter_save_checkpoint_and_interrupt(*args, **kwargs):
    yield from _iter_save_checkpoint(*args, **kwargs)
    if pid := int(os.environ.pop(INTERRUPT_PID_VARIABLE, "0")):
        os.kill(pid, signal.SIGINT)
        if pid != os.getpid():
            time.sleep(WORKER_KILL_TIMEOUT_S)  # The command kills this worker before it can finish.


def load_checkpoint_and_mark(*args, **kwargs):
    Path(os.environ[LOADED_MARKER_VARIABLE]).touch()
    return _load_checkpoint(*args, **kwargs)


def flush_usage() -> None:
    """Log the usage of this process. For a real GPU, its allocations stand for its operators."""
    torch = sys.modules.get("torch")
    if USES_REAL_GPU and torch and torch.cuda.is_initialized():
        for index in range(torch.cuda.device_count()):
            if count := torch.cuda.memory_stats(index).get("allocation.all.allocated"):
                strict_device.usage.ops[f"cuda:{index}"] += count
                torch.cuda.reset_accumulated_memory_stats(index)
    strict_device.flush_usage()


def flush_usage_and_exit(code: int, exit_process=os._exit) -> None:
    flush_usage()
    exit_process(code)


if USES_REAL_GPU:
    os._exit = flush_usage_and_exit  # for worker processes
checkpoints.iter_save_checkpoint = iter_save_checkpoint_and_interrupt
checkpoints.load_checkpoint = load_checkpoint_and_mark
shortcuts.set_figure_rendering(False)
if os.environ.get(PHYSICS_VARIABLE):  # in a worker process
    importlib.import_module("emulated_physics").install()


def treat_blocks_as_checkpoints() -> None:
    from mlscale.quant.quantize.blocks import BlockStore

    save, has = BlockStore.save_tensors, BlockStore.has

    def save_and_interrupt(store, *args) -> None:
        save(store, *args)
        if os.environ.pop(INTERRUPT_PID_VARIABLE, None):
            signal.raise_signal(signal.SIGINT)

    def has_and_mark(store, index) -> bool:
        if has(store, index):
            Path(os.environ[LOADED_MARKER_VARIABLE]).touch()
        return has(store, index)

    BlockStore.save_tensors, BlockStore.has = save_and_interrupt, has_and_mark


def summarize_weights(directory: Path) -> dict[str, float]:
    """Project each tensor of a run's saved models and last checkpoint onto a fixed direction."""
    files = [
        file for file in directory.rglob("*.safetensors") if "checkpoints" not in file.parts
    ] + [
        parent / str(step) / checkpoints.CHECKPOINT_TENSORS_FILE
        for parent in directory.rglob("checkpoints")
        for step in checkpoints.list_checkpoint_steps(parent)[-1:]
    ]
    projections = {}
    for file in files:
        for name, tensor in safetensors.deserialize(file.read_bytes()):
            if name.startswith("environment/physics/"):  # float64 in MuJoCo, and float32 in Warp
                continue
            # CMA-MAE's thresholds are float32 only on MPS, which has no float64.
            is_double = tensor["dtype"] == "F64" and name == "search/thresholds"
            if (tensor["dtype"] == "F32" or is_double) and tensor["data"]:
                values = np.frombuffer(tensor["data"], np.float64 if is_double else np.float32)
                projection = np.nan_to_num(values, neginf=0) @ np.cos(np.arange(len(values)))
                projections[f"{file.relative_to(directory)}/{name}"] = float(projection)
    return projections


def run_step(step: Step, scratch: Path) -> Outcome:
    from mlscale.cli.main import run_command
    from mlscale.core.runs.run import Run

    def log_and_interrupt(run: Run, record, log=Run.log) -> None:
        log(run, record)
        if len(run.records) == step.interrupt:
            signal.raise_signal(signal.SIGINT)

    log, marker, records = scratch / "usage", scratch / "loaded", Path(step.out, "metrics.jsonl")
    env = {"STRICT_LOG": str(log), LOADED_MARKER_VARIABLE: str(marker)}
    if step.has_native_bfloat16:
        env["STRICT_BF16"] = "1"
    if step.interrupt == "checkpoint":
        env[INTERRUPT_PID_VARIABLE] = str(os.getpid())
    with (
        mock.patch.dict(os.environ, env),
        mock.patch.object(Run, "log", log_and_interrupt),
        contextlib.redirect_stdout(io.StringIO()) as stdout,
        contextlib.redirect_stderr(io.StringIO()) as stderr,
    ):
        exit_code = run_command([*step.arguments, "--json", "--debug"])
        flush_usage()
    if step.copy_to and Path(step.out).exists():
        shutil.copytree(step.out, step.copy_to, symlinks=True)
    return Outcome(
        exit_code=exit_code,
        stdout=stdout.getvalue(),
        stderr=stderr.getvalue(),
        records=list(map(json.loads, records.read_text().splitlines())) if records.exists() else [],
        weights=summarize_weights(Path(step.out)) if exit_code == 0 else {},
        usage=strict_device.read_usage(log),
        loaded_checkpoint=marker.exists(),
    )


def main(exchange: Path) -> None:
    from mlscale.core.engine.process import prepare_fork_server

    shortcuts.cache_command_setup()
    steps, outcomes = pickle.loads(exchange.read_bytes()), {}
    groups = {step.arguments[0] for step in steps.values()}
    if "quant" in groups:
        treat_blocks_as_checkpoints()
    if groups & {"qd", "walk"} and not USES_REAL_GPU:
        os.environ[PHYSICS_VARIABLE] = "1"
        importlib.import_module("emulated_physics").install()
    modules = [module for group in sorted(groups) for module in JOB_MODULES.get(group, ())]
    prepare_fork_server(["torch", "emulated_driver", *modules], num_threads=1)
    for key, step in steps.items():
        with tempfile.TemporaryDirectory() as scratch:
            outcomes[key] = run_step(step, Path(scratch))
    exchange.write_bytes(pickle.dumps(outcomes))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
