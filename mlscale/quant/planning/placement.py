"""Decide whether a model's weights are loaded or streamed, and move the model to its device."""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Self

import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import format_bytes
from mlscale.core.resources.allocator import (
    get_peak_resident_memory,
    get_resident_memory,
    limit_freed_memory,
    reuse_large_allocations,
)
from mlscale.core.resources.devices import (
    choose_device,
    describe_compute_setup,
    get_memory_bytes,
    set_torch_threads,
)
from mlscale.core.resources.float32_kernels import prepare_float32_kernels
from mlscale.core.resources.limits import count_usable_cpus, get_available_memory
from mlscale.core.resources.size_checks import are_size_checks_enabled
from mlscale.core.runs.reporter import InfoNote, WarningNote
from mlscale.core.runs.run import Run
from mlscale.core.streaming.tensor import has_lazy_tensors, materialize, to_lazy
from mlscale.core.training.precision import check_dtype_supported
from mlscale.quant.options import ModelExecutionConfig, parse_memory_size
from mlscale.quant.planning.float32 import use_full_float32
from mlscale.quant.planning.workload import FLOAT32_BYTES, ModelSize, Workload
from mlscale.quant.runtime.weight import defer_packing
from mlscale.quant.streaming.offload import SpareMemory

RESERVED_BYTES = 350 * 10**6
"""Memory for the libraries that are imported later, and for fragmentation of the heap."""
MIN_ESTIMATE_FRACTION = 0.5
"""Without a budget, a run is rejected only if even this fraction of its estimate does not fit."""
FRAGMENTATION_FACTOR = 4
"""Large allocations are reused only if this multiple of the working memory is free, because
the heap then fragments."""
WEIGHT_CACHE_MARGIN_BYTES = 64 * 10**6
"""Cache for the weights of a block that are not linear layers, such as routers."""
ACTIVATION_MEMORY_FRACTION = 0.5
"""Fraction of the spare host memory that activations may take. Further ones are written to disk."""
MAX_CACHE_FRACTION = 0.75
"""Fraction of the memory for activations that a cache may take instead."""
GPU_MEMORY_FRACTION = 0.9
"""Fraction of a GPU's free memory that streaming may fill. The rest covers fragmentation."""
EAGER_LOADING_FACTOR = 16
"""A checkpoint this many times smaller than the available memory is loaded without an estimate."""


