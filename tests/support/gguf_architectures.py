"""Tiny random checkpoints of architectures that llama.cpp's converter supports."""

from __future__ import annotations

import copy
import json
import math
import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
import transformers
from gguf_sources import BOS, EOS, UNK, VOCAB_SIZE, make_backend, save_tokenizer
from tokenizers import decoders

if TYPE_CHECKING:
    from pathlib import Path

WIDTH = 256
CONTEXT_LENGTH = 1024
# The scale of a residual branch's output, relative to the embedding.
BRANCH_SCALE = 0.4
LOGIT_STD = 1.5
# The component of a token's embedding along the direction of each of its experts.
ROUTING_MARGIN = 6.0
ROUTER_PATTERN = re.compile(r"\.(gate|router|router\.layer|router\.proj)\.weight$")
OUTPUT_PATTERN = re.compile(
    r"\.(o_proj|out_proj|down_proj|c_proj|w2|dense|dense_4h_to_h|output_linear)\b"
)
FINAL_NORM_PATTERN = re.compile(r"\D*\.(norm|norm_f|ln_f|final_layer_?norm|embedding_norm)\.weight")


@dataclass(frozen=True)
class Architecture:
    """The configuration of a tiny model.

    Attributes:
        model_type: The Transformers model type.
        gguf_name: The value of `general.architecture` in the converted file.
        settings: Arguments of the text model's config.
        tied: Whether the output head shares the embedding's weight.
        vision: Arguments of the vision tower's config, if there is one.
        legacy_keys: Entries of published config files that the converter reads, but that
            Transformers no longer writes.
        duplicate_layers: Whether the last layer is a copy of the first.
    """

    model_type: str
    gguf_name: str
    settings: dict[str, Any]
    tied: bool = False
    vision: dict[str, Any] | None = None
    legacy_keys: dict[str, Any] = field(default_factory=dict)
    duplicate_layers: bool = False


