"""Selection of the compute device, the dtype and the number of threads."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from typing import Literal, NamedTuple

from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.resources.gpu_support import (
    check_gpus_supported,
    count_usable_gpus,
    find_unsupported_gpus,
    note_unsupported_gpus,
)
from mlscale.core.resources.library_settings import restore_after_command
from mlscale.core.resources.limits import count_usable_cpus, get_available_memory
from mlscale.core.system.torchrun import TorchrunWorld, torchrun_world

DEVICE_NAMES = ("auto", "cpu", "cuda", "mps")
CPU_FEATURES_BY_DTYPE = {
    "float32": ("avx2", "avx512_f", "neon", "sve"),
    "bfloat16": ("avx512_bf16", "amx_bf16"),
    "float16": ("avx512_fp16", "amx_fp16"),
    "int8": ("avx_vnni", "avx512_vnni", "amx_int8"),
}
"""CPU instruction sets that accelerate matrix multiplication in each dtype, as torch names them."""


class DeviceSupport(NamedTuple):
    """The device support of a command.

    Attributes:
        mps: Whether it can use MPS. If not, it uses the CPU on a Mac.
        prefers_cpu: Whether it uses a GPU only if the request names one.
        check_gpu: Raises `UserError` if it cannot use a CUDA device of this machine that torch can.
        cpu_fallback: For which requests the CPU replaces CUDA devices that it cannot use.
    """

    mps: bool = True
    prefers_cpu: bool = False
    check_gpu: Callable[[str], None] | None = None
    cpu_fallback: Literal["auto", "always", "never"] = "auto"


ANY_DEVICE = DeviceSupport()


class DeviceChoice(NamedTuple):
    """A torch device, and the obstacle for which it is the CPU although there is a CUDA device."""

    device: str
    obstacle: UserError | None = None


class DeviceNote(str):
    """Names a device and a dtype. It is printed just before any other note or progress.

    A command that rejects its input before that therefore prints only the error.
    """

    __slots__ = ()


def check_device_name(name: str) -> None:
    """Validate the syntax of a device name without importing torch.

    Raises:
        UserError: The name is not auto, cpu, cuda, cuda:N or mps.
    """
    if name not in DEVICE_NAMES and not re.fullmatch("cuda:[0-9]+", name):
        listing = f"choices: {', '.join(DEVICE_NAMES)}, cuda:N"
        raise make_unknown_name_error("device", name, DEVICE_NAMES, listing=listing)


def choose_device(
    request: str,
    num_processes: int | None = None,
    support: DeviceSupport = ANY_DEVICE,
    *,
    num_cluster_gpus: int | None = None,
) -> DeviceChoice:
    """Choose the device of a command. "auto" prefers CUDA, then MPS, then the CPU.

    If the command cannot use the CUDA devices, "auto" selects the CPU, and naming them is an error.
    For example, with one GPU, "auto" selects "cuda" for one process and "cpu" for two.

    Args:
        request: A value of `--device`.
        num_processes: The number of processes on this machine that each need their own GPU. "cuda"
            then stands for the first GPUs. Default: one device, or jobs that can share GPUs.
        support: What the command can use.
        num_cluster_gpus: The GPUs of the Ray cluster that computes instead of this machine.

    Raises:
        UserError: The requested device does not exist, or the command cannot use it.
    """
    check_device_name(request)
    if request == "cpu" or (request == "auto" and support.prefers_cpu):
        return DeviceChoice("cpu")
    if num_cluster_gpus is not None:
        return DeviceChoice(_find_cluster_device(request, num_cluster_gpus))
    device = _find_local_device(request)
    if not device.startswith("cuda"):
        return DeviceChoice(device if support.mps else "cpu")
    try:
        if num_processes is not None:
            _check_gpu_per_process(request, num_processes)
        if support.check_gpu is not None:
            support.check_gpu(device)
    except UserError as obstacle:
        if support.cpu_fallback in ("always", request):
            return DeviceChoice("cpu", obstacle)
        raise
    return DeviceChoice(device)


def _find_local_device(request: str) -> str:
    """Return the requested device if torch can use it, or the best one for "auto"."""
    import torch

    has_mps = torch.backends.mps.is_available()
    if request == "auto":
        return _select_cuda_device() or ("mps" if has_mps else "cpu")
    kind, _, index = request.partition(":")
    if kind == "cuda" and not torch.cuda.is_available():
        raise UserError(
            "no CUDA device is available",
            "use --device cpu, or run `mlscale doctor` to find the cause",
        )
    if kind == "cuda" and index and int(index) >= torch.cuda.device_count():
        raise UserError(
            f"device {request} not found: this machine has {torch.cuda.device_count()} CUDA "
            "device(s)"
        )
    if kind == "cuda":
        check_gpus_supported([int(index or 0)])
    if request == "cuda":
        note_unsupported_gpus()
    if kind == "mps" and not has_mps:
        raise UserError(
            "no MPS device is available",
            "use --device cpu, or run `mlscale doctor` to find the cause",
        )
    return request


def _find_cluster_device(request: str, num_gpus: int) -> str:
    """Return the device type of a Ray cluster's jobs, whose workers check it again."""
    if request.startswith("cuda:"):
        raise UserError(
            f"--device {request} is not supported on a Ray cluster, which assigns the GPUs to jobs",
            "use --device cuda",
        )
    if request == "cuda" and not num_gpus:
        raise UserError(
            "no node of the Ray cluster has a GPU",
            "add a node with `ray start --num-gpus N`, or use --device cpu",
        )
    if request == "auto":
        return "cuda" if num_gpus else "cpu"
    return request


