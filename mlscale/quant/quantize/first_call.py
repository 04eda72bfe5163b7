"""Call a freshly loaded export as its users do first.

Transformers may leave the weights compressed until the model itself is called. `generate` calls the
encoder of Whisper or BART before that, and sentence-transformers bypasses the hook by calling
`forward` directly. A verification that began with `model(...)` would hide both failures.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import torch

from mlscale.core.streaming.tensor import has_lazy_tensors
from mlscale.quant.calibration.examples import (
    DECODER_INPUT_IDS_KEY,
    INPUT_IDS_KEY,
    PER_TOKEN_KEYS,
    SCORED_MASK_KEY,
    ModelInputs,
)
from mlscale.quant.runtime.save import is_sentence_model

NUM_PROMPT_TOKENS = 4
NUM_GENERATED_TOKENS = 2
"""The second token is the first to use the key-value cache."""


def make_first_call(reloaded: Any, model: Any, inputs: ModelInputs) -> str:
    """Call an export in its usual way, and return the name of the method.

    Args:
        reloaded: The export, which has not run since it was loaded.
        model: The quantized model in memory.
        inputs: A batch of the model's inputs.

    Returns:
        "forward" also if nothing was called, because verification continues with a forward pass.
    """
    if has_lazy_tensors(model) or not hasattr(model, "main_input_name"):
        return "forward"
    arguments = {
        name: tensor.to(model.device)
        for name, tensor in inputs.items()
        if name not in (DECODER_INPUT_IDS_KEY, SCORED_MASK_KEY)
    }
    if SCORED_MASK_KEY not in inputs:  # the prompt of an image has a token for each patch
        arguments |= {
            name: tensor[:, :NUM_PROMPT_TOKENS]
            for name, tensor in arguments.items()
            if name in PER_TOKEN_KEYS
        }
    if INPUT_IDS_KEY in arguments:
        arguments["attention_mask"] = torch.ones_like(arguments[INPUT_IDS_KEY])

    def call(instance: Any) -> str:
        if instance.can_generate():
            instance.generate(**arguments, max_new_tokens=NUM_GENERATED_TOKENS)
            return "generate"
        if is_sentence_model(instance):
            instance.forward(**arguments)
        return "forward"

    gpus = [model.device] if model.device.type == "cuda" else []
    with torch.no_grad(), torch.random.fork_rng(devices=gpus):
        try:
            return call(reloaded)
        except Exception:
            if _works_in_memory(call, model, reloaded):
                raise
    return "forward"  # the call needs other arguments, whatever the export


def _works_in_memory(call: Callable[[Any], str], model: Any, reloaded: Any) -> bool:
    """Return whether a call succeeds on the model, with the generation settings of its export."""
    twin = copy.copy(model)
    if reloaded.can_generate():
        twin.generation_config = reloaded.generation_config
    try:
        call(twin)
    except Exception:  # noqa: BLE001 - a model can raise anything
        return False
    return True