class Placement:
    """Places a model on its device within a memory budget.

    Use it as a context manager, which also disables TF32. Call `load_if_fits` once the model is
    built, `move_to_device` once its data is known, and `reserve_logits` once it has run.

    Attributes:
        device: The device to run on.
        is_streaming: Whether the weights are lazy: on disk, or on a GPU in their stored dtype.
        max_eager_bytes: Size above which a checkpoint must be read lazily.
        memory: What remains for activations and streamed weights, once the model is on its device.

    Raises:
        UserError: The device is not available, or does not support the dtype.
    """

    def __init__(self, config: ModelExecutionConfig, run: Run) -> None:
        self._run = run
        self._mode = config.streaming
        self._flag_value = config.max_memory
        self.device = run.device = choose_device(config.device).device
        check_dtype_supported(config.dtype, self.device)
        if torch.get_num_threads() > count_usable_cpus():  # PyTorch ignores a cgroup's CPU quota
            set_torch_threads(count_usable_cpus())
        run.reporter.note(describe_compute_setup(config.dtype, self.device))
        self._is_cuda = self.device.startswith("cuda")
        self._max_cache_bytes = sys.maxsize
        self.is_streaming = False
        self.memory = SpareMemory(scratch_dir=run.path)
        self._settings = contextlib.ExitStack()
        self._peak_at_start = get_peak_resident_memory()
        self._budget = parse_memory_size(config.max_memory) if config.max_memory else None
        is_eager = self._budget is None and self.device == "cpu" and self._mode != "always"
        self.max_eager_bytes = get_available_memory() // EAGER_LOADING_FACTOR if is_eager else 0

    def __enter__(self) -> Self:
        self._settings.enter_context(use_full_float32())
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        """Restore the allocator and TF32 settings, and report it if the estimates were too low."""
        self._settings.close()
        peak = get_peak_resident_memory()
        if (
            self._budget is not None
            and error_type is None
            and peak > max(self._budget, self._peak_at_start)
        ):
            self._run.note(
                WarningNote(
                    f"the peak memory of {format_bytes(peak)} exceeded --max-memory "
                    f"{self._flag_value}"
                )
            )

    def load_if_fits(self, model: nn.Module, workload: Workload) -> None:
        """Load the lazy weights of a model if they fit, or else prepare to stream them.

        On CUDA, the model also moves to the device, so that the host never holds its weights.

        Args:
            model: Model on the CPU.
            workload: An upper bound on the work, as far as it is known before the data is loaded.

        Raises:
            UserError: The memory cannot hold even one layer.
        """
        if not has_lazy_tensors(model):
            return
        size = ModelSize.from_model(model)
        self._check_fits(size, workload.without_data())
        resident = size.estimate_resident_bytes(workload)
        needed = resident + self._estimate_device_bytes(size, workload)
        fits_host = self._is_cuda or resident <= self._get_free_bytes()
        fits = fits_host and needed <= self._get_free_bytes(self.device)
        if self._is_cuda:
            move_model(model, self.device)
        self.is_streaming = self._mode == "always" or (self._mode == "auto" and not fits)
        if self.is_streaming:
            model.requires_grad_(False)  # autocast would cache a copy of each trainable weight
            weights = format_bytes(FLOAT32_BYTES * size.num_weights)
            self._run.note(f"streaming the weights from disk ({weights} in float32)")
            return
        if not fits:
            raise UserError(
                f'"streaming": "never" needs about {format_bytes(needed)} of free memory',
                "remove the setting from the config file",
            )
        _transform_tensors(model, materialize)

    def move_to_device(self, model: nn.Module, workload: Workload) -> None:
        """Check that the memory suffices for the data, and move the model to the device.

        Raises:
            UserError: A batch does not fit.
        """
        self._settings.enter_context(use_full_float32())  # a model factory may have enabled TF32
        self._settings.enter_context(defer_packing(keeps_codes=workload.exports))
        prepare_float32_kernels(model)
        size = ModelSize.from_model(model)
        self._check_fits(size, workload)
        if self.is_streaming:
            working = size.estimate_working_bytes(workload)
            self._resident_limit = get_resident_memory() + (working + RESERVED_BYTES) // 2
            self._settings.enter_context(limit_freed_memory(self._resident_limit))
            if FRAGMENTATION_FACTOR * working <= self._get_free_bytes():
                self._settings.enter_context(reuse_large_allocations())
        self._size = size
        self._workload = workload
        move_model(model, self.device)
        if self.is_streaming and self._is_cuda and self._mode == "auto":
            self._hold_weights(model)
        self._divide_spare_memory()

    def reserve_logits(self, *, is_compact: bool) -> None:
        """Set aside memory for all logits of a batch, unless the model's outputs are compact.

        Raises:
            UserError: The logits do not fit.
        """
        if not is_compact:
            self._workload = replace(self._workload, logit_tokens=self._workload.batch_tokens)
            self._check_fits(self._size, self._workload)
            self._divide_spare_memory()

    def reserve_cache(self, max_bytes: int) -> int:
        """Take up to `max_bytes` of host memory from the activations, and return the amount."""
        num_bytes = min(max_bytes, int(MAX_CACHE_FRACTION * self.memory.activation_bytes))
        self.memory.activation_bytes -= num_bytes
        if self.is_streaming:
            self._resident_limit += num_bytes
            self._settings.enter_context(limit_freed_memory(self._resident_limit))
        return num_bytes

    def _hold_weights(self, model: nn.Module) -> None:
        """Fill the GPU with stored weights, leaving room for the work and for a batch's logits."""
        workload = replace(self._workload, logit_tokens=self._workload.batch_tokens)
        reserved = self._estimate_device_bytes(self._size, workload)
        block_bytes = FLOAT32_BYTES * self._size.block_weights + WEIGHT_CACHE_MARGIN_BYTES
        free = int(GPU_MEMORY_FRACTION * self._get_free_bytes(self.device))
        budget = self.memory.held_bytes = max(0, free - reserved - block_bytes)
        self.memory.hold_weights(model)
        if held := budget - self.memory.held_bytes:
            self._max_cache_bytes = block_bytes + self.memory.held_bytes  # the margin stays free
            self._run.note(InfoNote(f"the GPU holds {format_bytes(held)} of the stored weights"))

    def _estimate_device_bytes(self, size: ModelSize, workload: Workload) -> int:
        """Estimate the working memory, in which a GPU's GPTQ takes several layers at once."""
        joint_bytes = size.estimate_joint_gptq_bytes() if workload.uses_hessians else 0
        return size.estimate_working_bytes(workload) + (joint_bytes if self.device != "cpu" else 0)

    def _divide_spare_memory(self) -> None:
        """Give the streamed weights of one block priority over the activations."""
        size = self._size
        workload = self._workload
        forward = size.estimate_forward_bytes(workload)
        peak = size.estimate_working_bytes(workload)
        resident = 0 if self.is_streaming else size.estimate_resident_bytes(workload)
        # The first pass reads the embedding as well as a block, and the last one two LM heads.
        wanted = FLOAT32_BYTES * (size.block_weights + 2 * size.vocab_size * size.hidden_size)
        free = min(self._max_cache_bytes, self._get_free_bytes(self.device) - resident - forward)
        weights = self.memory.weight_bytes = max(0, min(wanted + WEIGHT_CACHE_MARGIN_BYTES, free))
        if self._is_cuda:
            used = size.estimate_working_bytes(workload.without_data())
        else:
            used = resident + max(peak, forward + weights)
        spare = self._get_free_bytes() - used
        self.memory.activation_bytes = max(0, int(ACTIVATION_MEMORY_FRACTION * spare))

    def _get_free_bytes(self, device: str = "cpu") -> int:
        """Return the memory that may still be allocated. MPS shares the memory of the host."""
        free = get_memory_bytes(device)
        if self._budget is not None and not device.startswith("cuda"):
            free = min(free, self._budget - get_resident_memory())
        return free - RESERVED_BYTES

    def _check_fits(self, size: ModelSize, workload: Workload) -> None:
        """Reject a workload that does not fit even if the weights are streamed."""
        batch_hint = "lower --batch-tokens or --seq-len"
        stages = (
            ("one layer of this model", workload.without_data(), ""),
            ("one batch", workload.without_cache(), batch_hint),
            ("this data", workload, f"lower {workload.cache_flags} or --seq-len"),
        )
        for subject, work, hint in stages:
            needed = size.estimate_working_bytes(work)
            self._check_machine(subject, needed, hint)
            # With a GPU, the host only reads and writes one layer at a time.
            if not hint or not self._is_cuda:
                self._check_budget(subject, needed, hint)

    def _check_machine(self, subject: str, needed: int, hint: str) -> None:
        available = get_memory_bytes(self.device)
        if needed * MIN_ESTIMATE_FRACTION > available and are_size_checks_enabled():
            raise UserError(
                f"processing {subject} needs about {format_bytes(needed)} of memory on "
                f"{self.device}, but only {format_bytes(available)} is available",
                hint or "free some memory, or use another machine or --device",
            )

    def _check_budget(self, subject: str, needed: int, hint: str) -> None:
        total = get_resident_memory() + RESERVED_BYTES + needed
        if self._budget is not None and total > self._budget:
            advice = f"use at least --max-memory {math.ceil(total / 10**8 + 0.5) / 10:g}GB"
            raise UserError(
                f"--max-memory {self._flag_value} is too small: processing {subject} needs about "
                f"{format_bytes(total)}",
                f"{advice}, or {hint}" if hint else advice,
            )


