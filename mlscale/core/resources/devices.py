"""Selection of the compute device, the dtype and the number of threads."""

from __future__ import annotations

import contextlib
import re

from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.resources.gpu_support import (
    check_gpus_supported,
    count_usable_gpus,
    find_unsupported_gpus,
    note_unsupported_gpus,
)
from mlscale.core.resources.library_settings import restore_after_command
from mlscale.core.resources.limits import count_usable_cpus, get_available_memory
from mlscale.core.system.torchrun import TorchrunWorld

DEVICE_NAMES = ("auto", "cpu", "cuda", "mps")
CPU_FEATURES_BY_DTYPE = {
    "float32": ("avx2", "avx512_f", "neon", "sve"),
    "bfloat16": ("avx512_bf16", "amx_bf16"),
    "float16": ("avx512_fp16", "amx_fp16"),
    "int8": ("avx_vnni", "avx512_vnni", "amx_int8"),
}
"""CPU instruction sets that accelerate matrix multiplication in each dtype, as torch names them."""


def check_device_name(name: str) -> None:
    """Validate the syntax of a device name without importing torch.

    Raises:
        UserError: The name is not auto, cpu, cuda, cuda:N or mps.
    """
    if name not in DEVICE_NAMES and not re.fullmatch("cuda:[0-9]+", name):
        listing = f"choices: {', '.join(DEVICE_NAMES)}, cuda:N"
        raise make_unknown_name_error("device", name, DEVICE_NAMES, listing=listing)


def resolve_device(name: str) -> str:
    """Resolve a device name to a torch device. "auto" selects a GPU if one is usable.

    Raises:
        UserError: The device is not available on this machine, or torch has no kernels for it.
    """
    import torch

    check_device_name(name)
    has_mps = torch.backends.mps.is_available()
    if name == "auto":
        return _select_cuda_device() or ("mps" if has_mps else "cpu")
    kind, _, index = name.partition(":")
    if kind == "cuda" and not torch.cuda.is_available():
        raise UserError(
            "no CUDA device is available",
            "use --device cpu, or run `mlscale doctor` to find the cause",
        )
    if kind == "cuda" and index and int(index) >= torch.cuda.device_count():
        raise UserError(
            f"device {name} not found: this machine has {torch.cuda.device_count()} CUDA device(s)"
        )
    if kind == "cuda":
        check_gpus_supported([int(index or 0)])
    if name == "cuda":
        note_unsupported_gpus()
    if kind == "mps" and not has_mps:
        raise UserError(
            "no MPS device is available",
            "use --device cpu, or run `mlscale doctor` to find the cause",
        )
    return name


def _select_cuda_device() -> str | None:
    """Return "cuda", or another GPU if torch has no kernels for the first, or None."""
    import torch

    if not torch.cuda.is_available():
        return None
    note_unsupported_gpus()
    unsupported = find_unsupported_gpus()
    if 0 not in unsupported:
        return "cuda"
    indices = range(torch.cuda.device_count())
    return next((f"cuda:{index}" for index in indices if index not in unsupported), None)


def list_job_devices(device: str) -> tuple[str, ...]:
    """List the devices to distribute parallel jobs over: usable GPUs for "cuda", else `device`."""
    if device != "cuda":
        return (device,)
    return tuple(f"cuda:{index}" for index in range(count_usable_gpus()))


def activate_device(device: str) -> None:
    """Check that a job's device exists, and make it the current one if it is a CUDA device.

    Otherwise pinned memory and the RNG state would create a second CUDA context, on GPU 0.

    Raises:
        UserError: The device is not available on this machine.
    """
    if device != "cpu" and resolve_device(device).startswith("cuda:"):
        import torch

        torch.cuda.set_device(device)


def select_rank_device(name: str, world: TorchrunWorld | None) -> str:
    """Select this process's device. Under torchrun, each local rank gets its own GPU.

    Args:
        name: Device name, as for `resolve_device`.
        world: This process's torchrun ranks, or None outside torchrun.

    Raises:
        UserError: The device is unavailable, a specific GPU is requested under torchrun, or there
            are fewer GPUs than local processes.
    """
    import torch

    device = resolve_device(name)
    if world is None or not device.startswith("cuda"):
        return device
    if ":" in name:
        raise UserError(
            f"--device {device} is not supported under torchrun, where each process uses its own "
            "GPU",
            "use --device cuda, and select the GPUs with CUDA_VISIBLE_DEVICES",
        )
    check_gpus_supported(range(world.local_size))
    num_gpus = torch.cuda.device_count()
    if num_gpus < world.local_size:
        raise UserError(
            f"torchrun started {world.local_size} processes on a machine with {num_gpus} GPUs",
            f"use --nproc-per-node {num_gpus}, or --device cpu",
        )
    torch.cuda.set_device(world.local_rank)
    return f"cuda:{world.local_rank}"


