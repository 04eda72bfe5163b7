"""Which model configs llama.cpp can run, and their hyperparameters as GGUF metadata.

llama.cpp hardcodes each architecture's activation function, attention scale and attention mask, so
a config that changes one of them would load without an error and compute something else.

Source: `src/models/{llama,qwen2,qwen3,gpt2}.cpp` and `src/llama-context.cpp` of llama.cpp.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.quant.calibration.sampling import is_causal_lm
from mlscale.quant.loading.checkpoint import is_backbone
from mlscale.quant.loading.gguf_config import compute_yarn_attention_factor

GGUF_ARCHITECTURES = {
    "llama": "llama",
    "mistral": "llama",
    "qwen2": "qwen2",
    "qwen3": "qwen3",
    "gpt2": "gpt2",
}
"""llama.cpp's architecture name for each transformers model type."""
USE_OTHER_FORMAT_HINT = "use --format compressed-tensors or --format mlscale"
SILU_NAMES = ("silu", "swish")
TANH_GELU_NAMES = (
    "gelu_new",
    "gelu_fast",
    "gelu_accurate",
    "gelu_pytorch_tanh",
    "gelu_python_tanh",
)
EXACT_GELU_NAMES = ("gelu", "gelu_python")
REQUIRED_GPT2_SETTINGS = {
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "add_cross_attention": False,
}
REQUIRED_YARN_SETTINGS = {"beta_fast": 32, "beta_slow": 1, "truncate": True}
MIN_CONTEXT_LENGTH = 1024
"""The smallest sliding window that is exported by limiting the context length to the window."""


