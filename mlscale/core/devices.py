"""Which device a run computes on, in which number format, and with how many threads."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING

from mlscale.core.environment import usable_cpus
from mlscale.core.errors import UserError, unknown_name

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from mlscale.core.torchrun import World

DEVICES = ("auto", "cpu", "cuda", "mps")
INSTRUCTIONS = {
    "float32": ("avx2", "avx512_f", "neon", "sve"),
    "bfloat16": ("avx512_bf16", "amx_bf16"),
    "float16": ("avx512_fp16", "amx_fp16"),
    "int8": ("avx_vnni", "avx512_vnni", "amx_int8"),
}
"""What makes products in a number format fast on a processor, by torch's names."""


def check_device_name(name: str) -> None:
    """Check the form of a device name without importing torch.

    Raises:
        UserError: It is none of auto, cpu, cuda, cuda:N, mps.
    """
    if name not in DEVICES and not re.fullmatch("cuda:[0-9]+", name):
        listing = f"choices: {', '.join(DEVICES)}, cuda:N"
        raise unknown_name("device", name, DEVICES, listing=listing)


def resolve_device(name: str) -> str:
    """Return the torch device for `name`; "auto" takes a GPU where there is one.

    Raises:
        UserError: The device is not a device here.
    """
    import torch

    check_device_name(name)
    has_mps = torch.backends.mps.is_available()
    if name == "auto":
        return "cuda" if torch.cuda.is_available() else "mps" if has_mps else "cpu"
    kind, _, index = name.partition(":")
    if kind == "cuda" and not torch.cuda.is_available():
        raise UserError("no CUDA device here", "use --device cpu, or `mlscale doctor` to see why")
    if kind == "cuda" and index and int(index) >= torch.cuda.device_count():
        raise UserError(f"no device {name}: this machine has {torch.cuda.device_count()}")
    if kind == "mps" and not has_mps:
        raise UserError("no MPS device here", "use --device cpu, or `mlscale doctor` to see why")
    return name


def devices_for_jobs(device: str) -> tuple[str, ...]:
    """Return where jobs that run side by side take turns: on all GPUs, unless one is named.

    Args:
        device: From `resolve_device`.
    """
    if device != "cuda":
        return (device,)
    import torch

    return tuple(f"cuda:{number}" for number in range(torch.cuda.device_count()))


def own_device(name: str, world: World | None) -> str:
    """Return where this process computes: each of several on one machine has a GPU of its own.

    Args:
        name: As for `resolve_device`.
        world: The process among those of torchrun; None without it.

    Raises:
        UserError: The device is not one here, one GPU is named for several processes, or there
            are fewer GPUs than processes.
    """
    import torch

    device = resolve_device(name)
    if world is None or not device.startswith("cuda"):
        return device
    if ":" in device:
        raise UserError(
            f"--device {device}: each process of torchrun has a GPU of its own",
            "use --device cuda; CUDA_VISIBLE_DEVICES says which GPUs it takes",
        )
    found = torch.cuda.device_count()
    if found < world.local_size:
        raise UserError(
            f"torchrun has started {world.local_size} processes on a machine of {found} GPUs",
            f"use --nproc-per-node {found}, or --device cpu",
        )
    torch.cuda.set_device(world.local_rank)
    return f"cuda:{world.local_rank}"


def machine_bytes(device: str = "cpu") -> int | None:
    """Return the bytes of memory of this machine, or that are free on a CUDA device.

    Returns:
        None where the system does not say.
    """
    if device.startswith("cuda"):
        import torch

        return int(torch.cuda.mem_get_info(device)[0])
    if "SC_PHYS_PAGES" not in getattr(os, "sysconf_names", {}):
        return None
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def resolve_number_format(name: str, device: str) -> str:
    """Return the number format for `name`; "auto" takes bfloat16 where the device is built for it.

    A CPU without instructions for bfloat16 emulates it: convolutions take tens of times as long as
    in float32.

    Args:
        name: auto, float32 or bfloat16.
        device: As `resolve_device` returns it.
    """
    if name != "auto":
        return name
    return "bfloat16" if _has_bfloat16(device) else "float32"


def use_threads(num_threads: int = 1) -> None:
    """Set how many threads torch computes with.

    Args:
        num_threads: One is fastest for small networks, leaves the other cores to jobs beside this
            one, and gives the same sums however many cores a machine has.
    """
    import torch

    torch.set_num_threads(num_threads)


def share_of_cores(world: World | None = None) -> int:
    """Return the threads of a large model: all cores, shared among the processes of torchrun."""
    return max(1, usable_cpus() // (world.local_size if world else 1))


def choice_in_words(number_format: str, device: str) -> str:
    """Return what a run says at its start, once torch's threads are set."""
    import torch

    if device != "cpu":
        return f"computes in {number_format} on {device}"
    instructions = ", ".join(cpu_instructions(number_format))
    processor = f"the CPU ({instructions})" if instructions else "the CPU"
    return f"computes in {number_format} on {processor}; torch threads: {torch.get_num_threads()}"


def cpu_instructions(number_format: str) -> tuple[str, ...]:
    """Return which of the `INSTRUCTIONS` of a number format this processor is known to have."""
    import torch

    capabilities_of: Callable[[], Mapping[str, object]]
    capabilities_of = getattr(torch.cpu, "get_capabilities", dict)  # not in older versions
    capabilities = capabilities_of()
    return tuple(name for name in INSTRUCTIONS[number_format] if capabilities.get(name))


def _has_bfloat16(device: str) -> bool:
    """Return whether a device is known to have instructions: x86 processors and CUDA only."""
    import torch

    if device == "cpu":
        return bool(cpu_instructions("bfloat16"))
    return device.startswith("cuda") and bool(
        torch.cuda.is_bf16_supported(including_emulation=False)
    )
