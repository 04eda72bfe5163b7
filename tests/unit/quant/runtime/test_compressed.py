"""Our layers of integers as compressed-tensors has them, against that package where it is."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
import torch
from safetensors.torch import load_file

from mlscale.quant.linears import find_linears
from mlscale.quant.runtime.compressed import METHOD, as_pairs, as_words, in_our_names, settings_of
from mlscale.quant.runtime.convert import quantise_model
from mlscale.quant.runtime.layers import Int4Linear, Int8Linear, packed
from mlscale.quant.runtime.restore import load_quantized
from mlscale.quant.runtime.stored import save_quantised

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    Make = Callable[[str], Any]


def save(folder: Path, model: Any, schemes: dict[str, str]) -> None:
    """Quantize matrices, each by the scheme whose key its name holds, and write the model."""
    for part, scheme in schemes.items():
        linears = [one for one in find_linears(model).linears if part in one.name]
        quantise_model(model, linears, scheme, maxima={}, divisors={})
    save_quantised(folder, model, {"scheme": "w8a8"}, shard_bytes=1 << 30, form=METHOD)


SCHEMES = [{"": "w8a8"}, {"": "w4-group"}, {"mlp": "w4-group", "q_proj": "w8a8"}]


@pytest.mark.parametrize("schemes", SCHEMES)
def test_it_comes_back(
    schemes: dict[str, str], make_model: Make, tmp_path: Path, ids: torch.Tensor
) -> None:
    model = make_model("llama")
    save(tmp_path, model, schemes)
    again = load_quantized(tmp_path)
    assert again.state_dict().keys() == model.state_dict().keys()
    with torch.inference_mode():
        assert torch.equal(again(input_ids=ids).logits, model(input_ids=ids).logits)
    again.save_pretrained(tmp_path / "again")
    first, second = (load_file(one / "model.safetensors") for one in (tmp_path, tmp_path / "again"))
    assert all(torch.equal(first[name], second[name]) for name in first)


def test_eight_codes_are_a_word_the_first_lowest() -> None:
    codes_OI = torch.tensor([[-7, 0, 1, 2, 3, 4, 5, 6, 7]], dtype=torch.int8)
    words = as_words(packed(codes_OI))
    expected = sum(
        (code + 8) << (4 * place) for place, code in enumerate([-7, 0, 1, 2, 3, 4, 5, 6])
    )
    assert (int(words[0, 0]) & 0xFFFFFFFF, words.shape) == (expected, (1, 2))
    assert torch.equal(as_pairs(words)[:, :5], packed(codes_OI))


def test_settings_name_what_is_rounded_and_what_is_not() -> None:
    eight = Int8Linear.rounded(torch.randn(4, 32))
    four = Int4Linear.rounded(torch.randn(4, 32), group=16)
    found = settings_of({"a": eight, "b": four, "c": four}, ["head"])
    assert (found["format"], found["ignore"]) == ("mixed-precision", ["head"])
    first, second = found["config_groups"].values()
    assert (first["targets"], first["weights"]["num_bits"]) == (["a"], 8)
    assert (second["targets"], second["weights"]["group_size"]) == (["Linear"], 16)


@pytest.mark.slow
@pytest.mark.parametrize("schemes", SCHEMES)
@pytest.mark.parametrize("name", ["llama", "bert"])
def test_transformers_loads_it_and_answers_the_same(
    schemes: dict[str, str], name: str, make_model: Make, tmp_path: Path, ids: torch.Tensor
) -> None:
    pytest.importorskip("compressed_tensors")
    from compressed_tensors.quantization import QuantizationConfig

    model = make_model(name)
    if name == "bert":
        schemes = {
            part.replace("mlp", "output").replace("q_proj", "query"): one
            for part, one in schemes.items()
        }
    save(tmp_path, model, schemes)
    settings = json.loads((tmp_path / "config.json").read_text())["quantization_config"]
    QuantizationConfig.model_validate(settings)
    theirs = type(model).from_pretrained(tmp_path)
    with torch.inference_mode():
        expected, found = (one(input_ids=ids)[0] for one in (model, theirs))
    # Their tokens have steps of 2 / 255 of the largest value, ours of 1 / 127
    assert float((found - expected).norm() / expected.norm()) < 0.03
    for module_name, module in model.named_modules():
        if isinstance(module, Int8Linear | Int4Linear):
            weight_OI = theirs.get_submodule(module_name).weight
            torch.testing.assert_close(weight_OI, module.weight, rtol=1e-6, atol=1e-7)


def test_names_of_others_are_left_alone() -> None:
    tensors = {"norm.weight": torch.ones(3), "head.weight": torch.ones(3, 3)}
    assert in_our_names(tensors) == tensors
