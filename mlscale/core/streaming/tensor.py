"""`LazyTensor`, a tensor whose values stay on disk until an operator needs them.

A model with lazy parameters runs unchanged. Each operator reads the weights that it uses and frees
them afterwards, so the memory holds one layer at a time, or one expert of a fused layer. Autograd
saves the lazy tensor instead of its values, so the backward pass streams too. Module hooks, as in
Accelerate's offloading, provide neither, and miss weights that a parent module reads directly.

- Views and dtype or device conversions give lazy tensors. A view as another dtype is a copy.
- In-place operators are recorded, and applied on every later read. Files are never modified.
- Any other operator gives an ordinary tensor, except inside `defer_operations`.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from mlscale.core.resources.allocator import enforce_memory_limit
from mlscale.core.streaming.chunked import (
    CHUNKED_OPERATORS,
    MATMUL_OPERATORS,
    MAX_UNCHUNKED_NUMEL,
    prefers_chunks,
)
from mlscale.core.streaming.deferral import (
    Snapshot,
    make_concatenated_source,
    make_edited_source,
    make_operator_source,
    read_snapshots,
)
from mlscale.core.streaming.mode import get_mode, override_mode
from mlscale.core.streaming.read_cache import is_caching_reads, read_cached
from mlscale.core.streaming.sources import (
    ConvertedSource,
    FileSource,
    MemorySource,
    OperatorSource,
    TensorSource,
    compute_span,
    iter_ranges,
)
from mlscale.core.trees import iter_leaves, map_instances

aten = torch.ops.aten
CPU = torch.device("cpu")
MAX_RESIDENT_VECTOR_NUMEL = 1 << 20
"""Vectors up to this size, such as norm gains and biases, are computed instead of deferred."""
ADDRESS_SPACING = 1 << 44

_addresses = itertools.count(-ADDRESS_SPACING, -ADDRESS_SPACING)


@dataclass(slots=True)
class LazyStorage:
    """The values that the views of a lazy tensor share. In-place operators replace `source`.

    Attributes:
        address: A unique negative number that takes the place of a memory address.
    """

    source: TensorSource
    numel: int
    address: int = field(default_factory=lambda: next(_addresses))


class LazyTensor(Tensor):
    """A tensor that reads its values from a `TensorSource` whenever they are used.

    Args:
        storage: The values.
        layout: A tensor on any device, usually "meta", with the shape, strides and offset to use.
        device: Device on which operators run.
    """

    lazy_storage: LazyStorage
    # `Parameter` disables this method, so that results are not wrapped in the subclass.
    __torch_function__ = torch.nn.Parameter.__torch_function__

    def __new__(
        cls, storage: LazyStorage, layout: Tensor, device: torch.device = CPU
    ) -> LazyTensor:
        """Create the tensor without allocating memory."""
        tensor = Tensor._make_wrapper_subclass(
            cls,
            layout.shape,
            strides=layout.stride(),
            storage_offset=layout.storage_offset(),
            dtype=storage.source.dtype,
            device=device,
        )
        tensor.lazy_storage = storage
        return tensor

    @classmethod
    def from_source(
        cls, source: TensorSource, shape: Sequence[int], device: torch.device = CPU
    ) -> LazyTensor:
        """Create a contiguous tensor that covers a whole source."""
        return cls(LazyStorage(source, math.prod(shape)), torch.empty(shape, device="meta"), device)

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        """Describe the tensor without reading it."""
        return f"LazyTensor(shape={tuple(self.shape)}, dtype={self.dtype}, device={self.device})"

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        """Return a lazy copy, which is a parameter if this tensor is one."""
        with defer_operations():
            values = self.detach().clone()
        if isinstance(self, torch.nn.Parameter):
            return torch.nn.Parameter(values, requires_grad=self.requires_grad)
        return values

    def data_ptr(self) -> int:
        """Return a number that identifies the first element, as its address would."""
        return self.lazy_storage.address + int(self.storage_offset()) * self.element_size()

    def numpy(self, *, force: bool = False) -> Any:
        """Read the values into a NumPy array."""
        return materialize(self).numpy(force=force)

    def tolist(self) -> Any:
        """Read the values into a nested list."""
        return materialize(self).tolist()

    def identify_values(self) -> Hashable:
        """Return a key that is equal for two tensors only if their values are."""
        return _take_snapshot(self)

    def get_held_values(self) -> Tensor | None:
        """Return a view of the values in their stored dtype, if the device's memory holds them."""
        source = self.lazy_storage.source
        source = source.source if isinstance(source, ConvertedSource) else source
        if not isinstance(source, MemorySource) or source.values.device != self.device:
            return None
        offset = source.values.storage_offset() + self.storage_offset()
        values = source.values
        return (
            values.as_strided(self.shape, self.stride(), offset) if values.is_contiguous() else None
        )

    def iter_rows(self, ranges: Sequence[slice]) -> Iterator[Tensor]:
        """Yield each range of rows as an ordinary tensor, which the next one may overwrite."""
        if not self.lazy_storage.source.is_seekable:  # Each read would compute all values.
            whole = materialize(self)
            yield from (whole[rows] for rows in ranges)
            return
        if not (self.is_cpu and self.is_contiguous() and self.numel()) or is_caching_reads():
            yield from (materialize(self[rows]) for rows in ranges)
            return
        enforce_memory_limit()
        view = _take_snapshot(self)
        width = math.prod(view.shape[1:])
        value_ranges = [
            range(view.offset + rows.start * width, view.offset + rows.stop * width)
            for rows in ranges
        ]
        for values in iter_ranges(view.source, value_ranges):
            yield values.view(-1, *view.shape[1:])

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute. Assigning to `data`, as `Module.to` does, also replaces the values."""
        if name == "data":
            value = to_lazy(value)
            self.lazy_storage = value.lazy_storage
        super().__setattr__(name, value)

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Run an operator that has a lazy argument."""
        kwargs = kwargs or {}
        is_large = any(isinstance(arg, LazyTensor) and _is_large(arg, func) for arg in args)
        is_deferring = get_mode().is_deferring
        # In inference mode, composite operators such as `linear` and `reshape` arrive whole.
        is_composite = func.is_view or is_large or is_deferring or func is aten.embedding.default
        if is_composite and (result := _decompose(func, args, kwargs)) is not NotImplemented:
            return result
        if func._schema.is_mutable:
            return _run_mutation(func, args, kwargs)
        if func is aten.view.dtype:
            return _reinterpret(*args, **kwargs)
        if func.is_view or func is aten._unsafe_view.default:
            return _make_views(func, args, kwargs)
        if func in (aten._to_copy.default, aten.clone.default):
            return _copy(func, args[0], kwargs)
        if is_deferring and func in (aten.cat.default, aten.stack.default):
            return _concatenate(func, *args, **kwargs)
        if is_deferring:
            return _defer(func, args, kwargs)
        if is_large and func in CHUNKED_OPERATORS and _are_seekable(args):
            return CHUNKED_OPERATORS[func](*args, **kwargs)
        return _run_eagerly(func, args, kwargs)


