"""Run, interrupt and resume commands on the CPU and on emulated devices, and compare the results.

`run_cases` starts one `emulated_driver` process per device for a whole list of cases:

1. On the CPU, each command runs to completion as the reference.
2. On MPS and on CUDA, it is interrupted halfway and then resumed.
3. Copies of the interrupted runs are resumed on another device: MPS on CUDA, and CUDA on the CPU.

The nightly tests run all of this. CI runs the cases that `select_pairwise` returns.
tests/gpu/test_commands.py runs the same cases on real GPUs.
"""

from __future__ import annotations

import json
import math
import pickle
import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import pytest
import strict_device
from runner import run_python

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

EMULATED_MACHINES = {"mps": "mps", "cuda": "cuda:2"}
REAL_GPU_VARIABLE = "USES_REAL_GPU"
OTHER_DEVICE = {"mps": "cuda", "cuda": "cpu"}
"""The device on which a copy of each device's interrupted run is resumed."""
TIMING = re.compile(r"(seconds|_s|time_\d+|flops\w*|speedup|memory\w*|costs|busy)(/|$)")
"""Matches the paths of numbers that depend on the machine."""


@dataclass(frozen=True)
class Case:
    """A command line to test.

    Args:
        name: The test ID, and the name of the run directories. The reference is in `cpu/NAME`.
        arguments: The arguments after `mlscale`, without --device and --out.
        interrupt: When to press Ctrl-C: after half of the records, after the first checkpoint of
            any process, or never.
        has_checkpoint: Whether resuming must load a checkpoint. Some sweeps skip whole jobs.
        devices: The emulated devices on which to run.
        moves: Whether to also resume the interrupted runs on another device.
        has_generator: Whether the command has a generator on the device. It is reseeded on another
            device type, so a moved run does not match the reference.
        uses_cpu_on: The devices on which the command must say that it uses the CPU instead.
        gpu: The value of --device on the CUDA machine, where "auto" and "cuda" must use both GPUs.
            On the MPS machine, the value is "auto".
        dtype: The dtype that matrix multiplications on the device must use, or None if the command
            has none.
        has_native_bfloat16: Whether the GPUs of a single-process command support bfloat16. If not,
            attention runs in float32, and rounds differently than on the CPU.
        tolerance: Relative and absolute tolerance of the comparison with the reference.
        matches_cpu: If false, the device samples other random numbers than the CPU, and the
            reference is an uninterrupted run on the same device.
        has_run_dir: Whether the command takes --out.
        uninterrupted_on: The devices on which the command runs to completion at once.
        nightly_on: The devices that CI skips, because another case runs the command on them.
    """

    name: str
    arguments: str
    interrupt: Literal["records", "checkpoint"] | None = "records"
    has_checkpoint: bool = True
    devices: tuple[str, ...] = ("mps", "cuda")
    moves: bool = False
    has_generator: bool = False
    uses_cpu_on: tuple[str, ...] = ()
    gpu: str = "cuda:1"
    dtype: str | None = "float32"
    has_native_bfloat16: bool = False
    tolerance: float = 1e-4
    matches_cpu: bool = True
    has_run_dir: bool = True
    uninterrupted_on: tuple[str, ...] = ()
    nightly_on: tuple[str, ...] = ()

    @property
    def command(self) -> str:
        """The name in the command registry, e.g. "qd.run"."""
        return ".".join(self.arguments.split()[:2])

    def is_interrupted_on(self, device: str) -> bool:
        return self.interrupt is not None and device not in self.uninterrupted_on

    def make_arguments(self, device: str, out: str) -> list[str]:
        flag = {"cpu": "cpu", "mps": "auto", "cuda": self.gpu}[device]
        out_arguments = ["--out", out] if self.has_run_dir else []
        return [*self.arguments.split(), "--device", flag, *out_arguments]


