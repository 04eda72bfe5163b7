"""How llama.cpp uses a model by default: its sampler, and the pooling of an embedding model."""

from __future__ import annotations

from typing import Any

from mlscale.quant.loading.gguf_header import GgufHeader

SAMPLING_KEYS = {
    "temperature": "general.sampling.temp",
    "top_k": "general.sampling.top_k",
    "top_p": "general.sampling.top_p",
    "min_p": "general.sampling.min_p",
    "repetition_penalty": "general.sampling.penalty_repeat",
}
"""The GGUF key of each setting of a `GenerationConfig`."""
POOLING_ATTRIBUTE = "gguf_pooling_type"
"""Set on an embedding model; holds a value of `gguf.PoolingType`."""


def write_inference_defaults(writer: Any, model: Any) -> None:
    """Add a model's sampling settings and pooling to a `gguf.GGUFWriter`."""
    settings = model.generation_config.to_diff_dict() if model.can_generate() else {}
    for name, key in SAMPLING_KEYS.items():
        if isinstance(value := settings.get(name), int | float):
            if name == "top_k":
                writer.add_int32(key, min(int(value), model.config.vocab_size))
            else:
                writer.add_float32(key, value)
    if (pooling := getattr(model, POOLING_ATTRIBUTE, None)) is not None:
        writer.add_uint32(f"{writer.arch}.pooling_type", pooling)


def restore_inference_defaults(model: Any, header: GgufHeader) -> None:
    """Give a model the sampling settings, stop tokens and pooling of its GGUF file."""
    for name, key in SAMPLING_KEYS.items():
        if isinstance(value := header.metadata.get(key), int | float):
            setattr(model.generation_config, name, value)
            model.generation_config.do_sample = (
                header.metadata.get(SAMPLING_KEYS["temperature"]) != 0
            )
    ids = (header.metadata.get(f"tokenizer.ggml.{role}_token_id") for role in ("eos", "eot", "eom"))
    if len(stop_ids := [index for index in dict.fromkeys(ids) if isinstance(index, int)]) > 1:
        model.generation_config.eos_token_id = stop_ids
    setattr(model, POOLING_ATTRIBUTE, header.metadata.get(f"{header.architecture}.pooling_type"))