def move_model(model: nn.Module, device: str) -> None:
    """Move a model to a device, keeping its tied weights tied and its lazy weights lazy."""
    target = torch.empty(0, device=device).device
    if any(tensor.device != target for tensor in (*model.parameters(), *model.buffers())):
        _transform_tensors(model, lambda tensor: tensor.to(device))


def stream_to_device(model: nn.Module, device: torch.device) -> None:
    """Make a model on the host run on a device, which gets each matrix only while it is used."""
    if device.type != "cpu":
        _transform_tensors(model, lambda x: (to_lazy(x) if x.dim() > 1 else x).to(device))


def _transform_tensors(model: nn.Module, transform: Callable[[Tensor], Tensor]) -> None:
    """Replace each parameter and buffer. Tensors that view the same values stay shared."""
    replacements: dict[tuple[Any, ...], Tensor] = {}
    for module in model.modules():
        tensors = [
            *module.named_parameters(recurse=False, remove_duplicate=False),
            *module.named_buffers(recurse=False, remove_duplicate=False),
        ]
        for name, tensor in tensors:
            is_parameter = isinstance(tensor, nn.Parameter)
            key = (tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype, is_parameter)
            if key not in replacements:
                replacement = transform(tensor.detach())
                if is_parameter:
                    replacement = nn.Parameter(replacement, requires_grad=tensor.requires_grad)
                replacements[key] = replacement
            setattr(module, name, replacements[key])
