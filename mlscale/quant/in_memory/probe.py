"""`probe_model`: the analysis of `mlscale quant probe` for a model that is in memory."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from numbers import Integral
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.core.resources.allocator import reuse_large_allocations
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.quant.in_memory.batches import build_calibration_data, take_batches
from mlscale.quant.in_memory.model import borrow_model
from mlscale.quant.in_memory.transformers_batches import is_transformers_model
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.loading.contents import drop_tied_weights
from mlscale.quant.options import ModelOutput
from mlscale.quant.probe import run as probe_run
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.streaming.offload import has_spare_memory

IN_MEMORY_KIND = "in-memory model"


def probe_model(
    model: nn.Module,
    batches: Any,
    *,
    max_batches: int = 8,
    max_examples: int | None = None,
    full: bool = False,
    sweep: bool = False,
    target_kl: float | None = None,
    min_sqnr_db: float | None = None,
    keep_budget: float | None = None,
    model_output: ModelOutput = "auto",
    batch_tokens: int = 1024,
    seed: int = 0,
) -> Result:
    """Analyze the quantization error of a model in memory, and leave it unchanged.

    The model runs in evaluation mode and in float32, on its own device.

    Args:
        model: A Transformers model or any other module. It may be wrapped by DDP, `torch.compile`
            or PEFT. If it is sharded by FSDP2, all ranks must call this function.
        batches: A `DataLoader` or another iterable of dicts, tuples or tensors, or a single dict or
            tensor. Positions where `attention_mask` is 0 are excluded.
        max_batches: Maximum number of batches to read.
        max_examples: Maximum number of examples. Unpadded batches of a custom module are not split.
        full: Whether to also evaluate the per-tensor, Hadamard, FP8 and 4-bit schemes.
        sweep: Whether to measure sensitivity by quantizing one layer at a time.
        target_kl: Find the fewest layers to keep in 16-bit precision for this KL divergence.
        min_sqnr_db: Recommend remedies for the layers below this output SQNR, instead of by budget.
        keep_budget: Size that the layers in 16 bits may add, in percent of the plain int8 model.
            Default: as for `--keep-budget`.
        model_output: Output type of a custom module: "logits", "scores", "features" or "auto".
        batch_tokens: Maximum number of tokens per forward pass of a Transformers model.
        seed: Seed of the random projections, and of a shuffling `DataLoader`.

    Returns:
        The metrics, tables, protocol and notes of `mlscale quant probe`.

    Raises:
        UserError: An argument is invalid, no layer can be analyzed, or the model fails on a batch.
        WorkFailed: The unquantized model produces non-finite values.

    Example:
        >>> from transformers import GPT2Config, GPT2LMHeadModel
        >>> from mlscale.quant import probe_model
        >>> model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_embd=16, n_head=2))
        >>> result = probe_model(model, {"input_ids": torch.randint(100, (2, 16))})
        >>> result.metrics["kl"].value < 0.01  # int8 barely changes a model without outliers
        True
    """
    check_counts(max_batches=max_batches, max_examples=1 if max_examples is None else max_examples)
    config = ProbeConfig(
        ckpt=Path(IN_MEMORY_KIND),
        full=full,
        sweep=sweep,
        target_kl=target_kl,
        min_sqnr_db=min_sqnr_db,
        keep_budget=keep_budget,
        model_factory=IN_MEMORY_KIND,
        model_output=model_output,
        batch_tokens=batch_tokens,
        seed=seed,
    )
    run = Run("quant.probe", config)
    with borrow_model(model, seed=seed) as module:
        items, notes = take_batches(batches, max_batches)
        examples = build_calibration_data(items, module, max_examples)
        for note in (*notes, *examples.notes):
            run.note(note)
        # The free memory of a GPU may be needed by the caller's next training step.
        can_cache = has_spare_memory() and all(param.is_cpu for param in module.parameters())
        with reuse_large_allocations() if can_cache else contextlib.nullcontext():
            result = probe_run.probe_model(
                config,
                run,
                _wrap_as_checkpoint(module),
                examples,
                cache_bytes=probe_run.REFERENCE_CACHE_BYTES if can_cache else 0,
            )
    return replace(result, notes=(*run.notes, *result.notes))


def check_counts(**counts: object) -> None:
    """Raise a `UserError` unless every keyword argument is a positive integer."""
    for name, count in counts.items():
        if isinstance(count, bool) or not isinstance(count, Integral) or int(count) < 1:
            raise UserError(f"{name} must be a positive integer, got {count!r}")


def _wrap_as_checkpoint(model: nn.Module) -> Checkpoint:
    tensors = {
        name: tensor
        for name, tensor in model.state_dict().items()
        if isinstance(tensor, Tensor) and tensor.is_floating_point() and tensor.numel()
    }
    config: Any = model.config if is_transformers_model(model) else None
    return Checkpoint(
        path=Path(IN_MEMORY_KIND),
        kind=IN_MEMORY_KIND,
        family=None if config is None else config.model_type,
        model=model,
        state=drop_tied_weights(tensors)[0],
        config=None,
        tokenizer=None,
        why_no_model="",
        weights_note="as in memory",
        notes=(),
    )
