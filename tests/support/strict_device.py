"""Run programs on an emulated CUDA or MPS device, which computes on the CPU.

From a shell:

    python tests/support/strict_device.py cuda:8 mlscale decentral train --gpus 8
    python tests/support/strict_device.py mps mlscale qd run

From a test:

    run_mlscale("qd", "run", env=strict_device.make_env("cuda:2", log))
    assert strict_device.read_usage(log).ops["cuda:0"] > 0

Child processes inherit the emulation. `strict_tensors` enforces the placement rules,
`strict_runtime` replaces `torch.cuda` and `torch.mps`, `strict_graphs` captures CUDA graphs, and
`strict_nccl` enforces NCCL's rules.
docs/platform_testing.md lists what is and is not modeled. These environment variables are read:

- STRICT_DEVICE: "mps", or "cuda:N" for a machine with N GPUs.
- STRICT_LOG: A file to which each process appends its `Usage` as a JSON line when it exits.
- STRICT_BF16: If set, the GPUs report native bfloat16 support.
- STRICT_ROUNDING: If set, inexact operators have random errors in their last bits, and
  convolutions truncate their inputs to TF32. So do matmuls if `allow_tf32` is set.
- STRICT_FAULTS: Space-separated faults of ATen operators, e.g. "mm=1.1 round@cuda:1=raise". A fault
  is a factor on the outputs, "raise", "crash" or "hang". "irecv=0" zeroes what NCCL receives.
- STRICT_NCCL_TIMEOUT: Seconds after which a blocked NCCL call counts as a deadlock.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

STARTUP_DIRECTORY = Path(__file__).resolve().parent / "strict_startup"
HIDDEN_GPUS = "-1"
"""A value of CUDA_VISIBLE_DEVICES that hides all real GPUs, and no emulated one."""


@dataclass
class Usage:
    """Counts of the work done on emulated devices.

    Args:
        ops: Operators run on each physical device, e.g. "cuda:1", regardless of
            CUDA_VISIBLE_DEVICES. Views and allocations do not count, and a graph's replay is one.
        matmuls: Matrix multiplications and convolutions on a device, by dtype, e.g. "bfloat16".
        syncs: Host synchronizations, such as `item()` or `cpu()`, by source line.
        host_copies: Device-to-host copies, whether or not they block, by source line.
        blocking_copies: Host-to-device copies without `non_blocking=True`, by source line. On
            CUDA, these also wait for the work that is already queued.
        async_copies: Host-to-device copies with `non_blocking=True`, by kind of host memory:
            "pinned" or "pageable".
    """

    ops: Counter[str] = field(default_factory=Counter)
    matmuls: Counter[str] = field(default_factory=Counter)
    syncs: Counter[str] = field(default_factory=Counter)
    host_copies: Counter[str] = field(default_factory=Counter)
    blocking_copies: Counter[str] = field(default_factory=Counter)
    async_copies: Counter[str] = field(default_factory=Counter)


usage = Usage()
"""The counts of this process since the last call of `flush_usage`."""


def make_env(device: str, log: Path | None = None) -> dict[str, str]:
    """Return the environment variables that run a process and its children under emulation.

    Args:
        device: "mps", or "cuda:N" for a machine with N GPUs.
        log: The file for `read_usage`.
    """
    paths = [str(STARTUP_DIRECTORY), os.environ.get("PYTHONPATH")]
    env = {"STRICT_DEVICE": device, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
    return env | ({"STRICT_LOG": str(log)} if log else {})


def reset_usage() -> None:
    """Set the counts of this process to zero."""
    for counter in vars(usage).values():
        counter.clear()


def flush_usage() -> None:
    """Append the counts of this process to the file named by STRICT_LOG, and reset them."""
    if usage.ops and (log := os.environ.get("STRICT_LOG")):
        with Path(log).open("a") as file:
            file.write(json.dumps(vars(usage)) + "\n")
    reset_usage()


def read_process_usages(log: Path) -> list[Usage]:
    """Return the counts of each process that used a device and was not killed."""
    lines = log.read_text().splitlines() if log.exists() else []
    return [
        Usage(**{name: Counter(counts) for name, counts in json.loads(line).items()})
        for line in lines
    ]


def read_usage(log: Path) -> Usage:
    """Return the counts summed over all processes."""
    total = Usage()
    for process_usage in read_process_usages(log):
        for name, counter in vars(total).items():
            counter.update(getattr(process_usage, name))
    return total


if __name__ == "__main__":
    env = {"CUDA_VISIBLE_DEVICES": HIDDEN_GPUS} | os.environ | make_env(sys.argv[1])
    sys.exit(subprocess.call(sys.argv[2:], env=env))
