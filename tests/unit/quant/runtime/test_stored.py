"""Quantized models on disk: back as they were, whole or not at all, and damage in one line."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from mlscale.core.errors import UserError
from mlscale.quant.linears import find_linears
from mlscale.quant.runtime.convert import RUNTIMES, quantise_model
from mlscale.quant.runtime.restore import is_quantised, load_quantized, read_tensors
from mlscale.quant.runtime.stored import copy_beside, save_quantised

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    Make = Callable[[str], Any]


def save(folder: Path, model: Any, scheme: str, *, shard_bytes: int = 1 << 30) -> list[str]:
    """Quantize and write a model; calibration says that one feature is an outlier."""
    linears = find_linears(model).linears
    maxima = {}
    for one in linears:
        maxima[one.name] = torch.ones(one.weight.shape[1])
        maxima[one.name][3] = 7.0
    quantise_model(model, linears, scheme, maxima=maxima, divisors={})
    return save_quantised(folder, model, {"scheme": scheme}, shard_bytes=shard_bytes)


@pytest.fixture
def stored(make_model: Make, tmp_path: Path) -> Path:
    save(tmp_path / "model", make_model("llama"), "w8a8")
    return tmp_path / "model"


def outputs(model: Any, ids: torch.Tensor) -> torch.Tensor:
    with torch.inference_mode():
        found: torch.Tensor = model(input_ids=ids)[0]
    return found


@pytest.mark.parametrize("scheme", RUNTIMES)
@pytest.mark.parametrize("name", ["llama", "gpt2", "bert", "bert without a pooler", "albert"])
def test_a_model_comes_back_as_it_was(
    make_model: Make, name: str, scheme: str, tmp_path: Path, ids: torch.Tensor
) -> None:
    model = make_model(name)
    save(tmp_path, model, scheme)
    restored = load_quantized(tmp_path)
    assert type(restored) is type(model)
    assert not restored.training
    assert torch.equal(outputs(restored, ids), outputs(model, ids))
    own, other = restored.state_dict(), model.state_dict()
    assert own.keys() == other.keys()
    for key, tensor in other.items():
        assert torch.equal(own[key], tensor)
    kinds = {tensor.dtype for tensor in own.values() if tensor.is_floating_point()}
    assert kinds <= {torch.float32, torch.float16}  # 16 bit are the weights of outliers
    if hasattr(model, "generate") and name in {"llama", "gpt2"}:
        texts = [one.generate(ids, max_new_tokens=4, do_sample=False) for one in (model, restored)]
        assert torch.equal(*texts)


def test_shards_hold_all_and_stay_small(
    make_model: Make, tmp_path: Path, ids: torch.Tensor
) -> None:
    model = make_model("llama")
    names = save(tmp_path, model, "w8a8", shard_bytes=6_000)
    shards = sorted(tmp_path.glob("quantised-*.safetensors"))
    assert len(shards) > 2
    assert [one.name for one in shards] == [name for name in names if name.endswith("safetensors")]
    assert all(one.stat().st_size < 6_000 + 64 * 50 * 4 for one in shards)
    index = json.loads((tmp_path / "quantised.safetensors.index.json").read_text())
    assert set(index["weight_map"].values()) == {one.name for one in shards}
    assert torch.equal(outputs(load_quantized(tmp_path), ids), outputs(model, ids))


def test_a_model_written_over_another_leaves_nothing_of_it(
    make_model: Make, tmp_path: Path, ids: torch.Tensor
) -> None:
    save(tmp_path, make_model("llama"), "w8a8", shard_bytes=6_000)
    model = make_model("gpt2")
    save(tmp_path, model, "w4-group")
    assert [one.name for one in tmp_path.glob("*safetensors*")] == ["quantised.safetensors"]
    assert torch.equal(outputs(load_quantized(tmp_path), ids), outputs(model, ids))


def test_what_came_in_16_bit_stays_16_bit(make_model: Make, tmp_path: Path) -> None:
    model = make_model("llama")
    model.to(torch.bfloat16).to(torch.float32)
    save(tmp_path, model, "w8a8")
    tensors = load_file(tmp_path / "quantised.safetensors")
    assert tensors["model.embed_tokens.weight"].dtype == torch.bfloat16
    assert tensors["model.layers.0.self_attn.q_proj.codes"].dtype == torch.int8
    assert load_quantized(tmp_path).model.embed_tokens.weight.dtype == torch.float32


def test_tied_tensors_are_stored_once(make_model: Make, tmp_path: Path) -> None:
    save(tmp_path, make_model("gpt2"), "w8a8")
    tensors = load_file(tmp_path / "quantised.safetensors")
    assert [name for name in tensors if name in {"lm_head.weight", "transformer.wte.weight"}] == [
        "transformer.wte.weight"
    ]
    model: Any = load_quantized(tmp_path)
    assert model.lm_head.weight.data_ptr() == model.transformer.wte.weight.data_ptr()


def test_transformers_does_not_take_it_for_a_model_of_floats(stored: Path) -> None:
    with pytest.raises(OSError, match=r"model\.safetensors"):
        AutoModelForCausalLM.from_pretrained(stored, local_files_only=True)


def test_a_loaded_model_is_saved_as_it_was_found(
    stored: Path, tmp_path: Path, ids: torch.Tensor
) -> None:
    model = load_quantized(stored)
    model.save_pretrained(tmp_path / "again")
    assert torch.equal(outputs(load_quantized(tmp_path / "again"), ids), outputs(model, ids))
    with pytest.raises(OSError, match="no file named"):  # and not a model of random matrices
        AutoModelForCausalLM.from_pretrained(tmp_path / "again")
    with pytest.raises(UserError, match="cannot be pushed"):
        model.save_pretrained(tmp_path / "again", push_to_hub=True)


def test_the_folder_of_the_run_does_too(stored: Path, ids: torch.Tensor) -> None:
    assert is_quantised(stored.parent)
    assert is_quantised(stored)
    assert not is_quantised(stored.parent.parent)
    assert torch.equal(
        outputs(load_quantized(stored.parent), ids), outputs(load_quantized(stored), ids)
    )


def test_files_beside_are_copied(tmp_path: Path) -> None:
    source, target = tmp_path / "a", tmp_path / "b"
    source.mkdir()
    target.mkdir()
    for name in ("tokenizer.json", "vocab.txt", "pytorch_model.bin"):
        (source / name).write_text(name)
    assert copy_beside(source, target) == ["tokenizer.json", "vocab.txt"]
    assert (target / "vocab.txt").read_text() == "vocab.txt"
    assert not (target / "pytorch_model.bin").exists()


def error_of(folder: Path) -> str:
    with pytest.raises(UserError) as caught:
        load_quantized(folder)
    assert "\n" not in caught.value.message
    return caught.value.message.replace(str(folder), "FOLDER")


def test_without_a_description_it_is_no_quantized_model(stored: Path) -> None:
    (stored / "mlscale_quant.json").unlink()
    assert error_of(stored) == (
        "FOLDER holds no model that mlscale quantised: it has no mlscale_quant.json"
    )


def describe(folder: Path, **changes: Any) -> None:
    path = folder / "mlscale_quant.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"format": "mlscale.quantised/9"}, "is of the format 'mlscale.quantised/9'"),
        ({"layers": []}, "lacks layers or tied"),
        ({"class": "os.system"}, "has no model 'os.system'"),
        ({"class": "AutoModel"}, "has no model 'AutoModel'"),
        ({"layers": {"model.nowhere": {"kind": "int8"}}}, "whole quantised model"),
        ({"layers": {"model.norm": {"kind": "int9"}}}, "whole quantised model"),
        ({"layers": {}}, "missing or of another shape"),
    ],
)
def test_descriptions_that_are_wrong(stored: Path, changes: dict[str, Any], says: str) -> None:
    describe(stored, **changes)
    assert says in error_of(stored)


def test_tensors_that_are_missing_or_of_another_shape(stored: Path) -> None:
    path = stored / "quantised.safetensors"
    tensors = load_file(path)
    save_file({n: t for n, t in tensors.items() if n != "model.norm.weight"}, path)
    assert "model.norm.weight missing" in error_of(stored)
    save_file(tensors | {"model.norm.weight": torch.ones(3)}, path)
    assert "model.norm.weight missing or of another shape" in error_of(stored)
    name = "model.layers.0.mlp.up_proj.codes"
    save_file({n: t for n, t in tensors.items() if n != name}, path)
    assert name in error_of(stored)


def test_files_that_are_damaged(stored: Path) -> None:
    weights = stored / "quantised.safetensors"
    whole = weights.read_bytes()
    weights.write_bytes(whole[:1000])
    assert "cut short or damaged" in error_of(stored)
    weights.unlink()
    assert "quantised.safetensors is missing" in error_of(stored)
    weights.write_bytes(whole)
    (stored / "config.json").write_text("{")
    assert "config.json cannot be read" in error_of(stored)
    (stored / "mlscale_quant.json").write_text("[]")
    assert "mlscale_quant.json is damaged: not a JSON object" in error_of(stored)


def test_a_config_of_other_sizes(stored: Path) -> None:
    path = stored / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"hidden_size": 16}))
    assert "whole quantised model" in error_of(stored)


def test_shards_cannot_leave_the_folder(make_model: Make, tmp_path: Path) -> None:
    folder = tmp_path / "model"
    save(folder, make_model("llama"), "w8a8", shard_bytes=6_000)
    index = folder / "quantised.safetensors.index.json"
    content = json.loads(index.read_text())
    content["weight_map"] = dict.fromkeys(content["weight_map"], "../outside.safetensors")
    index.write_text(json.dumps(content))
    save_file({"a": torch.ones(1)}, tmp_path / "outside.safetensors")
    with pytest.raises(UserError, match="outside"):
        read_tensors(folder, {})
