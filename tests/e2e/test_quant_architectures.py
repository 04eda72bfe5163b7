"""Every scheme on a range of architectures; each export is reloaded as a user would reload it."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
import torch
import transformers as hf
from matrix import nightly

from mlscale.cli.main import run_command
from mlscale.quant.runtime.restore import load_quantized

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.slow

BASE: dict[str, Any] = {"vocab_size": 96, "hidden_size": 64, "num_hidden_layers": 2}
ENCODER = BASE | {"intermediate_size": 128, "num_attention_heads": 4, "pad_token_id": 0}
DECODER = ENCODER | {"num_key_value_heads": 2, "head_dim": 16}
HYBRID = DECODER | {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_key_head_dim": 16,
    "linear_value_head_dim": 16,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 32,
    "shared_expert_intermediate_size": 64,
}
T5: dict[str, Any] = {
    "vocab_size": 96,
    "d_model": 64,
    "d_kv": 16,
    "d_ff": 96,
    "num_layers": 1,
    "num_heads": 4,
    "decoder_start_token_id": 0,
}
CONFIGS: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("AutoModelForCausalLM", DECODER | {"intermediate_size": 101}),
    "llama4_text": (
        "AutoModelForCausalLM",
        DECODER | {"num_local_experts": 2, "intermediate_size_mlp": 128},
    ),
    "gemma3_text": ("AutoModelForCausalLM", DECODER),
    "qwen3": ("AutoModelForCausalLM", DECODER | {"tie_word_embeddings": True}),
    "qwen3_next": ("AutoModelForCausalLM", HYBRID),
    "mamba": ("AutoModelForCausalLM", BASE | {"state_size": 4}),
    "modernbert": ("AutoModelForMaskedLM", ENCODER),
    "t5": ("AutoModelForSeq2SeqLM", T5),
}
IRREPLACEABLE = {
    "mamba": {"dt_proj"},
}
MAX_ERRORS = {
    "w8a8": 0.05,
    "llm-int8": 0.05,
    "smoothquant": 0.05,
    "w4-group": 0.35,
    "gptq": 0.35,
    "fp8": 0.15,
}
"""Bounds on the median relative logit error of a token; a tie in a router can change a few more."""
CI_SCHEMES = {
    "llama": ("w8a8", "gptq"),
    "llama4_text": ("smoothquant", "w4-group"),
    "gemma3_text": ("smoothquant", "gptq"),
    "qwen3": ("llm-int8", "w4-group"),
    "qwen3_next": ("smoothquant", "w4-group"),
    "mamba": ("w8a8", "gptq"),
    "modernbert": ("llm-int8", "w4-group"),
    "t5": ("w8a8", "gptq"),
}
"""CI runs each architecture with one 8-bit and one 4-bit scheme."""
IDS = torch.randint(3, 96, (2, 24), generator=torch.Generator().manual_seed(0))


def compute_logits(model: Any) -> torch.Tensor:
    extra = {"decoder_input_ids": IDS} if model.config.is_encoder_decoder else {}
    with torch.no_grad():
        logits: torch.Tensor = model(input_ids=IDS, **extra).logits
    return logits


@pytest.fixture(scope="module")
def checkpoint(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Save a tiny model with perturbed norm weights; return its type, directory and logits."""
    auto_class, settings = CONFIGS[request.param]
    torch.manual_seed(0)
    config = hf.AutoConfig.for_model(request.param, **settings)
    model = getattr(hf, auto_class).from_config(config).eval()
    for name, parameter in model.named_parameters():
        if "norm" in name:
            parameter.data += 0.3 * torch.randn_like(parameter)
    directory = tmp_path_factory.mktemp(request.param)
    model.save_pretrained(directory)
    np.save(directory / "ids.npy", np.random.default_rng(0).integers(3, 96, (5, 32)))
    return request.param, directory, compute_logits(model)


@pytest.mark.parametrize(
    ("checkpoint", "scheme"),
    [
        (pytest.param if scheme in CI_SCHEMES[model_type] else nightly)(model_type, scheme)
        for model_type in CONFIGS
        for scheme in MAX_ERRORS
    ],
    indirect=["checkpoint"],
)
def test_quantize_export_reloads_and_matches_the_original(
    checkpoint: Any, scheme: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("compressed_tensors")
    model_type, directory, expected = checkpoint
    if model_type in ("mamba", "modernbert") and scheme in ("w4-group", "gptq"):
        # Older versions cannot load these models with packed weights.
        pytest.importorskip("transformers", minversion="5.23")
    out = tmp_path / "run"
    arguments = [
        "--ckpt",
        directory,
        "--text",
        directory / "ids.npy",
        "--scheme",
        scheme,
        "--out",
        out,
    ]
    arguments += ["--num-sequences", 4, "--num-eval-sequences", 1, "--seq-len", 32]
    assert run_command(["quant", "quantize", *map(str, arguments)]) == 0

    result = json.loads((out / "result.json").read_text())
    tables = result["tables"]
    assert [row["status"] for row in tables["verification"]["loaders"]] == ["passed"] * 2
    assert tables["severe_degradation"] == []
    kept = [row["name"] for row in tables["skipped"] if row["transform"] == "replacement"]
    assert kept == tables["kept"]
    assert {name.split(".")[4] for name in kept} == IRREPLACEABLE.get(model_type, set())
    if scheme == "smoothquant":
        unsmoothed = [row for row in tables["skipped"] if row["transform"] == "smoothing"]
        assert len(unsmoothed) < len(tables["layers"])
        is_folded = result["protocol"]["format"] == "compressed-tensors"
        assert is_folded == (model_type != "llama4_text")

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path))
    auto_class = getattr(hf, CONFIGS[model_type][0])
    for model in (
        auto_class.from_pretrained(str(out / "model"), trust_remote_code=True),
        load_quantized(out),
    ):
        errors = (compute_logits(model) - expected).norm(dim=-1) / expected.norm(dim=-1)
        assert 0 < errors.median() < MAX_ERRORS[scheme]
