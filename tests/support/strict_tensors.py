"""The placement rules of CUDA and MPS tensors, enforced by two torch modes.

`DeviceArguments` intercepts the Python API and translates between devices and storage labels.
`OperatorChecks` sees every ATen operator, including those of the backward pass.
"""

from __future__ import annotations

import functools
import re
from pathlib import Path

import strict_state
import torch
import torchgen
from strict_device import usage
from strict_numerics import run_kernel
from strict_state import (
    ANY_DEVICE,
    DEVICE_TYPE,
    get_label,
    get_storage,
    list_tensors,
    parse_label,
    thread,
)
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

INDEXING_OPS = {"index", "index_put", "index_put_", "_index_put_impl_"}
SYNCHRONIZING_OPS = {
    "_local_scalar_dense", "nonzero", "masked_select", "equal", "_unique2", "unique_dim",
    "unique_consecutive", "bincount", "item", "is_nonzero", "allclose", "_linalg_check_errors",
}  # fmt: skip
MATMUL_OPS = {"mm", "addmm", "bmm", "baddbmm", "convolution", "matmul", "linear", "conv2d"}
FUSED_OPTIMIZER_OPS = {"_fused_sgd_", "_fused_adam_", "_fused_adamw_"}
COPY_OPS = {"copy_", "_foreach_copy_"}
CROSS_DEVICE_OPS = {"set_", "_has_compatible_shallow_copy_type"}
DATA_CONSTRUCTORS = {"tensor", "as_tensor", "asarray", "new_tensor"}
PEAK_BENCHMARK_SHAPE = (8192, 8192)
"""Sampling and squaring such a matrix measures peak FLOP/s. It is skipped to save minutes."""


def call_with_labels(func, args, kwargs, default: str, forced: str | None = None):
    """Call a function with the given `default_label` and `forced_label`."""
    previous = thread.default_label, thread.forced_label
    thread.default_label, thread.forced_label = default, forced
    try:
        return func(*args, **kwargs)
    finally:
        thread.default_label, thread.forced_label = previous


@functools.cache
def _read_operator_table() -> str:
    path = Path(torchgen.__path__[0], "packaged/ATen/native/native_functions.yaml")
    return path.read_text(encoding="utf-8")


@functools.cache
def _lacks_mps_kernel(name: str) -> bool:
    """Look an operator up in the dispatch table of the installed torch version."""
    entries = "".join(re.findall(rf"\n- func: {name}[.(].*(?:\n .*)*", _read_operator_table()))
    return "CUDA" in entries and not re.search(r"\bMPS\b|Composite", entries)


def _record_transfer(source: torch.Tensor, destination: torch.Tensor, non_blocking: bool) -> None:
    from_host, to_host = get_label(source) == "cpu", get_label(destination) == "cpu"
    if thread.graph and from_host != to_host and (to_host or source.dim()):
        raise RuntimeError(f"{strict_state.find_caller()} copies to or from the host in a capture")
    if to_host and not from_host:
        usage.host_copies[strict_state.find_caller()] += 1
        if non_blocking:
            strict_state.defer_copy(destination)
        else:
            strict_state.synchronize()
    elif from_host and not to_host:
        if non_blocking:
            usage.async_copies["pinned" if strict_state.is_pinned(source) else "pageable"] += 1
        else:
            usage.blocking_copies[strict_state.find_caller()] += 1


def _find_common_label(func, name: str, args, inputs: list[torch.Tensor]) -> str | None:
    """Return the device of an operator's inputs. Indices and scalars may be on the CPU."""
    labels = [get_label(tensor) for tensor in inputs]
    if len(set(labels)) == 1 and labels[0] not in ("cpu", ANY_DEVICE):
        return labels[0]
    exempt = {id(tensor) for tensor in inputs if not tensor.dim()}
    if name in INDEXING_OPS:
        exempt |= set(map(id, list_tensors(args[1])))
    if name in ("cat", "stack") or (inputs and name.endswith("_")):
        exempt -= set(map(id, list_tensors(args[0])))
    devices = {
        label
        for tensor, label in zip(inputs, labels, strict=True)
        if label != ANY_DEVICE and (label != "cpu" or id(tensor) not in exempt)
    }
    if len(devices) > 1:
        raise RuntimeError(f"Expected all tensors on the same device: {sorted(devices)} ({func})")
    return devices.pop() if devices else None


def _check_fused_step(name: str, args) -> None:
    """A fused optimizer reads each parameter, gradient and state as one block of equal layout."""
    lists = [arg for arg in args if isinstance(arg, list | tuple) and arg]
    for param, *others in zip(*lists, strict=True):
        is_dense = torch.ops.aten.is_non_overlapping_and_dense(param)
        layouts = {
            tuple(stride for size, stride in zip(x.shape, x.stride(), strict=True) if size > 1)
            for x in (param, *others)
            if x.shape == param.shape
        }
        if not is_dense or len(layouts) > 1:
            raise RuntimeError(f"{name} needs dense tensors with the same layout")