@contextlib.contextmanager
def defer_operations(*, enabled: bool = True) -> Iterator[None]:
    """Make operators on lazy tensors return lazy tensors, which are recomputed on every read."""
    with override_mode(is_deferring=enabled):
        yield


def materialize(tensor: Tensor) -> Tensor:
    """Return a lazy tensor's values as an ordinary tensor. An ordinary one is returned as is."""
    if not isinstance(tensor, LazyTensor):
        return tensor
    with defer_operations(enabled=False):
        return tensor.detach().clone()


def to_lazy(tensor: Tensor) -> LazyTensor:
    """Wrap an ordinary tensor, so that converting it takes no memory."""
    if isinstance(tensor, LazyTensor):
        return tensor
    source = MemorySource(tensor.detach().reshape(-1))
    return LazyTensor.from_source(source, tensor.shape, tensor.device)


def has_lazy_tensors(model: nn.Module) -> bool:
    """Return whether any weight of a model is read from disk when it is used."""
    return any(isinstance(tensor, LazyTensor) for tensor in (*model.parameters(), *model.buffers()))


def get_stored_dtype(tensor: Tensor) -> torch.dtype:
    """Return the dtype from which a lazy float32 tensor is converted, or else its own dtype."""
    source = tensor.lazy_storage.source if isinstance(tensor, LazyTensor) else None
    if isinstance(source, ConvertedSource) and source.dtype == torch.float32:
        return source.source.dtype
    return tensor.dtype


def update_(tensor: Tensor, function: Callable[[Tensor], Tensor]) -> None:
    """Replace a tensor's values with `function(values)`, on every read if the tensor is lazy."""
    if not isinstance(tensor, LazyTensor):
        tensor.copy_(function(tensor))
        return
    _record_edit(tensor, lambda values: values.copy_(function(values)))


def _is_large(tensor: LazyTensor, func: Any) -> bool:
    """Return whether an operator should read a tensor in chunks."""
    is_matmul = func in MATMUL_OPERATORS
    return tensor.numel() > MAX_UNCHUNKED_NUMEL or (is_matmul and prefers_chunks(tensor))


