"""Replacements for `torch.cuda`, `torch.mps` and `torch.accelerator`. See `strict_device`."""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import threading
import types

import strict_graphs
import strict_nccl
import strict_state
import torch
from strict_device import flush_usage
from strict_state import (
    DEVICE_TYPE,
    default_generators,
    list_tensors,
    list_visible_devices,
    parse_index,
    thread,
)
from strict_tensors import DeviceArguments, OperatorChecks, call_with_labels
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils import checkpoint

DEVICE_MEMORY_BYTES = 16 << 30
COMPUTE_CAPABILITY = (7, 5)  # Too old for FlashAttention, which has no CPU kernel.
UNAWARE_PACKAGES = ("bitsandbytes", "torch", "transformers", "accelerate", "ray", "warp", "triton")
"""Packages that are told that there is no device, because they would load its drivers."""
AWARE_MODULES = ("torch.utils.data", "torch.random")


class Event:
    """An event that has completed whenever the host asks."""

    def __init__(self, *args, **kwargs) -> None:
        pass

    def record(self, stream=None) -> None:
        pass

    def wait(self, stream=None) -> None:
        pass

    def query(self) -> bool:
        strict_state.finish_copies()
        return True

    def synchronize(self) -> None:
        strict_state.synchronize()


class Stream(Event):
    """A stream. Operators run immediately, so there is nothing to order."""

    wait_stream = wait_event = Event.wait

    def record_event(self, event: Event | None = None) -> Event:
        return event or Event()


def _unless_unaware(function, fallback):
    """Wrap a device query so that it returns `fallback` to `UNAWARE_PACKAGES`."""

    def query(*args, **kwargs):
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if caller.partition(".")[0] in UNAWARE_PACKAGES and not caller.startswith(AWARE_MODULES):
            return fallback
        return function()

    query.__wrapped__ = lambda: fallback  # torch._dynamo unwraps the cached originals.
    return query


def _set_device(device) -> None:
    thread.current_index = parse_index(device)


class DeviceContext:
    """`torch.cuda.device`. Unlike a generator, it keeps its device if it is never exited."""

    def __init__(self, device) -> None:
        self._device = device

    def __enter__(self) -> None:
        self._previous_index = thread.current_index
        _set_device(self._device)

    def __exit__(self, *error) -> None:
        thread.current_index = self._previous_index


def _seed_all(seed: int) -> None:
    for generator in default_generators:
        generator.manual_seed(seed)


def _get_device_properties(device=None) -> types.SimpleNamespace:
    major, minor = COMPUTE_CAPABILITY
    return types.SimpleNamespace(
        name="Emulated GPU",
        major=major,
        minor=minor,
        total_memory=DEVICE_MEMORY_BYTES,
        multi_processor_count=40,
    )


def _get_memory_info(device=None) -> tuple[int, int]:
    parse_index(device)
    return DEVICE_MEMORY_BYTES, DEVICE_MEMORY_BYTES


