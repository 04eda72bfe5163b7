"""The state of the emulated devices: labels, visible GPUs, generators and pending copies.

A tensor on an emulated device is an ordinary CPU tensor whose storage has a label such as
"cuda:0". Labeling the storage keeps views, `.data`, autograd, vmap and gloo working.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
import threading

import torch
from strict_device import HIDDEN_GPUS, reset_usage, usage

DEVICE_TYPE, _, _count = os.environ["STRICT_DEVICE"].partition(":")
NUM_PHYSICAL_DEVICES = int(_count or 1)
ANY_DEVICE = "any"
"""Label of tensors that autograd creates itself, which are always on the right device."""
PACKAGE_DIRECTORY = f"{os.sep}mlscale{os.sep}"
RNG_STATE_PADDING = {"cpu": 0, "cuda": 8, "mps": 16}
"""Bytes appended to a generator's state, because each device type has its own format."""

CpuGenerator = torch.Generator


class ThreadState(threading.local):
    current_index = 0
    default_label = "cpu"  # for the results of operators that have no input on a device
    forced_label = None  # for all results
    graph = None  # the one that is being captured


class ProcessState:
    physical_indices: list[int] | None = None  # fixed by the first use of a device
    is_bad_fork = False


thread, process = ThreadState(), ProcessState()
_pending_copies: list[tuple[torch.Tensor, torch.Tensor]] = []


def list_visible_devices() -> list[int]:
    """Return the physical indices of the devices that this process can use."""
    if process.physical_indices is not None:
        return process.physical_indices
    names = os.environ.get("CUDA_VISIBLE_DEVICES")
    if names in (None, HIDDEN_GPUS) or DEVICE_TYPE != "cuda":
        return list(range(NUM_PHYSICAL_DEVICES))
    valid_names = itertools.takewhile(  # CUDA ignores everything after an invalid entry.
        lambda name: name.strip().isdigit() and int(name) < NUM_PHYSICAL_DEVICES, names.split(",")
    )
    return list(map(int, valid_names))


def initialize() -> None:
    """Create the device context, after which CUDA_VISIBLE_DEVICES has no effect."""
    if process.is_bad_fork:
        raise RuntimeError(f"Cannot re-initialize {DEVICE_TYPE.upper()} in forked subprocess")
    if process.physical_indices is None:
        process.physical_indices = list_visible_devices()
        if DEVICE_TYPE == "cuda":
            torch.cuda._initialized = True  # Activation checkpointing reads this.


def handle_fork() -> None:
    """Make the device unusable in the child of a process that has already used it."""
    process.is_bad_fork = process.physical_indices is not None
    reset_usage()


def parse_label(device: torch.device | str | int | None) -> str:
    """Return the label for a device argument. None means the current device."""
    if device is None or isinstance(device, int):
        device = torch.device(DEVICE_TYPE, device)
    device = torch.device(device)
    if device.type in ("cpu", "meta"):
        return device.type
    if device.type != DEVICE_TYPE:
        raise RuntimeError(f"This machine has no {device.type} device")
    initialize()
    index = thread.current_index if device.index is None else device.index
    if index >= len(process.physical_indices):
        raise RuntimeError(f"CUDA error: invalid device ordinal {index}")
    return f"{DEVICE_TYPE}:{index}"


def parse_index(device: torch.device | str | int | None) -> int:
    """Return the index for a device argument, which must not be the CPU."""
    label = parse_label(device)
    if not label.startswith(DEVICE_TYPE):
        raise ValueError(f"Expected a {DEVICE_TYPE} device, but got: {device}")
    return int(label.partition(":")[2])


def get_physical_name(label: str) -> str:
    """Return a device's name as it would be without CUDA_VISIBLE_DEVICES."""
    return f"{DEVICE_TYPE}:{list_visible_devices()[int(label.partition(':')[2])]}"


def get_storage(tensor: torch.Tensor) -> torch.UntypedStorage:
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
        while torch._C._functorch.is_functorch_wrapped_tensor(tensor):
            tensor = torch._C._functorch.get_unwrapped(tensor)
        return (tensor._values() if tensor.is_sparse else tensor).untyped_storage()


def list_tensors(value: object) -> list[torch.Tensor]:
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in list_tensors(item)]
    return [value] if isinstance(value, torch.Tensor) else []


def get_label(tensor: torch.Tensor) -> str:
    return getattr(get_storage(tensor), "label", "cpu")


def is_pinned(tensor: torch.Tensor) -> bool:
    return getattr(get_storage(tensor), "pinned", False)


def find_caller() -> str:
    """Return the innermost source line of mlscale on the stack, or "other"."""
    frame = sys._getframe()
    while frame and not frame.f_globals.get("__name__", "").startswith("mlscale."):
        frame = frame.f_back
    if frame is None:
        return "other"
    return f"{frame.f_code.co_filename.rpartition(PACKAGE_DIRECTORY)[2]}:{frame.f_lineno}"


@contextlib.contextmanager
def bypass_emulation():
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch(), torch.no_grad():
        yield


def defer_copy(destination: torch.Tensor) -> None:
    """Hide the result of a non-blocking device-to-host copy until the next synchronization."""
    with bypass_emulation():
        destination = destination.data
        _pending_copies.append((destination, destination.clone()))
        destination.fill_(torch.nan if destination.is_floating_point() else 113)


def finish_copies() -> None:
    with bypass_emulation(), torch.inference_mode():
        while _pending_copies:
            destination, values = _pending_copies.pop(0)
            destination.copy_(values)


def synchronize(*_: object) -> None:
    """Record that the host waits for the device."""
    if thread.graph:
        raise RuntimeError(f"{find_caller()} waits for the device during a capture")
    usage.syncs[find_caller()] += 1
    if _pending_copies:
        finish_copies()


class _GeneratorType(type(CpuGenerator)):
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, CpuGenerator)


class Generator(CpuGenerator, metaclass=_GeneratorType):
    """A generator that belongs to a device. For equal seeds, all devices give the same numbers."""

    def __new__(cls, device="cpu"):
        generator = super().__new__(cls)
        generator._device = torch.device(device or "cpu")
        return generator

    def __init__(self, device="cpu") -> None:
        pass

    @property
    def device(self) -> torch.device:
        return self._device

    def get_state(self) -> torch.Tensor:
        with bypass_emulation():
            padding = torch.zeros(RNG_STATE_PADDING[self.device.type], dtype=torch.uint8)
            return torch.cat([super().get_state(), padding])

    def set_state(self, state: torch.Tensor) -> Generator:
        if get_label(state) != "cpu":
            raise TypeError("RNG state must be a torch.ByteTensor")
        if len(state) != len(self.get_state()):
            raise RuntimeError(f"RNG state is wrong size for a {self.device.type} generator")
        with bypass_emulation():
            size = len(state) - RNG_STATE_PADDING[self.device.type]
            return super().set_state(state[:size].clone())


default_generators = [Generator(DEVICE_TYPE) for _ in range(NUM_PHYSICAL_DEVICES)]
for _generator in default_generators:
    _generator.seed()


@contextlib.contextmanager
def use_device_rng(label: str):
    """Make CPU kernels sample from a device's default generator instead of the CPU's."""
    generator = default_generators[parse_index(label)]
    cpu_state = torch.default_generator.get_state()
    torch.default_generator.set_state(CpuGenerator.get_state(generator))
    try:
        yield
    finally:
        CpuGenerator.set_state(generator, torch.default_generator.get_state())
        torch.default_generator.set_state(cpu_state)
