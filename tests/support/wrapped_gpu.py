"""A CUDA device whose tensors wrap CPU tensors, or fake tensors that have only a shape.

`strict_device` labels CPU tensors, and so cannot see the devices inside the operators of a
`LazyTensor`. Here each tensor has a CUDA device for all of PyTorch, and the memory is counted. With
fake tensors, a command runs on a model of any size, and every check of its values passes.
"""

import contextlib
import types
import weakref
from collections import Counter

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from mlscale.core.streaming.tensor import LazyTensor
from mlscale.core.training.graphs import GraphedStep

aten = torch.ops.aten
GPU = torch.device("cuda", 0)
TRANSFERS = (aten.copy_.default, aten._to_copy.default)
INDEXING = ("index", "index_put", "index_put_", "_index_put_impl_")
DIVISIONS = {aten.div.Tensor: aten.mul.Tensor, aten.div_.Tensor: aten.mul_.Tensor}
"""CUDA divides by a Python number by multiplying with its inverse, which rounds differently."""
ZERO_RESULTS = ("any", "linalg_vector_norm", "linalg_cholesky_ex")
"""Fake results of these operators read as zero: no NaN, no error and no failure."""


class GpuTensor(Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, inner, origin=""):
        layout = {"strides": inner.stride(), "storage_offset": inner.storage_offset()}
        tensor = Tensor._make_wrapper_subclass(
            cls, inner.shape, dtype=inner.dtype, device=GPU, **layout
        )
        tensor.inner, tensor.origin = inner, origin
        return tensor

    def __repr__(self):
        return f"GpuTensor({self.inner})"

    def __setattr__(self, name, value):
        if name == "data":
            self.inner = value.inner
        super().__setattr__(name, value)

    def data_ptr(self):
        return self.inner.untyped_storage()._cdata * 2**40 + self.storage_offset()

    def tolist(self):
        return self.cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        return NotImplemented  # to a lazy tensor; `WrappedGpu` runs all other operators


class WrappedGpu(TorchDispatchMode):
    """Runs the operators of the device.

    Attributes:
        peak_bytes: The most memory that its tensors took at once.
        host_numel: The sizes of the float32 results of the CPU's operators, by operator.
    """

    def __init__(self, total_bytes, *, is_fake):
        super().__init__()
        self.total_bytes, self.is_fake = total_bytes, is_fake
        self.used_bytes = self.peak_bytes = 0
        self.host_numel = Counter()
        self._storages = weakref.WeakSet()
        self._inner_device = torch.device("meta" if is_fake else "cpu")

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if any(issubclass(kind, LazyTensor) for kind in types):
            return NotImplemented
        if kwargs.get("pin_memory"):
            kwargs["pin_memory"] = False
        leaves = tree_leaves((args, kwargs))
        if not any(isinstance(x, GpuTensor) or _is_gpu(x) for x in leaves):
            result = func(*args, **kwargs)
            if _is_new_host_float32(func, result):
                self.host_numel[str(func)] += result.numel()
            return result
        if func.has_kernel_for_dispatch_key(torch._C.DispatchKey.CompositeImplicitAutograd):
            with self:  # as outside inference mode
                return func._op_dk(torch._C.DispatchKey.CompositeImplicitAutograd, *args, **kwargs)
        name = func.overloadpacket.__name__
        checked = [args[0], args[2:]] if name in INDEXING else [] if func in TRANSFERS else leaves
        if any(type(x) is Tensor and x.is_cpu and x.dim() for x in tree_leaves(checked)):
            raise RuntimeError(f"Expected all tensors on the same device ({func})")
        return self._run(func, name, args, kwargs)

    def _run(self, func, name, args, kwargs):
        device = kwargs.get("device")
        leaves_gpu = not isinstance(args[0], GpuTensor) if name == "copy_" else False
        if leaves_gpu or (device is not None and device.type != "cuda"):
            if self.is_fake and device != self._inner_device:
                dtype = kwargs.get("dtype") or args[0].dtype
                values = _make_up_values(args[leaves_gpu], dtype)
                return args[0].copy_(values) if leaves_gpu else values
            return func(*tree_map_only(GpuTensor, lambda x: x.inner, args), **kwargs)
        if device is not None:
            kwargs = kwargs | {"device": self._inner_device}
        inner_args, inner_kwargs = tree_map_only(GpuTensor, lambda x: x.inner, (args, kwargs))
        if self.is_fake and name == "_local_scalar_dense":
            return _make_up_values(args[0], args[0].dtype).item()
        if self.is_fake and name in ("equal", "allclose"):  # activations must have one source
            first, second = args[:2]
            return first.shape == second.shape and (
                first.dim() != 3 or first.origin == second.origin
            )
        if func in DIVISIONS and not isinstance(args[1], Tensor) and args[0].is_floating_point():
            func, inner_args = DIVISIONS[func], (inner_args[0], 1 / args[1])
        run = _run_fake if self.is_fake else lambda func, *args, **kwargs: func(*args, **kwargs)
        result = run(func, *inner_args, **inner_kwargs)
        if func._schema.is_mutable:
            return kwargs.get("out", args[0])
        keeps_values = func.is_view or (name in ("_to_copy", "clone") and args[0].is_cuda)
        origin = args[0].origin if keeps_values else name
        is_inference = args[0].is_inference() if func.is_view else torch.is_inference_mode_enabled()
        with torch.inference_mode(is_inference):
            return tree_map_only(Tensor, lambda inner: self._wrap(inner, origin), result)

    def _wrap(self, inner, origin):
        storage = inner.untyped_storage()
        if storage not in self._storages:
            self._storages.add(storage)
            self._allocate(storage.nbytes())
            weakref.finalize(storage, self._allocate, -storage.nbytes())
        return GpuTensor(inner, origin)

    def _allocate(self, num_bytes):
        self.used_bytes += num_bytes
        self.peak_bytes = max(self.peak_bytes, self.used_bytes)
        if num_bytes > 0 and self.used_bytes > self.total_bytes:
            raise torch.OutOfMemoryError(f"tried to allocate {num_bytes:,} bytes")


