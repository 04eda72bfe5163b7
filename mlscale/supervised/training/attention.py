"""Attention of Transformers models on CUDA, in a form that a fused kernel accepts.

If no fused kernel accepts its inputs, `scaled_dot_product_attention` silently uses the math kernel,
which stores all attention weights. FlashAttention needs a 16-bit dtype and an Ampere or later GPU.
The memory-efficient kernel has neither limit, but it rejects grouped-query attention, as in Llama 3
and Qwen3, and it rejects bfloat16 before Ampere.

Shape letters: B batch size; H query heads; G key and value heads; T sequence length; D head size.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from transformers import AttentionInterface

from mlscale.core.resources.devices import is_bfloat16_emulated
from mlscale.core.resources.library_settings import restore_after_command


def enable_fused_attention() -> None:
    """Wrap the "sdpa" attention of Transformers, for all models, until the command ends.

    An implementation with a new name would not do, because models compare the name with "sdpa".
    """
    interface_type: Any = AttentionInterface
    attend = interface_type()["sdpa"]
    if not isinstance(attend, FusedAttention):
        restore_after_command("sdpa", lambda: AttentionInterface.register("sdpa", attend))
        AttentionInterface.register("sdpa", FusedAttention(attend))


class FusedAttention:
    """Adapts the inputs of an attention function on CUDA, which changes only the rounding."""

    def __init__(self, attend: Callable[..., Any]) -> None:
        self._attend = attend

    def __call__(
        self,
        module: nn.Module,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Attend with queries (B, H, T, D) to keys and values (B, G, T, D)."""
        if query.device.type != "cuda":
            return self._attend(module, query, key, value, *args, **kwargs)
        dtype = query.dtype
        if torch.is_autocast_enabled("cuda"):
            dtype = torch.get_autocast_dtype("cuda")
        if dtype == torch.bfloat16 and is_bfloat16_emulated(str(query.device)):
            inputs = map(_upcast, (query, key, value, *args))
            options = {name: _upcast(option) for name, option in kwargs.items()}
            with torch.autocast("cuda", enabled=False):
                output, weights = self(module, *inputs, **options)
            return output.to(dtype), weights
        num_groups = getattr(module, "num_key_value_groups", 1)
        if num_groups > 1:
            query, key, value = query.to(dtype), key.to(dtype), value.to(dtype)  # as autocast would
        if num_groups == 1 or _can_use_flash_attention(query, key, value):
            return self._attend(module, query, key, value, *args, **kwargs)
        key = _repeat_heads(key, num_groups)
        value = _repeat_heads(value, num_groups)
        return self._attend(_UngroupedModule(module), query, key, value, *args, **kwargs)


class _UngroupedModule:
    """A view of an attention module in which each query head has its own keys and values."""

    num_key_value_groups = 1

    def __init__(self, module: nn.Module) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


def _can_use_flash_attention(query: Tensor, key: Tensor, value: Tensor) -> bool:
    # With a mask, Transformers repeats the heads itself. Only positional arguments are accepted.
    mask = None
    dropout = 0.0
    is_causal = False
    enable_gqa = True
    params = torch.backends.cuda.SDPAParams(query, key, value, mask, dropout, is_causal, enable_gqa)
    return torch.backends.cuda.can_use_flash_attention(params)


def _repeat_heads(states_BGTD: Tensor, num_groups: int) -> Tensor:
    return states_BGTD.unsqueeze(2).expand(-1, -1, num_groups, -1, -1).flatten(1, 2)


def _upcast(value: Any) -> Any:
    return value.float() if torch.is_tensor(value) and value.is_floating_point() else value