def _replace_device_modules() -> None:
    common = {
        "is_available": _unless_unaware(lambda: bool(list_visible_devices()), False),
        "device_count": _unless_unaware(lambda: len(list_visible_devices()), 0),
        "synchronize": strict_state.synchronize,
        "empty_cache": lambda: None,
    }
    vars(torch.accelerator).update(
        common,
        current_accelerator=_unless_unaware(lambda: torch.device(DEVICE_TYPE), None),
        current_device_index=lambda: parse_index(None),
        set_device_index=_set_device,
        current_stream=Stream,
    )
    vars(getattr(torch, DEVICE_TYPE)).update(
        common,
        Event=Event,
        get_rng_state=lambda device=None: default_generators[parse_index(device)].get_state(),
        set_rng_state=lambda state, device=None: default_generators[parse_index(device)].set_state(
            state
        ),
    )
    if DEVICE_TYPE == "mps":
        torch.mps.manual_seed = _seed_all
        torch.mps.recommended_max_memory = lambda: DEVICE_MEMORY_BYTES
        torch.mps.current_allocated_memory = lambda: 0
        torch.backends.mps.is_available = common["is_available"]
        torch.backends.mps.is_macos_or_newer = lambda major, minor: True
        return
    torch.cuda.amp.common.amp_definitely_not_available = lambda: not list_visible_devices()
    vars(torch.cuda).update(
        Stream=Stream,
        current_stream=Stream,
        stream=contextlib.nullcontext,
        device=DeviceContext,
        set_device=_set_device,
        current_device=lambda: parse_index(None),
        manual_seed=lambda seed: default_generators[thread.current_index].manual_seed(seed),
        manual_seed_all=_seed_all,
        is_bf16_supported=lambda including_emulation=True: (
            including_emulation or bool(os.environ.get("STRICT_BF16"))
        ),
        get_device_properties=_get_device_properties,
        get_arch_list=lambda: ["sm_75", "sm_80", "sm_90"],
        mem_get_info=_get_memory_info,
        memory_stats=lambda device=None: {},
        memory_reserved=lambda device=None: 0,
        memory_allocated=lambda device=None: 0,
        max_memory_allocated=lambda device=None: 0,
        reset_peak_memory_stats=lambda device=None: None,
        CUDAGraph=strict_graphs.CUDAGraph,
        graph=strict_graphs.CUDAGraph.capture,
        is_current_stream_capturing=lambda: thread.graph is not None,
        get_sync_debug_mode=lambda: 0,
        set_sync_debug_mode=lambda mode: None,
    )
    register_optimizer_step_pre_hook(strict_graphs.check_capturable)


def _patch_device_comparisons() -> None:
    """Adapt the parts of torch that read devices where `DeviceArguments` is not active."""
    group_tensors = torch._C._group_tensors_by_device_and_dtype

    def group_by_emulated_device(*args):
        groups = group_tensors(*args).items()
        return {(group[0][0][0].device, dtype): group for (_, dtype), group in groups}

    torch._C._group_tensors_by_device_and_dtype = group_by_emulated_device
    checkpoint._allowed_determinism_checks_to_fns["default"] = lambda tensor: {
        "shape": tensor.shape,
        "dtype": tensor.dtype,
    }


def _patch_wrapper_subclasses() -> None:
    """Label a tensor subclass without values, whose creation the torch modes do not see."""
    make_wrapper = torch.Tensor._make_wrapper_subclass

    def make_labeled_wrapper(*args, device=None, **kwargs):
        label = "cpu" if device is None else strict_state.parse_label(device)
        tensor = make_wrapper(*args, device="meta" if label == "meta" else "cpu", **kwargs)
        if label.startswith(DEVICE_TYPE):
            strict_state.get_storage(tensor).label = label
        return tensor

    torch.Tensor._make_wrapper_subclass = staticmethod(make_labeled_wrapper)


def _enter_modes_everywhere() -> None:
    """Activate the torch modes, which are thread-local, in all threads and in backward passes."""
    run_backward = torch.autograd._engine_run_backward
    run_thread = threading.Thread._bootstrap_inner

    def run_backward_with_modes(outputs, *args, **kwargs):
        is_on_cpu = all(strict_state.get_label(output) == "cpu" for output in list_tensors(outputs))
        label = "cpu" if is_on_cpu else strict_state.ANY_DEVICE
        with DeviceArguments():  # for hooks and custom functions
            return call_with_labels(run_backward, (outputs, *args), kwargs, label)

    def run_thread_with_modes(self) -> None:
        with DeviceArguments(), OperatorChecks():
            run_thread(self)

    torch.autograd._engine_run_backward = run_backward_with_modes
    threading.Thread._bootstrap_inner = run_thread_with_modes
    for mode in (DeviceArguments(), OperatorChecks()):
        atexit.register(mode.__enter__().__exit__, None, None, None)


def install() -> None:
    """Emulate the device named by STRICT_DEVICE for the rest of this process."""
    exit_process = os._exit

    def flush_and_exit(code: int) -> None:
        flush_usage()
        exit_process(code)

    os._exit = flush_and_exit  # multiprocessing skips `atexit` handlers.
    atexit.register(flush_usage)
    os.register_at_fork(after_in_child=strict_state.handle_fork)
    torch.Generator = strict_state.Generator
    _patch_device_comparisons()
    _patch_wrapper_subclasses()
    _replace_device_modules()
    strict_nccl.install()
    _enter_modes_everywhere()