def is_decoder_backbone(model: Any) -> bool:
    """Return whether a model is a causal language model without its head, such as `Qwen3Model`."""
    if not is_backbone(model) or model.config.is_encoder_decoder:
        return False
    import transformers

    # BERT and its relatives have classes for both kinds of language modeling.
    is_encoder = type(model.config) in transformers.MODEL_FOR_MASKED_LM_MAPPING
    return type(model.config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING and not is_encoder


def check_decoder(model: Any) -> None:
    """Reject a model that not even a template allows to export.

    Raises:
        UserError: The model is neither a causal language model nor the backbone of one.
    """
    is_language_model = is_causal_lm(model) and model.get_output_embeddings() is not None
    if not is_language_model and not is_decoder_backbone(model):
        raise UserError(
            f"GGUF export does not support {type(model).__name__}",
            "it supports causal language models and their backbones; omit --format gguf for "
            "other models",
        )


def check_architecture(model: Any) -> list[str]:
    """Check that llama.cpp computes the same function as the model, and return notes.

    Raises:
        UserError: The architecture or one of its settings is not supported.
    """
    config = model.config
    check_decoder(model)
    if config.model_type not in GGUF_ARCHITECTURES:
        raise UserError(
            f"GGUF export does not support {type(model).__name__} without --gguf-template",
            "write a template with llama.cpp's `convert_hf_to_gguf.py MODEL_DIR --outtype bf16 "
            "--outfile template.gguf`, or pass a published 16-bit file of this model as "
            f"hf:OWNER/REPOSITORY:FILE.gguf; only {', '.join(GGUF_ARCHITECTURES)} need none",
        )
    if getattr(config, "is_causal", True) is False:
        raise _unsupported_setting_error("is_causal=False")
    if config.model_type == "gpt2":
        return _check_gpt2(config)
    if config.hidden_act not in SILU_NAMES:
        raise _unsupported_setting_error(f"hidden_act={config.hidden_act!r}")
    if config.model_type == "qwen3" and config.attention_bias:
        raise _unsupported_setting_error("attention_bias=True in Qwen3")
    attention_width = _get_head_dim(config) * config.num_attention_heads
    if config.model_type == "qwen2" and attention_width != config.hidden_size:
        raise _unsupported_setting_error(
            "a head_dim other than hidden_size / num_attention_heads in Qwen2"
        )
    _check_rope(config)
    return _check_sliding_window(config)


def uses_exact_gelu(config: Any) -> bool:
    """Return whether the model uses the erf GELU, which llama.cpp approximates with tanh."""
    return config.model_type == "gpt2" and config.activation_function in EXACT_GELU_NAMES


def get_context_length(config: Any) -> int:
    """Return the context length for the GGUF file, limited to the sliding window if any."""
    window = getattr(config, "sliding_window", None)
    if config.model_type in ("qwen2", "qwen3"):
        has_window = "sliding_attention" in config.layer_types
    else:
        has_window = config.model_type == "mistral"
    length: int = config.max_position_embeddings
    return min(length, window) if has_window and window else length


def write_hyperparameters(writer: Any, model: Any) -> None:
    """Add the model's hyperparameters to a `gguf.GGUFWriter`."""
    config = model.config
    writer.add_block_count(config.num_hidden_layers)
    writer.add_context_length(get_context_length(config))
    writer.add_embedding_length(config.hidden_size)
    writer.add_head_count(config.num_attention_heads)
    writer.add_vocab_size(config.vocab_size)
    if config.model_type == "gpt2":
        writer.add_feed_forward_length(config.n_inner or 4 * config.hidden_size)
        writer.add_layer_norm_eps(config.layer_norm_epsilon)
        return
    head_dim = _get_head_dim(config)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_key_length(head_dim)
    writer.add_value_length(head_dim)
    writer.add_rope_dimension_count(head_dim)
    writer.add_rope_freq_base(float(config.rope_parameters["rope_theta"]))
    _write_rope_scaling(writer, model)


def compute_rope_factors(model: Any) -> Tensor | None:
    """Compute the divisor of each RoPE frequency. Return None if the model needs no divisors."""
    config = model.config
    if config.model_type == "gpt2" or _get_rope_type(config) not in ("llama3", "longrope"):
        return None
    rotary = model.base_model.rotary_emb
    unscaled, _ = rotary.compute_default_rope_parameters(config)
    factors: Tensor = unscaled / rotary.inv_freq.to("cpu", torch.float32)
    return factors


def _unsupported_setting_error(setting: str) -> UserError:
    return UserError(f"GGUF export does not support {setting}", USE_OTHER_FORMAT_HINT)


def _get_head_dim(config: Any) -> int:
    return int(getattr(config, "head_dim", 0) or config.hidden_size // config.num_attention_heads)


def _get_rope_type(config: Any) -> str:
    return str(config.rope_parameters.get("rope_type", "default"))


def _get_rope_factor(config: Any) -> float:
    rope = config.rope_parameters
    factor = rope.get("factor")
    return float(
        factor or config.max_position_embeddings / rope["original_max_position_embeddings"]
    )


def _check_gpt2(config: Any) -> list[str]:
    for name, required in REQUIRED_GPT2_SETTINGS.items():
        if getattr(config, name, required) != required:
            raise _unsupported_setting_error(f"{name}={getattr(config, name)}")
    if uses_exact_gelu(config):
        return ["llama.cpp computes this model's GELU with the tanh approximation (error < 0.0005)"]
    if config.activation_function not in TANH_GELU_NAMES:
        raise _unsupported_setting_error(f"activation_function={config.activation_function!r}")
    return []


def _check_rope(config: Any) -> None:
    rope = config.rope_parameters
    rope_type = _get_rope_type(config)
    if rope.get("partial_rotary_factor") not in (None, 1):
        raise _unsupported_setting_error(f"partial_rotary_factor={rope['partial_rotary_factor']}")
    if rope_type == "yarn":
        for name, required in REQUIRED_YARN_SETTINGS.items():
            if rope.get(name) not in (None, required):
                raise _unsupported_setting_error(f"YaRN with {name}={rope[name]}")
        if _get_rope_factor(config) < 1:
            raise _unsupported_setting_error("YaRN with a factor below 1")
    elif rope_type not in ("default", "linear"):
        is_static = rope_type == "llama3" or (
            rope_type == "longrope"
            and rope["short_factor"] == rope["long_factor"]
            and rope.get("attention_factor") == 1
        )
        # Only the llama architecture reads per-frequency factors.
        if not is_static or GGUF_ARCHITECTURES[config.model_type] != "llama":
            raise _unsupported_setting_error(
                f"rope_type={rope_type!r} in {config.model_type} models"
            )


def _check_sliding_window(config: Any) -> list[str]:
    context_length = get_context_length(config)
    if context_length == config.max_position_embeddings:
        return []
    if context_length < MIN_CONTEXT_LENGTH:
        raise _unsupported_setting_error(
            f"sliding-window attention (sliding_window={context_length})"
        )
    return [
        f"llama.cpp has no sliding-window attention for {config.model_type} models, so the GGUF "
        f"file's context length is the window, {context_length:,} tokens, instead of "
        f"{config.max_position_embeddings:,}"
    ]


def _write_rope_scaling(writer: Any, model: Any) -> None:
    import gguf

    config = model.config
    rope_type = _get_rope_type(config)
    if rope_type not in ("linear", "yarn"):
        return
    factor = _get_rope_factor(config)
    writer.add_rope_scaling_type(gguf.RopeScalingType(rope_type))
    writer.add_rope_scaling_factor(factor)
    if rope_type == "yarn":
        original_length = config.rope_parameters["original_max_position_embeddings"]
        writer.add_rope_scaling_orig_ctx_len(original_length)
        # llama.cpp multiplies the stored value by the default attention factor.
        scaling = model.base_model.rotary_emb.attention_scaling
        relative_scaling = scaling / compute_yarn_attention_factor(factor)
        if not math.isclose(relative_scaling, 1, rel_tol=1e-6):
            writer.add_rope_scaling_attn_factors(relative_scaling)
