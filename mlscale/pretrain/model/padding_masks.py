"""Attention masks of padded batches that Transformers builds without waiting for the device."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from transformers.masking_utils import ALL_MASK_ATTENTION_FUNCTIONS


@contextlib.contextmanager
def assume_padding(device: str | torch.device) -> Iterator[None]:
    """On an accelerator, keep Transformers from reading a mask to see whether it can be omitted."""
    if torch.device(device).type == "cpu":
        yield
        return
    builders: Any = ALL_MASK_ATTENTION_FUNCTIONS
    build_mask = builders["sdpa"]

    def build_mask_always(*args: Any, **kwargs: Any) -> Any:
        if kwargs.get("attention_mask") is not None:
            kwargs |= {"allow_is_causal_skip": False, "allow_is_bidirectional_skip": False}
        return build_mask(*args, **kwargs)

    builders["sdpa"] = build_mask_always
    try:
        yield
    finally:
        del builders["sdpa"]  # this removes only the override