def get_memory_bytes(device: str = "cpu") -> int:
    """Return the bytes that this process can still allocate on a device."""
    if device.startswith("cuda"):
        import torch

        # PyTorch reuses the memory that it has cached, e.g. after an earlier run in this process.
        stats = torch.cuda.memory_stats(device)
        cached = stats.get("reserved_bytes.all.current", 0) - stats.get(
            "allocated_bytes.all.current", 0
        )
        free, total = torch.cuda.mem_get_info(device)
        if getattr(torch.cuda.get_device_properties(device), "is_integrated", False):
            # A DGX Spark or Jetson shares the host's RAM, and CUDA counts the page cache as used.
            free = min(total, get_available_memory())
        return int(free + cached)
    if device.startswith("mps"):
        import torch

        # The GPU shares the host's memory, but Metal's working set is only a part of it.
        free = torch.mps.recommended_max_memory() - torch.mps.current_allocated_memory()
        return max(0, min(free, get_available_memory()))
    return get_available_memory()


def resolve_dtype(name: str, device: str) -> str:
    """Resolve a dtype name. "auto" selects bfloat16 if the device supports it natively.

    A CPU without bfloat16 instructions emulates them, which makes convolutions tens of times slower
    than in float32.

    Args:
        name: "auto", "float32" or "bfloat16".
        device: A device returned by `resolve_device`.
    """
    if name != "auto":
        return name
    return "bfloat16" if _supports_bfloat16(device) else "float32"


def is_bfloat16_emulated(device: str) -> bool:
    """Return whether a device is a GPU before Ampere, e.g. a T4 or V100, where bfloat16 is slow.

    Args:
        device: A device name, which may be "auto".
    """
    if device == "auto":
        device = resolve_device(device)
    if not device.startswith("cuda"):
        return False
    import torch

    _, _, index = device.partition(":")
    if not torch.cuda.is_available() or int(index or 0) >= torch.cuda.device_count():
        return False
    with torch.cuda.device(device) if index else contextlib.nullcontext():
        return not torch.cuda.is_bf16_supported(including_emulation=False)


def set_torch_threads(num_threads: int = 1) -> None:
    """Set the number of intra-op threads that torch uses.

    A single thread is fastest for small networks, leaves the other cores to parallel jobs, and
    gives the same floating-point sums regardless of the machine's core count.
    """
    import torch

    previous = torch.get_num_threads()
    restore_after_command("torch threads", lambda: torch.set_num_threads(previous))
    torch.set_num_threads(num_threads)


def count_cores_per_rank(world: TorchrunWorld | None = None) -> int:
    """Return the number of threads for a large model: all cores, divided among local ranks."""
    return max(1, count_usable_cpus() // (world.local_size if world else 1))


def describe_compute_setup(dtype: str, device: str) -> str:
    """Describe the dtype, device and thread count for the note at the start of a run.

    Call this after torch's thread count has been set.
    """
    import torch

    if device != "cpu":
        return f"using {dtype} on {device}"
    instructions = ", ".join(detect_cpu_features(dtype))
    processor = f"the CPU ({instructions})" if instructions else "the CPU"
    return f"using {dtype} on {processor}; torch threads: {torch.get_num_threads()}"


def detect_cpu_features(dtype: str) -> tuple[str, ...]:
    """Return the instruction sets for `dtype` that this CPU is known to support."""
    import torch

    if not hasattr(torch.cpu, "get_capabilities"):  # Missing in older torch.
        return ()
    capabilities = torch.cpu.get_capabilities()
    return tuple(name for name in CPU_FEATURES_BY_DTYPE[dtype] if capabilities.get(name))


def _supports_bfloat16(device: str) -> bool:
    """Return whether a device is known to support bfloat16 natively (x86 CPUs and CUDA only)."""
    import torch

    if device == "cpu":
        return bool(detect_cpu_features("bfloat16"))
    return device.startswith("cuda") and bool(
        torch.cuda.is_bf16_supported(including_emulation=False)
    )