def _is_gpu(value):
    return isinstance(value, torch.device) and value.type == "cuda"


def _is_new_host_float32(func, result):
    is_new = not (func.is_view or func._schema.is_mutable)
    return is_new and type(result) is Tensor and result.is_cpu and result.dtype == torch.float32


def _make_up_values(tensor, dtype):
    is_zero = tensor.origin in ZERO_RESULTS or not (dtype.is_floating_point or dtype == torch.bool)
    return torch.full(tensor.shape, 0 if is_zero else 1, dtype=dtype)


def _run_fake(func, *args, **kwargs):
    """Run an operator on shapes. A result whose shape depends on values has one element."""
    name = func.overloadpacket.__name__
    if name == "nonzero":
        return args[0].new_empty(1, args[0].dim(), dtype=torch.int64)
    if name == "_unique2":
        return args[0].flatten(), args[0].long(), args[0].flatten().long()
    if name == "bincount":
        return args[0].new_empty(args[2])
    if name in INDEXING:
        indices = [
            index
            for x in args[1]
            for index in (
                [x]
                if x is None or x.dtype != torch.bool
                else _run_fake(aten.nonzero.default, x).unbind(1)
            )
        ]
        args = (args[0], indices, *args[2:])
    if func._schema.is_mutable and torch.Tag.inplace_view not in func.tags:
        return None
    if func.is_view or torch.Tag.pointwise not in func.tags:
        return func(*args, **kwargs)
    # These shapes are computed in Python, which would take most of the time.
    key = func, str(tree_map_only(Tensor, _get_layout, (args, kwargs)))
    if key not in _layouts:
        _layouts[key] = _get_layout(func(*args, **kwargs))
    shape, strides, dtype = _layouts[key]
    return torch.empty_strided(shape, strides, dtype=dtype, device="meta")


_layouts = {}


def _get_layout(tensor):
    return tensor.shape, tensor.stride(), tensor.dtype


def _attend(query, key, value, attn_mask=None, **options):
    """Attention without the choice of a kernel, which queries the driver."""
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = torch.where(attn_mask, 0.0, -torch.inf)
    return aten._scaled_dot_product_attention_math(query, key, value, attn_mask, **options)[0]


def _register_hook(tensor, hook):
    node = torch.autograd.graph.get_gradient_edge(tensor).node
    node.metadata.setdefault("hooks", []).append((tensor.output_nr, hook))


@torch.no_grad()
def _backpropagate(outputs, output_gradients):
    """Call the hooks of a backward pass without autograd's engine, which queries the driver."""
    pending = {}

    def add_gradient(node, index, gradient):
        sums = pending.setdefault(node, {})
        gradient = gradient.sum_to_size(node._input_metadata[index].shape)
        sums[index] = sums[index] + gradient if index in sums else gradient

    for output, gradient in zip(outputs, output_gradients, strict=True):
        add_gradient(output.grad_fn, output.output_nr, gradient)
    while pending:
        node = max(pending, key=lambda node: node._sequence_nr())
        gradients = pending.pop(node)
        for index, hook in node.metadata.pop("hooks", ()):
            if (changed := hook(gradients[index])) is not None:
                gradients[index] = changed
        if hasattr(node, "variable"):  # a leaf
            continue
        arguments = [gradients.get(index) for index in range(len(node._input_metadata))]
        results = getattr(node, "apply", node)(*arguments)
        results = results if isinstance(results, tuple) else (results,)
        for (parent, index), result in zip(node.next_functions, results, strict=False):
            if parent is not None and result is not None:
                add_gradient(parent, index, result)


def install(total_bytes, *, is_fake=False):
    """Give the rest of this process one such GPU, and return its mode."""
    gpu = WrappedGpu(total_bytes, is_fake=is_fake)
    properties = types.SimpleNamespace(name="GPU", major=9, minor=0, total_memory=total_bytes)
    vars(torch.cuda).update(
        _lazy_init=lambda: None,
        is_available=lambda: True,
        device_count=lambda: 1,
        current_device=lambda: 0,
        device=lambda device: contextlib.nullcontext(),
        synchronize=lambda device=None: None,
        get_arch_list=list,
        get_device_properties=lambda device=None: properties,
        mem_get_info=lambda device=None: (gpu.total_bytes - gpu.used_bytes, gpu.total_bytes),
        memory_stats=lambda device=None: {},
        is_current_stream_capturing=lambda: False,
        get_rng_state=lambda device=None: torch.get_rng_state(),
        set_rng_state=lambda state, device=None: None,
        manual_seed=lambda seed: None,
    )
    torch._C._ensureCUDADeviceGuardSet()
    torch._C._set_only_lift_cpu_tensors(True)
    torch.autograd.backward = _backpropagate
    Tensor.register_hook = _register_hook
    F.scaled_dot_product_attention = _attend
    # GPTQ's loop allocates nothing.
    GraphedStep.__call__ = lambda step: None if is_fake else step._function()
    return gpu.__enter__()