_BASE: dict[str, Any] = {
    "hidden_size": WIDTH,
    "intermediate_size": 512,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": CONTEXT_LENGTH,
}
_DENSE = _BASE | {"num_key_value_heads": 2, "head_dim": 64}
_MOE = _DENSE | {"intermediate_size": 256, "num_experts_per_tok": 2}
_MIXTRAL = _MOE | {"num_local_experts": 4}
_QWEN_MOE = _MOE | {"num_experts": 4, "moe_intermediate_size": 256}
_SHARED_MOE = _QWEN_MOE | {"shared_expert_intermediate_size": 256}
_BIASED_MOE = {
    "n_routed_experts": 6,
    "num_experts_per_tok": 3,
    "moe_intermediate_size": 256,
    "first_k_dense_replace": 1,
    "n_group": 1,
    "topk_group": 1,
    "routed_scaling_factor": 1.5,
    "num_nextn_predict_layers": 0,
}
_LATENT_ATTENTION = {
    "num_key_value_heads": 4,
    "q_lora_rank": 256,
    "kv_lora_rank": 256,
    "qk_nope_head_dim": 64,
    "qk_rope_head_dim": 32,
    "v_head_dim": 64,
}
_SLIDING = {"sliding_window": 16, "layer_types": ["sliding_attention", "full_attention"]}
_GEMMA2 = _DENSE | {"sliding_window": 16, "query_pre_attn_scalar": 64}
# llama.cpp assumes that every sixth layer has full attention.
_GEMMA3 = _GEMMA2 | {
    "num_hidden_layers": 6,
    "intermediate_size": 256,
    "rope_parameters": {
        "sliding_attention": {"rope_type": "default", "rope_theta": 1e4},
        "full_attention": {"rope_type": "linear", "rope_theta": 1e6, "factor": 8.0},
    },
}
# llama.cpp assumes full attention in every fifth layer, ten sparse layers, and KV sharing from
# layer 20 on.
_GEMMA3N = _DENSE | {
    "num_hidden_layers": 5,
    "intermediate_size": 256,
    "sliding_window": 16,
    "num_kv_shared_layers": 0,
    "activation_sparsity_pattern": [0.95] * 5,
}
_GEMMA4 = _DENSE | _SLIDING | {"global_head_dim": 128, "final_logit_softcapping": 30.0}
_GEMMA4_DENSE = _GEMMA4 | {
    "num_hidden_layers": 4,
    "layer_types": ["sliding_attention", "full_attention"] * 2,
    "intermediate_size": 256,
    "num_kv_shared_layers": 2,
    "use_double_wide_mlp": True,
}
_GEMMA4_MOE = _GEMMA4 | {
    "hidden_size_per_layer_input": 0,
    "enable_moe_block": True,
    "num_experts": 4,
    "top_k_experts": 2,
    "moe_intermediate_size": 256,
    "attention_k_eq_v": True,
    "num_global_key_value_heads": 1,
}
# With more value heads than key heads, the converter reorders the heads of Qwen3.5.
_DELTA_NET = {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_key_head_dim": 64,
    "linear_value_head_dim": 64,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
}
_DELTA_NET_KEYS = {"full_attention_interval": 2}
_QWEN35 = _DELTA_NET | {
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 1e4,
        "partial_rotary_factor": 0.25,
        "mrope_section": [3, 3, 2],
        "mrope_interleaved": True,
    }
}
_MAMBA2 = {"mamba_n_heads": 8, "mamba_d_head": 64, "mamba_d_state": 16, "mamba_chunk_size": 16}
_GRANITE = _MIXTRAL | {
    "embedding_multiplier": 1.5,
    "attention_multiplier": 0.1,
    "residual_multiplier": 0.8,
    "logits_scaling": 1.25,
}
_GRANITE4 = (
    _GRANITE | _MAMBA2 | {"layer_types": ["mamba", "attention"], "shared_intermediate_size": 256}
)
_FALCON_H1 = _MAMBA2 | {
    "mamba_d_ssm": 512,
    "mamba_rms_norm": True,
    "mamba_norm_before_gate": False,
    "embedding_multiplier": 1.3,
    "lm_head_multiplier": 0.9,
    "key_multiplier": 0.7,
    "attention_in_multiplier": 1.1,
    "attention_out_multiplier": 0.85,
    "ssm_in_multiplier": 1.2,
    "ssm_out_multiplier": 0.8,
    "mlp_multipliers": [0.9, 1.15],
    "ssm_multipliers": [0.7, 0.8, 0.9, 1.1, 1.2],
}
_LFM2 = _DENSE | {"layer_types": ["conv", "full_attention"], "block_auto_adjust_ff_dim": False}
# Every fourth layer of SmolLM3, OLMo 3 and Llama 4 has a different kind of attention.
_FOUR_LAYERS = _DENSE | {"num_hidden_layers": 4, "intermediate_size": 256}
_LLAMA4 = _FOUR_LAYERS | {
    "num_local_experts": 4,
    "intermediate_size_mlp": 256,
    "interleave_moe_layer_step": 2,
}
# AutoConfig removes a top-level `rotary_pct`. It ignores `lm_config`, which the converter merges.
_NEOX_KEYS = {"lm_config": {"rotary_pct": 0.25}}
_GPT2 = {"n_embd": WIDTH, "n_layer": 2, "n_head": 4, "n_positions": CONTEXT_LENGTH}
_VISION = {"hidden_size": 32, "intermediate_size": 64, "patch_size": 4}
_SIGLIP = _VISION | {
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "image_size": 64,
    "vision_use_head": False,
}
_QWEN_VISION = _VISION | {"depth": 1, "num_heads": 2, "out_hidden_size": WIDTH}

