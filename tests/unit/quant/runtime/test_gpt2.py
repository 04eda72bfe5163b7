"""GPT-2 written as OPT, which answers the same and comes back as GPT-2."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
import torch
import transformers
from safetensors.torch import load_file

from mlscale.quant.linears import find_linears
from mlscale.quant.loading.dequantize import dequantised
from mlscale.quant.runtime.convert import quantise_model
from mlscale.quant.runtime.gpt2 import has_twin
from mlscale.quant.runtime.restore import load_quantized
from mlscale.quant.runtime.stored import save_quantised

if TYPE_CHECKING:
    from pathlib import Path

KEPT = ("h.0.attn.c_attn", "h.1.mlp.c_proj", "score")
"""Ends of the names of matrices that stay floats."""


def make(name: str, **settings: Any) -> Any:
    """Return a model whose biases matter, too."""
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=50, n_embd=32, n_layer=2, n_head=4, n_positions=64, pad_token_id=0, **settings
    )
    model = getattr(transformers, name)(config)
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.2)
    return model.eval()


@pytest.mark.parametrize("scheme", ["w8a8", "w4-group"])
@pytest.mark.parametrize("name", ["GPT2Model", "GPT2LMHeadModel", "GPT2ForSequenceClassification"])
def test_opt_answers_the_same(name: str, scheme: str, tmp_path: Path, ids: torch.Tensor) -> None:
    model = make(name)
    chosen = [one for one in find_linears(model).linears if not one.name.endswith(KEPT)]
    assert len(chosen) == 6
    quantise_model(model, chosen, scheme, maxima={}, divisors={})
    save_quantised(
        tmp_path, model, {"scheme": scheme}, shard_bytes=1 << 30, form="compressed-tensors"
    )
    with torch.inference_mode():
        expected = model(ids)[0]
        assert torch.equal(load_quantized(tmp_path)(ids)[0], expected)

    # As others read it: its architecture, and its tensors as floats
    settings = json.loads((tmp_path / "config.json").read_text())
    kept = [one.rpartition("layers.")[2] for one in settings.pop("quantization_config")["ignore"]]
    assert set(kept) - {"lm_head", "score"} == {
        "0.self_attn.q_proj",
        "0.self_attn.k_proj",
        "0.self_attn.v_proj",
        "1.fc2",
    }
    twin = getattr(transformers, settings["architectures"][0])(
        transformers.OPTConfig.from_dict(settings)
    )
    floats, _ = dequantised(load_file(tmp_path / "model.safetensors"), tmp_path)
    missing, unexpected = twin.load_state_dict(floats, strict=False)
    assert set(missing) <= {"lm_head.weight"}
    assert not unexpected
    twin.tie_weights()
    with torch.inference_mode():
        found = twin.float().eval()(ids)[0]
    tolerance = 1e-5 if scheme == "w4-group" else 0.05  # tokens are rounded, too
    assert float((found - expected).norm() / expected.norm()) < tolerance


def test_some_have_none(make_model: Any) -> None:
    assert has_twin(make("GPT2LMHeadModel"))
    assert not has_twin(make("GPT2LMHeadModel", scale_attn_by_inverse_layer_idx=True))
    assert not has_twin(make("GPT2DoubleHeadsModel"))
    assert not has_twin(make_model("llama"))