def _check_kernel(func, name: str, args, inputs: list[torch.Tensor]) -> None:
    if name in FUSED_OPTIMIZER_OPS:
        _check_fused_step(name, args)
    if DEVICE_TYPE == "mps":
        is_sparse = "sparse" in name or any(tensor.is_sparse for tensor in inputs)
        if _lacks_mps_kernel(name.rstrip("_")) and not is_sparse:
            raise NotImplementedError(f"{func} is not currently implemented for the MPS device")
    elif name == "_int_mm" and (
        len(args[0]) <= 16 or any(not size or size % 8 for size in args[1].shape)
    ):
        raise RuntimeError("_int_mm needs more than 16 rows, and sizes that are multiples of 8")


def _run_on_device(func, name: str, args, kwargs, label: str):
    device = strict_state.get_physical_name(label)
    has_mask = name in INDEXING_OPS and any(
        index.dtype == torch.bool and get_label(index) != "cpu" for index in list_tensors(args[1])
    )
    if name in ("_local_scalar_dense", "item"):
        usage.host_copies[strict_state.find_caller()] += 1
    if has_mask or name in SYNCHRONIZING_OPS:
        strict_state.synchronize()
    if name in MATMUL_OPS:
        usage.matmuls[str(args[0].dtype).removeprefix("torch.")] += 1
        if args[0] is args[1] and args[0].shape == PEAK_BENCHMARK_SHAPE:
            return torch.empty_like(args[0])
    if name == "randn" and tuple(args[0]) == PEAK_BENCHMARK_SHAPE:
        return torch.empty(args[0], dtype=kwargs.get("dtype"))
    if torch.Tag.nondeterministic_seeded in func.tags:
        with strict_state.use_device_rng(label):
            return func(*args, **kwargs)
    return run_kernel(func, name, args, kwargs, device)


def _launch(run, func, args, kwargs, label: str):
    """Count an operator on a device and call `run(args, kwargs)`, or record it in a graph."""
    if thread.graph:
        return thread.graph.record(run, func, args, kwargs)
    if label != ANY_DEVICE and not func.is_view and "empty" not in func.__name__:
        usage.ops[strict_state.get_physical_name(label)] += 1
    return run(args, kwargs)


def _label_outputs(result, inputs: list[torch.Tensor], label: str) -> None:
    input_storages = [get_storage(tensor) for tensor in inputs]
    for output in list_tensors(result):
        if label.startswith("mps") and output.dtype in (torch.float64, torch.complex128):
            raise TypeError("Cannot convert a MPS Tensor to float64 dtype")
        storage = get_storage(output)
        if not any(storage is other for other in input_storages):
            storage.label = label


