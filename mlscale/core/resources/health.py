"""Environment checks for `mlscale doctor`, each with a command that fixes the problem."""

from __future__ import annotations

import importlib.util
import platform
import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from mlscale.core.errors import summarize_error
from mlscale.core.resources.devices import (
    CPU_FEATURES_BY_DTYPE,
    choose_device,
    count_cores_per_rank,
    detect_cpu_features,
    resolve_dtype,
)
from mlscale.core.resources.float32_kernels import describe_float32_kernels
from mlscale.core.resources.gpu_support import (
    describe_unsupported_gpus,
    find_unsupported_gpus,
    get_install_command,
)
from mlscale.core.resources.limits import (
    UNLIMITED,
    count_usable_cpus,
    get_cpu_quota,
    get_max_threads,
    get_total_memory,
    list_memory_limits,
)
from mlscale.core.system.environment import get_package_version
from mlscale.core.system.requirements import find_unmet_requirements
from mlscale.core.system.shell import format_install_command, quote_argument

HealthCheckState = Literal["ok", "absent", "broken"]

REQUIRED_PACKAGES = (
    "numpy", "torch", "transformers", "tokenizers", "datasets", "gymnasium", "ale-py",
    "safetensors", "matplotlib", "jinja2", "scikit-learn",
)  # fmt: skip
OPTIONAL_EXTRAS = {
    "ray": ("ray", "multi-node execution: --engine ray"),
    "tensorboard": ("tensorboard", "training curves in TensorBoard"),
    "wandb": ("wandb", "Weights & Biases logging: --log-to wandb"),
    "mlflow": ("mlflow", "MLflow logging: --log-to mlflow"),
    "video": ("imageio_ffmpeg", "video recording of episodes"),
    "gpu": ("mujoco_warp", "GPU robot simulation: mlscale walk train"),
    "sb3": ("stable_baselines3", "Stable-Baselines3 policies"),
    "box2d": ("Box2D", "Box2D environments such as LunarLander"),
    "vision": ("timm", "torchvision and timm checkpoints: mlscale quant"),
    "gguf": ("gguf", "GGUF checkpoints"),
    "compressed": ("compressed_tensors", "loading quantized models in Transformers"),
    "lora": ("peft", "LoRA adapters: --lora-rank, mlscale quant"),
    "qlora": ("bitsandbytes", "4-bit frozen weights: --load-in-4bit"),
    "accelerate": ("accelerate", "gossip in Accelerate and the Transformers Trainer"),
    "lightning": ("lightning", "gossip in Lightning"),
    "elastic": ("torchft", "machines that leave and join: --elastic"),
    "onnx": ("onnxscript", "ONNX export: mlscale quant quantize, walk export"),
    "sentencepiece": ("sentencepiece", "SentencePiece models"),
    "hunspell": ("spylls", "morphological evaluation of tokenizers (Hunspell)"),
    "excel": ("openpyxl", "Excel workbooks (.xlsx)"),
}


@dataclass(frozen=True, slots=True)
class HealthCheck:
    """The result of one environment check.

    Args:
        name: Name of the checked component.
        state: "ok", "absent" (optional and missing) or "broken" (required and not working).
        found: Short description of what was detected.
        fix: Command that fixes the problem, or "".
    """

    name: str
    state: HealthCheckState
    found: str
    fix: str = ""


def run_health_checks(int8_kernel: Callable[[], str] | None = None) -> list[HealthCheck]:
    """Run all environment checks, in display order.

    Args:
        int8_kernel: Callback from the quantization study that describes the int8 matmul kernel.
    """
    checks = [_check_machine(), _check_limits(), *_check_packages()]
    checks += [
        _run_guarded("torch build", _check_torch, "torch"),
        _run_guarded("devices", _check_devices, "torch"),
        _run_guarded("instructions", _check_cpu_features, "torch"),
        _run_guarded("chosen", _check_auto_settings, "torch"),
        _run_guarded("float32", _check_float32_kernels, "torch"),
    ]
    if int8_kernel is not None:
        checks.append(
            _run_guarded("int8", lambda: HealthCheck("int8", "ok", int8_kernel()), "torch")
        )
    checks += [
        _run_guarded("backends", _check_backends, "torch"),
        _run_guarded("Atari ROMs", _check_roms, "ale-py"),
    ]
    checks += [_check_extra(extra, *known) for extra, known in OPTIONAL_EXTRAS.items()]
    return checks


def _run_guarded(name: str, check: Callable[[], HealthCheck], package: str) -> HealthCheck:
    try:
        return check()
    except Exception as error:  # noqa: BLE001 - a broken install may raise anything at import
        return HealthCheck(
            name, "broken", summarize_error(error), f"pip install --force-reinstall {package}"
        )


def _check_machine() -> HealthCheck:
    summary = f"Python {platform.python_version()}, {count_usable_cpus()} usable CPU cores"
    if (num_bytes := get_total_memory()) != UNLIMITED:
        summary += f", {num_bytes / 2**30:.0f} GiB memory"
    return HealthCheck("machine", "ok", f"{summary}, {sys.platform}")


