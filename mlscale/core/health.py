"""Environment checks for `mlscale doctor`, each with a command that fixes the problem."""

from __future__ import annotations

import importlib.util
import platform
import shutil
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from mlscale.core.devices import (
    CPU_FEATURES_BY_DTYPE,
    cpu_instructions,
    machine_bytes,
    resolve_device,
    resolve_number_format,
    share_of_cores,
)
from mlscale.core.environment import usable_cpus, version_of
from mlscale.core.errors import one_line

if TYPE_CHECKING:
    from collections.abc import Callable

CheckState = Literal["ok", "absent", "broken"]

REQUIRED_PACKAGES = (
    "numpy", "torch", "transformers", "tokenizers", "datasets", "gymnasium", "ale-py",
    "safetensors", "matplotlib", "jinja2", "scikit-learn",
)  # fmt: skip
OPTIONAL_EXTRAS = {
    "ray": ("ray", "multi-node execution: --engine ray"),
    "tensorboard": ("tensorboard", "training curves in TensorBoard"),
    "video": ("imageio_ffmpeg", "video recording of episodes"),
    "gpu": ("mujoco_warp", "GPU robot simulation: mlscale walk train"),
    "sb3": ("stable_baselines3", "Stable-Baselines3 policies"),
    "box2d": ("Box2D", "Box2D environments such as LunarLander"),
    "gguf": ("gguf", "GGUF checkpoints"),
    "compressed": ("compressed_tensors", "loading quantized models in Transformers"),
    "lora": ("peft", "LoRA adapters: mlscale quant probe, quantize"),
    "onnx": ("onnx", "ONNX export of robot policies: mlscale walk export"),
    "sentencepiece": ("sentencepiece", "SentencePiece models"),
    "hunspell": ("spylls", "morphological evaluation of tokenizers (Hunspell)"),
    "excel": ("openpyxl", "Excel workbooks (.xlsx)"),
}


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one environment check.

    Args:
        name: Name of the checked component.
        state: "ok", "absent" (optional and missing) or "broken" (required and not working).
        found: Short description of what was detected.
        mend: Command that fixes the problem, or "".
    """

    name: str
    state: CheckState
    found: str
    mend: str = ""


def check_all(int8_kernel: Callable[[], str] | None = None) -> list[Check]:
    """Run all environment checks, in display order.

    Args:
        int8_kernel: Callback from the quantization study that describes the int8 matmul kernel.
    """
    checks = [_check_machine(), *map(_check_package, REQUIRED_PACKAGES)]
    checks += [
        _run_guarded("torch build", _check_torch, "torch"),
        _run_guarded("devices", _check_devices, "torch"),
        _run_guarded("instructions", _check_instructions, "torch"),
        _run_guarded("chosen", _check_choices, "torch"),
    ]
    if int8_kernel is not None:
        checks.append(_run_guarded("int8", lambda: Check("int8", "ok", int8_kernel()), "torch"))
    checks += [
        _run_guarded("backends", _check_backends, "torch"),
        _run_guarded("Atari ROMs", _check_roms, "ale-py"),
    ]
    checks += [_check_extra(extra, *known) for extra, known in OPTIONAL_EXTRAS.items()]
    return checks


def _run_guarded(name: str, check: Callable[[], Check], package: str) -> Check:
    try:
        return check()
    except Exception as error:  # noqa: BLE001 - a broken install may raise anything at import
        return Check(name, "broken", one_line(error), f"pip install --force-reinstall {package}")


def _check_machine() -> Check:
    summary = f"Python {platform.python_version()}, {usable_cpus()} usable CPU cores"
    if (num_bytes := machine_bytes()) is not None:
        summary += f", {num_bytes / 2**30:.0f} GiB memory"
    return Check("machine", "ok", f"{summary}, {sys.platform}")


def _check_package(name: str) -> Check:
    version = version_of(name)
    if version is None:
        return Check(name, "broken", "not installed", f"pip install {name}")
    return Check(name, "ok", version)


def _check_torch() -> Check:
    import torch

    kind = f"CUDA {torch.version.cuda}" if torch.version.cuda else "CPU build"
    capability = torch.backends.cpu.get_cpu_capability()
    return Check("torch build", "ok", f"{torch.__version__}, {kind}, {capability}")


def _check_devices() -> Check:
    import torch

    names = [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())]
    if torch.backends.mps.is_available():
        names.append("Apple GPU (mps)")
    if names:
        return Check("devices", "ok", ", ".join(names))
    if torch.version.cuda is not None:
        return Check(
            "devices", "absent", "CPU only, although torch is built for CUDA", "nvidia-smi"
        )
    # If the machine has a GPU, the CPU build of torch is hiding it. Otherwise nothing is wrong.
    fix = "pip install --force-reinstall torch" if shutil.which("nvidia-smi") else ""
    return Check("devices", "absent", "CPU only", fix)


def _check_instructions() -> Check:
    features = (
        f"{dtype}: {', '.join(cpu_instructions(dtype)) or 'none'}"
        for dtype in CPU_FEATURES_BY_DTYPE
    )
    return Check("instructions", "ok", "; ".join(features))


def _check_choices() -> Check:
    """Report the device, dtype and thread counts that "auto" resolves to on this machine."""
    device = resolve_device("auto")
    dtype = resolve_number_format("auto", device)
    threads = f"threads or parallel jobs: {share_of_cores()}; threads for small networks: 1"
    return Check("chosen", "ok", f"{dtype} on {device}; {threads}")


def _check_backends() -> Check:
    import torch.distributed as dist

    if not dist.is_available():
        return Check("backends", "absent", "torch.distributed is not available in this torch build")
    known = {"gloo": dist.is_gloo_available(), "nccl": dist.is_nccl_available()}
    return Check(
        "backends", "ok", ", ".join(name for name, is_available in known.items() if is_available)
    )


def _check_roms() -> Check:
    from ale_py import roms

    rom_ids = roms.get_all_rom_ids()
    if not rom_ids:
        fix = "pip install -U 'ale-py>=0.12.1'"
        return Check("Atari ROMs", "broken", "none found (ale-py 0.12.0 includes no ROMs)", fix)
    return Check("Atari ROMs", "ok", f"{len(rom_ids)} found")


def _check_extra(extra: str, module: str, purpose: str) -> Check:
    if importlib.util.find_spec(module) is None:
        return Check(f"extra {extra}", "absent", purpose, f"pip install 'mlscale[{extra}]'")
    return Check(f"extra {extra}", "ok", purpose)
