"""Fault injection: a corrupted export fails the run and leaves no model behind."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Any

import pytest
from safetensors.torch import load_file, save_file
from transformers import dynamic_module_utils

from mlscale.core.errors import WorkFailed
from mlscale.quant.quantize import export
from mlscale.quant.runtime import gpt2

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    import torch

    Quantize = Callable[..., tuple[Any, Any]]
    Fault = Callable[[Path], object]

UP, DOWN = "model.layers.1.mlp.up_proj", "model.layers.1.mlp.down_proj"


def edit_tensor(name: str, change: Callable[[torch.Tensor], object] | None) -> Fault:
    """Return a fault that modifies a stored tensor in place, or deletes it."""

    def inject(folder: Path) -> None:
        (path,) = folder.glob("*.safetensors")
        tensors = {key: tensor.clone() for key, tensor in load_file(path).items()}
        if change is None:
            del tensors[name]
        else:
            change(tensors[name])
        save_file(tensors, path, metadata={"format": "pt"})

    return inject


def edit_config(change: Callable[[dict[str, Any]], object]) -> Fault:
    def inject(folder: Path) -> None:
        settings = json.loads((folder / "config.json").read_text())
        change(settings)
        (folder / "config.json").write_text(json.dumps(settings))

    return inject


def edit_code(old: str, new: str) -> Fault:
    def inject(folder: Path) -> None:
        path = folder / "modeling_quantised.py"
        path.write_text(path.read_text().replace(old, new))

    return inject


def flip_lowest_bit(tensor: torch.Tensor) -> None:
    tensor[0, 0] ^= 1


def use_4_bit_activations(settings: dict[str, Any]) -> None:
    settings["quantization_config"]["config_groups"]["group_0"]["input_activations"]["num_bits"] = 4


CT, OWN = {"format": "compressed-tensors"}, {"format": "mlscale"}
FAULTS: dict[str, tuple[dict[str, Any], Fault, str]] = {
    "one int8 code": (CT, edit_tensor(f"{UP}.weight", flip_lowest_bit), f"{UP}.weight"),
    "one int4 code": (
        CT | {"scheme": "w4-group"},
        edit_tensor(f"{UP}.weight_packed", flip_lowest_bit),
        UP,
    ),
    "scale": (CT, edit_tensor(f"{UP}.weight_scale", lambda scale: scale.mul_(1.01)), UP),
    "missing norm": (
        CT | {"scheme": "smoothquant"},
        edit_tensor("model.layers.0.input_layernorm.weight", None),
        "input_layernorm.weight",
    ),
    "one embedding value": (
        CT,
        edit_tensor("model.embed_tokens.weight", lambda table: table[39, 0].add_(1)),
        "embed",
    ),
    "rope base": (
        CT | {"check_sequences": 0},
        edit_config(lambda settings: settings["rope_parameters"].update(rope_theta=20000.0)),
        "its output has relative error",
    ),
    "activation bits": (CT, edit_config(use_4_bit_activations), "the output of model.layers"),
    "ignore list": (
        CT,
        edit_config(lambda settings: settings["quantization_config"].update(ignore=[])),
        "load",
    ),
    "truncated file": (
        CT,
        lambda folder: (folder / "model.safetensors").write_bytes(b"0"),
        "does not load",
    ),
    "OPT activation": (
        CT | {"name": "gpt2"},
        edit_config(lambda settings: settings.update(do_layer_norm_before=False)),
        "transformers",
    ),
    "divisor": (
        OWN | {"scheme": "smoothquant"},
        edit_tensor(f"{DOWN}.divisor", lambda divisor: divisor[0].mul_(2)),
        DOWN,
    ),
    "remote code": (OWN, edit_code("/ 127", "/ 7"), "remote code"),
    "auto map": (OWN, edit_config(lambda settings: settings.pop("auto_map")), "remote code"),
}


def inject_after_saving(monkeypatch: pytest.MonkeyPatch, fault: Fault) -> None:
    save = export.save_quantised

    def save_and_corrupt(folder: Path, *args: Any, **kwargs: Any) -> None:
        save(folder, *args, **kwargs)
        fault(folder)

    monkeypatch.setattr(export, "save_quantised", save_and_corrupt)


@pytest.mark.parametrize("case", FAULTS)
def test_verification_catches_a_corrupted_export(
    case: str, quantise: Quantize, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings, fault, cause = FAULTS[case]
    if settings["format"] == CT["format"]:
        pytest.importorskip("compressed_tensors")
    inject_after_saving(monkeypatch, fault)
    with pytest.raises(WorkFailed, match=cause) as caught:
        quantise(**settings)
    assert caught.value.partial.tables["verification"]["status"] == "failed"
    assert not [path for path in (tmp_path / "run").iterdir() if path.is_dir()]


def test_verification_without_compressed_tensors_says_so_and_uses_load_quantized(
    quantise: Quantize, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "compressed_tensors", None)
    result, run = quantise()
    statuses = {row["loader"]: row["status"] for row in result.tables["verification"]["loaders"]}
    assert statuses == {"transformers": "skipped", "load_quantized": "passed"}
    assert "compressed-tensors is not installed" in run.notes[-1]
    inject_after_saving(monkeypatch, FAULTS["scale"][1])
    with pytest.raises(WorkFailed, match="load_quantized"):
        quantise(out="corrupt")


def test_verification_leaves_no_remote_code_in_the_cache_or_the_process(
    quantise: Quantize, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dynamic_module_utils, "HF_MODULES_CACHE", str(tmp_path / "cache"))
    path, modules = list(sys.path), set(sys.modules)
    result, _ = quantise(scheme="llm-int8")
    assert [row["status"] for row in result.tables["verification"]["loaders"]] == ["passed"] * 2
    assert not (tmp_path / "cache").exists()
    assert sys.path == path
    assert not [name for name in sys.modules.keys() - modules if "modeling_quantised" in name]


def test_gpt2_is_not_written_as_opt_if_that_changes_its_output(
    quantise: Quantize, make: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpt2, "FIXED", {})  # as if the setting were new and unknown
    model = make("gpt2")
    model.config.layer_norm_epsilon = 0.1
    result, run = quantise("gpt2", model=model)
    assert result.protocol["format"] == "mlscale"
    assert any("different function when written as OPT" in note for note in run.notes)


@pytest.mark.parametrize(("factor", "cause"), [(1e10, "GPTQ Hessian"), (1e22, "input")])
def test_overflow_is_an_error_that_names_the_layer(
    factor: float, cause: str, quantise: Quantize, make: Callable[[str], Any]
) -> None:
    model = make("llama")
    mlp = model.model.layers[0].mlp
    mlp.gate_proj.weight.data *= factor
    mlp.up_proj.weight.data *= factor
    with pytest.raises(WorkFailed, match=rf"{cause} of model\.layers\.0\.mlp\.down_proj is NaN"):
        quantise(model=model, scheme="gptq")