def _check_limits() -> HealthCheck:
    """Report the tightest memory limit of each kind, the CPU quota and the thread limit."""
    memory_limits = sorted(list_memory_limits(), key=lambda limit: -limit.available_bytes)
    parts = [
        f"{source}: {limit.available_bytes / 2**30:.1f} of {limit.total_bytes / 2**30:.1f} GiB "
        "available"
        for source, limit in {limit.source: limit for limit in memory_limits}.items()
    ]
    if (quota := get_cpu_quota()) is not None:
        parts.append(f"CPU quota: {quota:g} cores")
    if (max_threads := get_max_threads()) != UNLIMITED:
        parts.append(f"threads: at most {max_threads:,}")
    return HealthCheck("limits", "ok", "; ".join(parts) or "none detected")


def _check_packages() -> list[HealthCheck]:
    """Check the main dependencies, and add any other one whose version mlscale does not support."""
    checks = {name: _check_package(name) for name in REQUIRED_PACKAGES}
    for name, unmet in find_unmet_requirements().items():
        found = f"{unmet.version}, but mlscale needs {unmet.requirement}"
        checks[name] = HealthCheck(name, "broken", found, unmet.fix)
    return list(checks.values())


def _check_package(name: str) -> HealthCheck:
    version = get_package_version(name)
    if version is None:
        return HealthCheck(name, "broken", "not installed", f"pip install {name}")
    return HealthCheck(name, "ok", version)


def _check_torch() -> HealthCheck:
    import torch

    kind = f"CUDA {torch.version.cuda}" if torch.version.cuda else "CPU build"
    capability = torch.backends.cpu.get_cpu_capability()
    return HealthCheck("torch build", "ok", f"{torch.__version__}, {kind}, {capability}")


def _check_devices() -> HealthCheck:
    import torch

    names = [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())]
    if unsupported := find_unsupported_gpus():
        supported = [name for index, name in enumerate(names) if index not in unsupported]
        summary = f"{', '.join(supported) or 'CPU only'}; {describe_unsupported_gpus()}"
        return HealthCheck("devices", "absent", summary, get_install_command())
    if torch.backends.mps.is_available():
        names.append("Apple GPU (mps)")
    if names:
        return HealthCheck("devices", "ok", ", ".join(names))
    if torch.version.cuda is not None:
        return HealthCheck(
            "devices", "absent", "CPU only, although torch is built for CUDA", "nvidia-smi"
        )
    # If the machine has a GPU, the CPU build of torch is hiding it. Otherwise nothing is wrong.
    fix = "pip install --force-reinstall torch" if shutil.which("nvidia-smi") else ""
    return HealthCheck("devices", "absent", "CPU only", fix)


def _check_cpu_features() -> HealthCheck:
    features = (
        f"{dtype}: {', '.join(detect_cpu_features(dtype)) or 'none'}"
        for dtype in CPU_FEATURES_BY_DTYPE
    )
    return HealthCheck("instructions", "ok", "; ".join(features))


def _check_auto_settings() -> HealthCheck:
    """Report the device, dtype and thread counts that "auto" resolves to on this machine."""
    device = choose_device("auto").device
    dtype = resolve_dtype("auto", device)
    threads = f"threads or parallel jobs: {count_cores_per_rank()}; threads for small networks: 1"
    return HealthCheck("chosen", "ok", f"{dtype} on {device}; {threads}")


def _check_float32_kernels() -> HealthCheck:
    return HealthCheck("float32", "ok", describe_float32_kernels())


def _check_backends() -> HealthCheck:
    import torch.distributed as dist

    if not dist.is_available():
        return HealthCheck(
            "backends", "absent", "torch.distributed is not available in this torch build"
        )
    known = {"gloo": dist.is_gloo_available(), "nccl": dist.is_nccl_available()}
    return HealthCheck(
        "backends", "ok", ", ".join(name for name, is_available in known.items() if is_available)
    )


def _check_roms() -> HealthCheck:
    from ale_py import roms

    rom_ids = roms.get_all_rom_ids()
    if not rom_ids:
        fix = f"pip install -U {quote_argument('ale-py>=0.12.1')}"
        return HealthCheck(
            "Atari ROMs", "broken", "none found (ale-py 0.12.0 includes no ROMs)", fix
        )
    return HealthCheck("Atari ROMs", "ok", f"{len(rom_ids)} found")


def _check_extra(extra: str, module: str, purpose: str) -> HealthCheck:
    if extra == "elastic" and sys.platform != "linux":
        return HealthCheck(f"extra {extra}", "absent", f"{purpose} (Linux only)")
    if importlib.util.find_spec(module) is None:
        return HealthCheck(f"extra {extra}", "absent", purpose, format_install_command(extra))
    return HealthCheck(f"extra {extra}", "ok", purpose)