def select_pairwise(cases: Sequence[Case]) -> list[Case]:
    """Return the cases for CI, each of which is interrupted on only one of its devices.

    The interrupted device alternates, so every pair of command, device and interruption still runs.
    """
    selected = []
    for case in cases:
        devices = tuple(device for device in case.devices if device not in case.nightly_on)
        uninterrupted_on = (devices[len(selected) % 2],) if len(devices) == 2 else ()
        if devices:
            selected.append(replace(case, devices=devices, uninterrupted_on=uninterrupted_on))
    return selected


class Step(NamedTuple):
    """One command for `emulated_driver`.

    Args:
        arguments: The arguments after `mlscale`.
        out: The run directory.
        interrupt: The number of records after which to press Ctrl-C, or "checkpoint".
        copy_to: Where to copy the run directory afterward.
        has_native_bfloat16: Whether the emulated GPUs support bfloat16.
    """

    arguments: list[str]
    out: str
    interrupt: int | str | None = None
    copy_to: str | None = None
    has_native_bfloat16: bool = False


class Outcome(NamedTuple):
    """The result of a `Step`."""

    exit_code: int
    stdout: str
    stderr: str
    records: list[dict[str, Any]]
    weights: dict[str, float]
    usage: strict_device.Usage
    loaded_checkpoint: bool

    @property
    def document(self) -> dict[str, Any]:
        assert self.exit_code == 0, self.stderr
        return json.loads(self.stdout)


def run_steps(steps: dict[Any, Step], device: str, folder: Path) -> dict[Any, Outcome]:
    """Run commands in one process: on the CPU, on an emulated `device`, or on "real" GPUs."""
    if not steps:
        return {}
    exchange = folder / f"steps-{device}.pickle"
    exchange.write_bytes(pickle.dumps(steps))
    env = {}
    if device == "real":
        # Convolutions would otherwise round their inputs to TF32, which hides small faults.
        env = {REAL_GPU_VARIABLE: "1", "NVIDIA_TF32_OVERRIDE": "0"}
    elif device != "cpu":
        env = strict_device.make_env(EMULATED_MACHINES[device])
    driver = strict_device.STARTUP_DIRECTORY.with_name("emulated_driver.py")
    result = run_python(driver, exchange, cwd=folder, env=env)
    assert result.returncode == 0, result.stderr
    return pickle.loads(exchange.read_bytes())


def list_reference_steps(cases: Sequence[Case]) -> dict[Any, Step]:
    return {
        (case.name, "cpu", "reference"): Step(case.make_arguments("cpu", out), out)
        for case in cases
        if (out := f"cpu/{case.name}")
    }