ARCHITECTURES = {
    "llama": Architecture("llama", "llama", _DENSE),
    "llama_duplicated": Architecture("llama", "llama", _DENSE, tied=True, duplicate_layers=True),
    "llama4": Architecture("llama4_text", "llama4", _LLAMA4),
    "mixtral": Architecture("mixtral", "llama", _MIXTRAL),
    "smollm3": Architecture("smollm3", "smollm3", _FOUR_LAYERS, tied=True),
    "phi3": Architecture(
        "phi3", "phi3", _DENSE | {"original_max_position_embeddings": CONTEXT_LENGTH}
    ),
    "gemma2": Architecture("gemma2", "gemma2", _GEMMA2, tied=True),
    "gemma3": Architecture("gemma3_text", "gemma3", _GEMMA3, tied=True),
    "gemma3_vision": Architecture("gemma3", "gemma3", _GEMMA3, tied=True, vision=_SIGLIP),
    "gemma3n": Architecture("gemma3n_text", "gemma3n", _GEMMA3N, tied=True),
    "gemma4": Architecture("gemma4_text", "gemma4", _GEMMA4_DENSE, tied=True),
    "gemma4_moe": Architecture("gemma4_text", "gemma4", _GEMMA4_MOE, tied=True),
    "qwen2_moe": Architecture("qwen2_moe", "qwen2moe", _SHARED_MOE),
    "qwen3": Architecture("qwen3", "qwen3", _DENSE, tied=True),
    "qwen3_moe": Architecture(
        "qwen3_moe", "qwen3moe", _QWEN_MOE | {"num_experts": 8, "norm_topk_prob": True}
    ),
    "qwen3_next": Architecture(
        "qwen3_next", "qwen3next", _SHARED_MOE | _DELTA_NET, legacy_keys=_DELTA_NET_KEYS
    ),
    "qwen3_5": Architecture(
        "qwen3_5_text", "qwen35", _DENSE | _QWEN35, tied=True, legacy_keys=_DELTA_NET_KEYS
    ),
    "qwen3_5_vision": Architecture(
        "qwen3_5", "qwen35", _DENSE | _QWEN35, vision=_QWEN_VISION, legacy_keys=_DELTA_NET_KEYS
    ),
    "qwen3_5_moe": Architecture(
        "qwen3_5_moe_text", "qwen35moe", _SHARED_MOE | _QWEN35, legacy_keys=_DELTA_NET_KEYS
    ),
    "deepseek_v3": Architecture(
        "deepseek_v3",
        "deepseek2",
        _BASE | _BIASED_MOE | _LATENT_ATTENTION,
        legacy_keys={"scoring_func": "sigmoid"},
    ),
    "glm4_moe": Architecture(
        "glm4_moe", "glm4moe", _DENSE | _BIASED_MOE | {"attention_bias": True, "use_qk_norm": True}
    ),
    "gpt_oss": Architecture(
        "gpt_oss", "gpt-oss", _MIXTRAL | _SLIDING | {"max_position_embeddings": 131072}
    ),
    "granite_moe": Architecture("granitemoe", "granitemoe", _GRANITE, tied=True),
    "granite4": Architecture(
        "granitemoehybrid",
        "granitehybrid",
        _GRANITE4,
        tied=True,
        legacy_keys={"layer_types": ["mamba", "attention"]},
    ),
    "falcon_h1": Architecture("falcon_h1", "falcon-h1", _DENSE | _FALCON_H1),
    "lfm2": Architecture("lfm2", "lfm2", _LFM2, tied=True, legacy_keys={"block_ff_dim": 512}),
    "mamba": Architecture(
        "mamba", "mamba", {"hidden_size": WIDTH, "num_hidden_layers": 2}, tied=True
    ),
    "olmo3": Architecture("olmo3", "olmo2", _FOUR_LAYERS | {"sliding_window": 16}),
    "olmoe": Architecture("olmoe", "olmoe", _MOE | {"num_experts": 4, "num_key_value_heads": 4}),
    "cohere": Architecture("cohere", "command-r", _DENSE | {"logit_scale": 0.8}, tied=True),
    "starcoder2": Architecture("starcoder2", "starcoder2", _DENSE, tied=True),
    "gpt_neox": Architecture("gpt_neox", "gptneox", _BASE, legacy_keys=_NEOX_KEYS),
    "gpt2": Architecture("gpt2", "gpt2", _GPT2, tied=True, legacy_keys={"n_ctx": CONTEXT_LENGTH}),
}


def save_tiny_checkpoint(name: str, directory: Path) -> Path:
    """Save a seeded bfloat16 model of `ARCHITECTURES` with a tokenizer, and return `directory`."""
    architecture = ARCHITECTURES[name]
    # AutoTokenizer imposes these pre-tokenizers on some Qwen models, whatever the file contains.
    backend = make_backend("qwen35" if name.startswith("qwen3_5") else "qwen2")
    backend.decoder = decoders.ByteLevel()
    tokenizer = save_tokenizer(backend, directory, unk_token="<unk>", pad_token="<unk>")
    # The Gemma 3 converter would drop most padding rows. With a vocabulary size that is not a
    # multiple of four, llama-results aborts at some sequence lengths.
    vocab_size = 4 * math.ceil(len(tokenizer) / 4) if name.startswith("gemma") else VOCAB_SIZE
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.default_generator.manual_seed(0)
        model = _build_model(architecture, vocab_size)
        _randomize_weights(model)
        _separate_experts(model)
        _scale_embedding_and_logits(model, architecture.tied)
    if architecture.duplicate_layers:
        model.model.layers[-1].load_state_dict(model.model.layers[0].state_dict())
    model.to(torch.bfloat16).save_pretrained(directory)
    config_path = directory / "config.json"
    config = json.loads(config_path.read_text())
    config.get("text_config", config).update(architecture.legacy_keys)
    config_path.write_text(json.dumps(config, indent=2))
    return directory