def _decompose(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    key = torch._C.DispatchKey.CompositeImplicitAutograd
    if not torch._C._dispatch_has_kernel_for_dispatch_key(func.name(), key):
        return NotImplemented
    return func._op_dk(key, *args, **kwargs)


def _take_snapshot(tensor: LazyTensor) -> Snapshot:
    offset = int(tensor.storage_offset())
    return Snapshot(tensor.lazy_storage.source, tuple(tensor.shape), tensor.stride(), offset)


def _read(tensor: LazyTensor, *, copy: bool = False) -> Tensor:
    """Return the values of a tensor. Without `copy`, they may be shared with the read cache."""
    view = _take_snapshot(tensor)
    device = tensor.device

    def read() -> Tensor:
        enforce_memory_limit()  # Otherwise, heap fragmentation grows with the depth of the model.
        return view.read(device)

    if not tensor.numel() or getattr(view.source, "is_read_once", False):
        return read()
    span = compute_span(view.shape, view.strides)
    key = (view.source, view.offset, span, device, torch.is_inference_mode_enabled())
    flat = read_cached(key, span * tensor.element_size(), lambda: read().as_strided((span,), (1,)))
    if flat is None:
        return read()
    return (flat.clone() if copy else flat).as_strided(view.shape, view.strides)


def _to_meta(tensor: Tensor) -> Tensor:
    if not isinstance(tensor, LazyTensor):
        return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device="meta")
    flat = torch.empty(tensor.lazy_storage.numel, dtype=tensor.dtype, device="meta")
    return flat.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())


def _is_small_vector(tensor: Tensor) -> bool:
    return tensor.dim() < 2 and tensor.numel() <= MAX_RESIDENT_VECTOR_NUMEL


def _is_repacked(options: dict[str, Any]) -> bool:
    return options.get("memory_format") == torch.contiguous_format


def _are_seekable(args: Sequence[Any]) -> bool:
    return all(arg.lazy_storage.source.is_seekable for arg in args if isinstance(arg, LazyTensor))