def list_device_steps(case: Case, device: str, reference: Outcome) -> dict[Any, Step]:
    out, steps = f"{device}/{case.name}", {}
    if not case.matches_cpu:
        whole = f"{out}-uninterrupted"
        steps[case.name, device, "reference"] = Step(case.make_arguments(device, whole), whole)
    arguments = case.make_arguments(device, out)
    if case.is_interrupted_on(device):
        half = max(1, len(reference.records) // 2)
        interrupt = half if case.interrupt == "records" else case.interrupt
        steps[case.name, device, "interrupted"] = Step(arguments, out, interrupt, f"{out}-moved")
        arguments = ["runs", "resume", out, "--trust"]
    steps[case.name, device, "finished"] = Step(arguments, out)
    return {
        key: step._replace(has_native_bfloat16=case.has_native_bfloat16)
        for key, step in steps.items()
    }


def list_moved_steps(cases: Sequence[Case], source: str) -> dict[Any, Step]:
    return {
        (case.name, source, "moved"): Step(case.make_arguments(OTHER_DEVICE[source], out), out)
        for case in cases
        if can_move(case, source) and (out := f"{source}/{case.name}-moved")
    }


def can_move(case: Case, source: str) -> bool:
    """Return whether a case has a checkpoint to resume on `OTHER_DEVICE[source]`."""
    has_devices = {source, OTHER_DEVICE[source]} <= {*case.devices, "cpu"}
    return case.moves and has_devices and case.is_interrupted_on(source)


def list_checks(cases: Sequence[Case]) -> list[Any]:
    """Return pytest parameters: a check function, a case and a device."""
    return [
        pytest.param(check, case, device, id=f"{case.name}-{device}{suffix}")
        for case in cases
        for device in case.devices
        for check, suffix in ((check_case, ""), (check_moved_case, f"-to-{OTHER_DEVICE[device]}"))
        if check is check_case or can_move(case, device)
    ]


def run_cases(cases: Sequence[Case], folder: Path) -> dict[Any, Outcome]:
    """Run all stages of the cases. The outcomes are keyed by case name, device and stage."""
    outcomes = run_steps(list_reference_steps(cases), "cpu", folder)
    steps = {}
    for device in EMULATED_MACHINES:
        for case in cases:
            if device in case.devices:
                steps |= list_device_steps(case, device, outcomes[case.name, "cpu", "reference"])
        outcomes |= run_steps(steps, device, folder)
        steps = list_moved_steps(cases, device)
    return outcomes | run_steps(steps, "cpu", folder)


def _flatten_numbers(value: Any, path: str = "") -> dict[str, float]:
    if isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {
            name: number
            for key, item in items
            for name, number in _flatten_numbers(item, f"{path}/{key}").items()
        }
    return {path: value} if isinstance(value, int | float) and not TIMING.search(path) else {}


def list_differences(outcome: Outcome, reference: Outcome, tolerance: float) -> list[str]:
    """Describe the numbers in the results, records and weights of two runs that differ."""
    actual, expected = (
        _flatten_numbers(
            [run.document["metrics"], run.document["tables"], run.records, run.weights]
        )
        for run in (outcome, reference)
    )
    assert expected
    return [
        f"{path}: {actual.get(path)}, expected {expected.get(path)}"
        for path in expected | actual
        if not math.isclose(
            actual.get(path, math.nan),
            expected.get(path, math.nan),
            rel_tol=tolerance,
            abs_tol=tolerance,
        )
    ]


def _check_device_was_used(case: Case, device: str, outcome: Outcome) -> None:
    expected = {"mps:0"} if device == "mps" else {case.gpu} if ":" in case.gpu else None
    assert set(outcome.usage.ops) == (expected or {"cuda:0", "cuda:1"}), outcome.usage.ops
    assert case.dtype is None or outcome.usage.matmuls[case.dtype], outcome.usage.matmuls
    environment = outcome.document["environment"]
    assert environment["device"].startswith(device)
    assert all(environment.get("cuda_graphs", {}).values()), outcome.document["notes"]


def check_case(case: Case, device: str, outcomes: dict[Any, Outcome]) -> None:
    """Check that a command computed on a device, resumed there, and matched the reference."""
    stages = [outcomes[case.name, device, "finished"]]
    if case.is_interrupted_on(device):
        stages.insert(0, outcomes[case.name, device, "interrupted"])
        assert stages[0].exit_code == 130, stages[0].stderr
    assert stages[-1].exit_code == 0, stages[-1].stderr
    if case.is_interrupted_on(device) and case.has_checkpoint:
        assert stages[-1].loaded_checkpoint
    if device in case.uses_cpu_on:
        assert not stages[-1].usage.ops
        assert "CPU" in stages[-1].stderr
    else:
        _check_device_was_used(case, device, stages[-1])
    reference = outcomes[case.name, "cpu" if case.matches_cpu else device, "reference"]
    differences = list_differences(stages[-1], reference, case.tolerance)
    assert not differences, differences[:10]


def check_moved_case(case: Case, source: str, outcomes: dict[Any, Outcome]) -> None:
    """Check that a run that was interrupted on one device finished on another."""
    moved, reference = outcomes[case.name, source, "moved"], outcomes[case.name, "cpu", "reference"]
    assert moved.exit_code == 0, moved.stderr
    assert moved.loaded_checkpoint
    if OTHER_DEVICE[source] != "cpu":
        _check_device_was_used(case, OTHER_DEVICE[source], moved)
    assert moved.document["metrics"].keys() == reference.document["metrics"].keys()
    if case.matches_cpu and not case.has_generator:
        differences = list_differences(moved, reference, case.tolerance)
        assert not differences, differences[:10]