def _build_model(architecture: Architecture, vocab_size: int) -> Any:
    settings = copy.deepcopy(architecture.settings)
    settings |= {"bos_token_id": BOS, "eos_token_id": EOS, "pad_token_id": UNK}
    settings |= {"vocab_size": vocab_size, "tie_word_embeddings": architecture.tied}
    if architecture.gguf_name in ("gemma3n", "gemma4"):
        settings["vocab_size_per_layer_input"] = vocab_size
    auto_class: Any = transformers.AutoModelForCausalLM
    if architecture.vision is not None:
        auto_class = transformers.AutoModelForImageTextToText
        settings = {
            "text_config": settings,
            "vision_config": dict(architecture.vision),
            "tie_word_embeddings": architecture.tied,
        }
    config = transformers.AutoConfig.for_model(architecture.model_type, **settings)
    return auto_class.from_config(config)


def _randomize_weights(model: Any) -> None:
    """Sample every stored tensor so that each residual branch is smaller than the embedding."""
    tensors = model.state_dict()
    has_post_norms = any("post_feedforward_layernorm" in name for name in tensors)
    # These models do not divide attention scores by the square root of the head size.
    has_unscaled_attention = model.config.model_type in ("gemma3n_text", "gemma4_text")
    for name, tensor in tensors.items():
        if name.endswith(("A_log", "dt_bias", "dt_proj.bias")):
            tensor.normal_(-1.0, 0.3)  # Recurrent states decay over about ten tokens.
        elif name.endswith("bias"):
            tensor.normal_(0.0, 0.05)
        elif name.endswith(("sinks", "correct_output_scale")):
            tensor.normal_(1.0, 0.3)
        elif tensor.dim() > 1:
            is_transposed = model.config.model_type == "gpt2"
            fan_in = tensor.shape[0 if is_transposed else -1]
            scale = BRANCH_SCALE if OUTPUT_PATTERN.search(name) or "_coefs" in name else 1.0
            tensor.normal_(0.0, scale * fan_in**-0.5)
        elif not FINAL_NORM_PATTERN.fullmatch(name):
            gain = 1.0
            if has_post_norms and ".post_" in name:
                gain = BRANCH_SCALE
            elif has_unscaled_attention and (".q_norm." in name or ".k_norm." in name):
                gain = len(tensor) ** -0.25
            elif name.endswith("router.scale"):
                gain = WIDTH**0.5
            _sample_gain(tensor, gain)
    model.get_input_embeddings().weight.normal_()


def _sample_gain(weight: torch.Tensor, mean: torch.Tensor | float) -> None:
    # A norm that is initialized to zero multiplies by 1 + weight.
    offset = 0.0 if weight.any() else 1.0
    weight.normal_(1.0, 0.1).mul_(mean).sub_(offset)


def _separate_experts(model: Any) -> None:
    """Assign experts to each token by a margin that rounding errors cannot overcome.

    Every router reads the same orthogonal directions, in its own order and with its own noise.
    A token's embedding has a component along as many of them as there are active experts.
    """
    tensors = model.state_dict()
    routers = [tensor for name, tensor in tensors.items() if ROUTER_PATTERN.search(name)]
    if not routers:
        return
    biases = [tensor for name, tensor in tensors.items() if "e_score_correction_bias" in name]
    num_experts = len(routers[0])
    top_k = getattr(model.config, "top_k_experts", None) or model.config.num_experts_per_tok
    directions_ED = torch.linalg.qr(torch.randn(WIDTH, num_experts)).Q.T
    for index, router_ED in enumerate(routers):
        order_E = torch.randperm(num_experts)
        router_ED.mul_(0.05).add_(directions_ED[order_E], alpha=0.3)
        if biases:
            # This bias only affects the selection, so it makes one expert always active.
            biases[index].mul_(0.2).add_(order_E == num_experts - 1)
    embedding_VD = model.get_input_embeddings().weight
    num_fixed = 1 if biases else 0
    scores_VE = torch.rand(len(embedding_VD), num_experts - num_fixed)
    experts_VK = scores_VE.topk(top_k - num_fixed).indices
    embedding_VD -= embedding_VD @ directions_ED.T @ directions_ED
    embedding_VD += ROUTING_MARGIN * directions_ED[experts_VK].sum(1)


def _scale_embedding_and_logits(model: Any, tied: bool) -> None:
    embedding = model.get_input_embeddings()
    embedding.weight.div_(getattr(embedding, "embed_scale", 1.0))
    gain = LOGIT_STD / model.get_output_embeddings().weight.norm(dim=1).mean()
    if tied:
        # Without random signs, a tied head would predict the input token with certainty.
        gain = gain * (torch.randperm(WIDTH) % 2 * 2 - 1)
    for name, param in model.named_parameters():
        if FINAL_NORM_PATTERN.fullmatch(name):
            _sample_gain(param, gain if len(param) == WIDTH else 1.0)