def _run_eagerly(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    args, kwargs = map_instances(LazyTensor, _read, (args, kwargs))
    return func(*args, **kwargs)


def _make_views(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    base = args[0]
    # A view of an ordinary tensor must not be an inference tensor, and vice versa.
    with torch.inference_mode(base.is_inference()):
        return map_instances(
            Tensor,
            lambda layout: LazyTensor(base.lazy_storage, layout, base.device),
            func(_to_meta(base), *args[1:], **kwargs),
        )


def _reinterpret(tensor: LazyTensor, dtype: torch.dtype) -> Any:
    """View a tensor as another dtype. Stored values, such as FP8 codes, stay readable by row."""
    source = tensor.lazy_storage.source
    has_same_width = dtype.itemsize == tensor.element_size()
    if not (isinstance(source, FileSource) and has_same_width) or _is_small_vector(tensor):
        return _defer(aten.view.dtype, (tensor, dtype), {})
    storage = LazyStorage(replace(source, dtype=dtype), tensor.lazy_storage.numel)
    return LazyTensor(storage, _to_meta(tensor), tensor.device)


def _copy(func: Any, tensor: LazyTensor, options: dict[str, Any]) -> Any:
    """Run `_to_copy` or `clone`. Outside `defer_operations`, a clone is an ordinary tensor."""
    is_clone = func is aten.clone.default
    if not _is_small_vector(tensor) and (get_mode().is_deferring or not is_clone):
        return _convert(tensor, **options)
    values = _read(tensor, copy=True)
    if not is_clone:
        return func(values, **options)
    return values.contiguous() if _is_repacked(options) else values


def _convert(tensor: LazyTensor, **options: Any) -> Tensor:
    """Copy a tensor to another dtype or device, as `_to_copy` does, without reading it."""
    dtype = options.get("dtype") or tensor.dtype
    device = options.get("device") or tensor.device
    if device.type == "meta":
        return _to_meta(tensor).to(dtype)
    snapshot = _take_snapshot(tensor)
    layout = _to_meta(tensor)
    numel = tensor.lazy_storage.numel
    source = snapshot.source
    copy_layout = layout.clone()
    if _is_repacked(options):
        copy_layout = copy_layout.contiguous()
    if copy_layout.stride() != layout.stride():
        source = OperatorSource(snapshot.read, tensor.dtype)
        layout = copy_layout.contiguous()
        numel = tensor.numel()
    is_round_trip = dtype in (torch.bfloat16, torch.float16) and dtype == get_stored_dtype(tensor)
    if is_round_trip and isinstance(source, ConvertedSource) and dtype != tensor.dtype:
        source = source.source
    elif dtype != tensor.dtype:
        source = ConvertedSource(source, dtype)
    return LazyTensor(LazyStorage(source, numel), layout, device)


def _capture(arguments: Any) -> Any:
    """Replace each tensor in nested arguments with a snapshot of its current values."""
    return map_instances(Tensor, _capture_tensor, arguments)


def _capture_tensor(tensor: Tensor) -> Snapshot:
    return _take_snapshot(
        tensor if isinstance(tensor, LazyTensor) else to_lazy(tensor.to(CPU, copy=True))
    )


def _defer(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Return an operator's result as a lazy tensor, or compute it if it is small or random."""
    try:
        meta_args, meta_kwargs = map_instances(Tensor, _to_meta, (args, kwargs))
        layout = func(*meta_args, **meta_kwargs)
    except (NotImplementedError, RuntimeError):  # the result depends on the values
        layout = None
    is_random = torch.Tag.nondeterministic_seeded in func.tags
    if (
        not isinstance(layout, Tensor)
        or _is_small_vector(layout)
        or is_random
        or not layout.is_meta
    ):
        if func in CHUNKED_OPERATORS and _are_seekable(args):
            with defer_operations(enabled=False):
                return CHUNKED_OPERATORS[func](*args, **kwargs)
        return _run_eagerly(func, args, kwargs)
    device = next(arg.device for arg in iter_leaves((args, kwargs)) if isinstance(arg, LazyTensor))
    source = make_operator_source(func, _capture(args), _capture(kwargs), layout)
    return LazyTensor.from_source(source, layout.shape, device)


def _concatenate(func: Any, tensors: Sequence[Tensor], dim: int = 0) -> Any:
    """Defer `cat` or `stack` so that a slice of the result reads only the parts that it covers."""
    layout = func([_to_meta(tensor) for tensor in tensors], dim)
    parts = [
        _take_snapshot(tensor)
        for tensor in tensors
        if isinstance(tensor, LazyTensor) and tensor.is_contiguous() and tensor.numel()
    ]
    has_all_parts = len(parts) == len(tensors)
    source = make_concatenated_source(parts, dim, layout) if has_all_parts else None
    if source is None or _is_small_vector(layout):
        return _defer(func, (tensors, dim), {})
    return LazyTensor.from_source(source, layout.shape, tensors[0].device)


def _run_mutation(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run an operator that modifies an argument, or record it if that argument is lazy."""
    target = args[0]
    if func is aten.set_.source_Tensor and target is args[1]:  # PEFT's LoRA of fused experts
        return target
    if isinstance(kwargs.get("out"), LazyTensor) or torch.Tag.inplace_view in func.tags:
        raise NotImplementedError(f"{func} is not supported for weights that stay on disk")
    if not isinstance(target, LazyTensor) or "out" in kwargs:
        return _run_eagerly(func, args, kwargs)
    if func is aten.copy_.default and _covers_storage(target) and _is_like(args[1], target):
        converted = _take_snapshot(to_lazy(_convert(args[1], dtype=target.dtype)))
        target.lazy_storage.source = converted.source
        return target
    captured = _capture((args[1:], kwargs))

    def edit(values: Tensor) -> None:
        others, options = read_snapshots(captured, values.device)
        func(values, *others, **options)

    _record_edit(target, edit)
    if torch.Tag.nondeterministic_seeded in func.tags:  # every read must give the same values
        storage = target.lazy_storage
        storage.source = MemorySource(storage.source.read(0, storage.numel, CPU))
    return target


def _covers_storage(tensor: LazyTensor) -> bool:
    return tensor.numel() == tensor.lazy_storage.numel and not tensor.storage_offset()


def _is_like(other: Any, tensor: LazyTensor) -> bool:
    """Return whether `other` is a lazy tensor with the same layout."""
    return (
        isinstance(other, LazyTensor)
        and _covers_storage(other)
        and (other.shape, other.stride()) == (tensor.shape, tensor.stride())
    )


def _record_edit(tensor: LazyTensor, edit: Callable[[Tensor], object]) -> None:
    """Make every later read apply an in-place function to the values that `tensor` views."""
    storage = tensor.lazy_storage
    # A clone keeps the strides only of a tensor without gaps or overlaps.
    is_compact = _to_meta(tensor).clone().stride() == tensor.stride()
    view = _take_snapshot(tensor)
    storage.source = make_edited_source(view, edit, storage.numel, is_compact=is_compact)