def _check_gpu_per_process(request: str, num_processes: int) -> None:
    import torch

    if ":" in request:
        raise UserError(
            f"--device {request} selects one GPU, but each process needs its own",
            "use --device cuda, and select the GPUs with CUDA_VISIBLE_DEVICES",
        )
    num_gpus = torch.cuda.device_count()
    check_gpus_supported(range(min(num_processes, num_gpus)))
    if num_gpus < num_processes:
        flag = "--nproc-per-node" if torchrun_world() else "--gpus"
        raise UserError(
            f"{num_processes:,} processes need a GPU each, but this machine has {num_gpus}",
            f"use {flag} {num_gpus}, or --device cpu",
        )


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
    if device != "cpu" and choose_device(device).device.startswith("cuda:"):
        import torch

        # Unlike `set_device`, leaving this context creates no CUDA context on the previous GPU.
        stack = contextlib.ExitStack()
        stack.enter_context(torch.cuda.device(device))
        restore_after_command("current GPU", stack.close)


def activate_rank_device(device: str, local_rank: int) -> str:
    """Make a rank's own GPU the current one and return it, or return any other device unchanged."""
    if not device.startswith("cuda"):
        return device
    import torch

    torch.cuda.set_device(local_rank)
    return f"cuda:{local_rank}"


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
        device: A device returned by `choose_device`.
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
        device = choose_device(device).device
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

    torch.set_num_threads(num_threads)


def count_cores_per_rank(world: TorchrunWorld | None = None) -> int:
    """Return the number of threads for a large model: all cores, divided among local ranks."""
    return max(1, count_usable_cpus() // (world.local_size if world else 1))


def describe_device(dtype: str, device: str) -> DeviceNote:
    """Describe a dtype and a device for the first line of progress, without importing torch."""
    return DeviceNote(f"using {dtype} on {'the CPU' if device == 'cpu' else device}")


def describe_obstacle(obstacle: UserError) -> str:
    """Say why a command uses the CPU although there is a GPU."""
    return f"no GPU is used: {obstacle.message}" + (f"; {obstacle.hint}" if obstacle.hint else "")


def describe_compute_setup(dtype: str, device: str) -> DeviceNote:
    """Like `describe_device`, with the CPU's instructions and threads if this process computes.

    Call this after torch's thread count has been set.
    """
    import torch

    if device != "cpu":
        return describe_device(dtype, device)
    instructions = ", ".join(detect_cpu_features(dtype))
    processor = f"the CPU ({instructions})" if instructions else "the CPU"
    return DeviceNote(f"using {dtype} on {processor}; torch threads: {torch.get_num_threads()}")


def detect_cpu_features(dtype: str) -> tuple[str, ...]:
    """Return the instruction sets for `dtype` that this CPU is known to support."""
    import torch

    if not hasattr(torch.cpu, "get_capabilities"):  # Missing in older torch.
        return ()
    capabilities = torch.cpu.get_capabilities()
    return tuple(name for name in CPU_FEATURES_BY_DTYPE[dtype] if capabilities.get(name))


def _supports_bfloat16(device: str) -> bool:
    """Return whether a device is known to support bfloat16 natively (x86 CPUs and CUDA only)."""
    if device == "cpu":
        return bool(detect_cpu_features("bfloat16"))
    return device.startswith("cuda") and not is_bfloat16_emulated(device)
