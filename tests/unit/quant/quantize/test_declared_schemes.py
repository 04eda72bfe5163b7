"""A scheme that is only declared must be exported as declared."""

import dataclasses
import json

import pytest
import torch
from safetensors.torch import load_file
from transformers import LlamaConfig, LlamaForCausalLM

from mlscale.quant.runtime.convert import make_quantized_linear
from mlscale.quant.schemes import declarations

LAYER = "model.layers.0.mlp.down_proj"


@pytest.mark.parametrize(
    "declared", [declarations.W4_GROUP, declarations.GPTQ], ids=["rtn", "gptq"]
)
def test_export_has_the_declared_group_size(declared, run_quantize, monkeypatch):
    changed = dataclasses.replace(declared, group_size=128)
    monkeypatch.setitem(declarations.EXPORT_SCHEMES, declared.name, changed)
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_attention_heads": 4}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=40, num_hidden_layers=1, **sizes))

    _, run = run_quantize(model=model, scheme=declared.name)

    directory = run.path / "model"
    config = json.loads((directory / "config.json").read_text())["quantization_config"]
    (group,) = config["config_groups"].values()
    assert group["weights"]["group_size"] == 128
    scales = load_file(directory / "model.safetensors")[f"{LAYER}.weight_scale"]
    assert scales.shape == (128, 256 // 128)


def test_layer_of_a_new_scheme_follows_from_its_declaration(monkeypatch):
    declared = dataclasses.replace(declarations.W4_GROUP, name="w4-g128", group_size=128)
    monkeypatch.setitem(declarations.EXPORT_SCHEMES, declared.name, declared)
    layer = make_quantized_linear("w4-g128", torch.randn(4, 256))
    assert layer.describe() == {"kind": "int4 grouped", "in": 256, "out": 4, "group": 128}


@pytest.mark.parametrize(
    "fields", [{"bits": 3}, {"group_size": 32}, {"input_scale": "tensor"}, {"rotates": True}]
)
def test_declaration_without_a_layer_is_rejected(fields, monkeypatch):
    declared = dataclasses.replace(declarations.W8A8, name="new", **fields)
    monkeypatch.setitem(declarations.EXPORT_SCHEMES, declared.name, declared)
    with pytest.raises(ValueError, match="no layer implements"):
        make_quantized_linear("new", torch.randn(4, 64))