class OperatorChecks(TorchDispatchMode):
    """Check the inputs of every ATen operator, and label its outputs."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # Skipping it would import it, which takes seconds.

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        with torch._C.DisableTorchFunction():
            return self._run(func, func.overloadpacket.__name__, args, kwargs or {})

    def _run(self, func, name: str, args, kwargs):
        def run_directly(args, kwargs):
            return func(*args, **kwargs)

        if func.namespace != "aten" or name in CROSS_DEVICE_OPS:
            return func(*args, **kwargs)
        if name in COPY_OPS:
            labels = set(map(get_label, list_tensors(args))) - {"cpu"}
            if not labels:
                return func(*args, **kwargs)
            result = _launch(run_directly, func, args, kwargs, max(labels))
            if name == "copy_" and thread.default_label != ANY_DEVICE:
                _record_transfer(args[1], args[0], non_blocking=any(args[2:]))
            return result
        # DDP scales gradients into buckets that it allocates in C++, which have no label.
        is_bucket = thread.default_label == ANY_DEVICE and name == "mul"
        inputs = list_tensors([args, [] if is_bucket else list(kwargs.values())])
        common_label = _find_common_label(func, name, args, inputs)
        label = thread.forced_label or common_label or thread.default_label
        if label.startswith(DEVICE_TYPE):
            _check_kernel(func, name, args, inputs)
            run = functools.partial(_run_on_device, func, name, label=label)
            result = _launch(run, func, args, kwargs, label)
        elif label == ANY_DEVICE:
            result = _launch(run_directly, func, args, kwargs, label)
        else:
            result = func(*args, **kwargs)
        if label != "cpu":
            _label_outputs(result, [] if name == "lift_fresh" else inputs, label)
        return result


class _Transfer(torch.autograd.Function):
    """A differentiable copy to another device."""

    @staticmethod
    def forward(tensor, label, non_blocking):
        with torch._C.DisableTorchFunction():
            result = call_with_labels(tensor.clone, (), {}, label, label)
            _record_transfer(tensor, result, non_blocking)
        return result

    @staticmethod
    def setup_context(ctx, inputs, output):
        ctx.source_label = get_label(inputs[0])

    @staticmethod
    def backward(ctx, gradient):
        return _Transfer.apply(gradient, ctx.source_label, False), None, None

    @staticmethod
    def vmap(info, in_dims, tensor, label, non_blocking):
        return _Transfer.apply(tensor, label, non_blocking), in_dims[0]


def _convert(tensor: torch.Tensor, *args, copy: bool = False, **kwargs) -> torch.Tensor:
    """Emulate `Tensor.to`."""
    device, dtype, non_blocking, memory_format = torch._C._nn._parse_to(*args, **kwargs)
    source = get_label(tensor)
    if device is not None and device.type == "meta":
        return tensor.to(*args, copy=copy, **kwargs)
    if args and isinstance(args[0], torch.Tensor):
        target = get_label(args[0])
    else:
        target = source if device is None else parse_label(device)
    options = {"dtype": dtype, "copy": copy, "memory_format": memory_format}
    if target != source and hasattr(tensor, "lazy_storage"):  # mlscale's tensors stay on disk
        return call_with_labels(tensor.to, (), options | {"copy": True}, target, target)
    converted = call_with_labels(tensor.to, (), options, source)
    return converted if target == source else _Transfer.apply(converted, target, non_blocking)


def _pin(tensor: torch.Tensor, device=None) -> torch.Tensor:
    if get_label(tensor) != "cpu":
        raise RuntimeError("cannot pin a device tensor: only dense CPU tensors can be pinned")
    strict_state.initialize()
    pinned = tensor if strict_state.is_pinned(tensor) else tensor.clone()
    get_storage(pinned).pinned = True
    return pinned


TENSOR_METHODS = {
    "to": _convert,
    "cpu": lambda tensor, **kwargs: _convert(tensor, "cpu", **kwargs),
    "cuda": lambda tensor, device=None, **kwargs: _convert(
        tensor, "cuda" if device is None else parse_label(device), **kwargs
    ),
    "type_as": _convert,
    "pin_memory": _pin,
    "is_pinned": strict_state.is_pinned,
    "record_stream": lambda tensor, stream: None,
    "get_device": lambda tensor: int(get_label(tensor).partition(":")[2] or -1),
}


def _get_attribute(getter, tensor: torch.Tensor):
    name = getattr(getter.__self__, "__name__", "")
    if name in ("device", "is_cpu", f"is_{DEVICE_TYPE}") and (label := get_label(tensor)) != "cpu":
        if name == "device":
            return torch.device(parse_label(None) if label == ANY_DEVICE else label)
        return name != "is_cpu"
    return getter(tensor)


def _call_with_autocast(func, args, kwargs, label: str, forced: str | None):
    """Call a function with the CPU's autocast state replaced by that of the tensors' device."""
    was_enabled, is_enabled = map(torch.is_autocast_enabled, ("cpu", DEVICE_TYPE))
    if label == "cpu" or not (was_enabled or is_enabled):
        return call_with_labels(func, args, kwargs, label, forced)
    previous_dtype = torch.get_autocast_dtype("cpu")
    torch.set_autocast_enabled("cpu", is_enabled)
    torch.set_autocast_dtype("cpu", torch.get_autocast_dtype(DEVICE_TYPE))
    try:
        return call_with_labels(func, args, kwargs, label, forced)
    finally:
        torch.set_autocast_enabled("cpu", was_enabled)
        torch.set_autocast_dtype("cpu", previous_dtype)


class DeviceArguments(TorchFunctionMode):
    """Translate device arguments into labels, and labels into `Tensor.device`."""

    def __torch_function__(self, func, types, args=(), kwargs=None):
        name, kwargs = getattr(func, "__name__", ""), dict(kwargs or {})
        if name == "__get__":
            return _get_attribute(func, args[0])
        if name in ("__set__", "_parse_to", "device"):
            return func(*args, **kwargs)
        if name in TENSOR_METHODS:
            return TENSOR_METHODS[name](*args, **kwargs)
        if kwargs.get("pin_memory"):
            return _pin(self.__torch_function__(func, types, args, kwargs | {"pin_memory": False}))
        return self._call(func, name, args, kwargs)

    def _call(self, func, name: str, args, kwargs):
        labels = map(get_label, list_tensors([args, list(kwargs.values())]))
        source = next((label for label in labels if label != "cpu"), "cpu")
        if source != "cpu" and name in ("numpy", "__array__", "tolist"):
            if name != "tolist" and not kwargs.get("force"):
                raise TypeError(f"can't convert {source} device type tensor to numpy")
            usage.host_copies[strict_state.find_caller()] += 1
            strict_state.synchronize()
        target = source if name == "new_tensor" else None
        if kwargs.get("device") is not None:
            if (target := parse_label(kwargs["device"])) == "meta":
                return func(*args, **kwargs)
            kwargs["device"] = "cpu"
        generator, device_type = kwargs.get("generator"), (target or source).partition(":")[0]
        if generator is not None and device_type not in (ANY_DEVICE, generator.device.type):
            raise RuntimeError(
                f"Expected a '{device_type}' device type for generator but found {generator.device}"
            )
        if target and name in DATA_CONSTRUCTORS:
            tensor = func(*args, **kwargs)
            return tensor if get_label(tensor) == target else _Transfer.apply(tensor, target, False)
        result = _call_with_autocast(func, args, kwargs, target or source, target)
        if name == "__deepcopy__":
            get_storage(result).label = source
        return result
