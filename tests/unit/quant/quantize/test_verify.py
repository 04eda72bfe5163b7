"""Fault injection: a corrupted export fails the run and leaves no model behind."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Any

import pytest
from safetensors.torch import load_file, save_file
from transformers import dynamic_module_utils

from mlscale.core.errors import WorkFailed
from mlscale.quant.quantize.formats import safetensors
from mlscale.quant.runtime import gpt2

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    import torch

    RunQuantize = Callable[..., tuple[Any, Any]]
    Fault = Callable[[Path], object]

UP, DOWN = "model.layers.1.mlp.up_proj", "model.layers.1.mlp.down_proj"


def edit_tensor(name: str, change: Callable[[torch.Tensor], object] | None) -> Fault:
    """Return a fault that modifies a stored tensor in place, or deletes it."""

    def inject(directory: Path) -> None:
        (path,) = directory.glob("*.safetensors")
        tensors = {key: tensor.clone() for key, tensor in load_file(path).items()}
        if change is None:
            del tensors[name]
        else:
            change(tensors[name])
        save_file(tensors, path, metadata={"format": "pt"})

    return inject


def edit_config(change: Callable[[dict[str, Any]], object]) -> Fault:
    def inject(directory: Path) -> None:
        settings = json.loads((directory / "config.json").read_text())
        change(settings)
        (directory / "config.json").write_text(json.dumps(settings))

    return inject


def edit_code(old: str, new: str) -> Fault:
    def inject(directory: Path) -> None:
        path = directory / "modeling_quantised.py"
        code = path.read_text()
        assert old in code
        path.write_text(code.replace(old, new))

    return inject


def flip_lowest_bit(tensor: torch.Tensor) -> None:
    tensor[0, 0] ^= 1


def use_4_bit_activations(settings: dict[str, Any]) -> None:
    settings["quantization_config"]["config_groups"]["group_0"]["input_activations"]["num_bits"] = 4


COMPRESSED, MLSCALE = {"format": "compressed-tensors"}, {"format": "mlscale"}
FAULTS: dict[str, tuple[dict[str, Any], Fault, str]] = {
    "one int8 code": (COMPRESSED, edit_tensor(f"{UP}.weight", flip_lowest_bit), f"{UP}.weight"),
    "one int4 code": (
        COMPRESSED | {"scheme": "w4-group"},
        edit_tensor(f"{UP}.weight_packed", flip_lowest_bit),
        UP,
    ),
    "scale": (COMPRESSED, edit_tensor(f"{UP}.weight_scale", lambda scale: scale.mul_(1.01)), UP),
    "missing norm": (
        COMPRESSED | {"scheme": "smoothquant"},
        edit_tensor("model.layers.0.input_layernorm.weight", None),
        "input_layernorm.weight",
    ),
    "one embedding value": (
        COMPRESSED,
        edit_tensor("model.embed_tokens.weight", lambda table: table[39, 0].add_(1)),
        "embed",
    ),
    "rope base": (
        COMPRESSED | {"num_eval_sequences": 0},
        edit_config(lambda settings: settings["rope_parameters"].update(rope_theta=20000.0)),
        "the model output has relative error",
    ),
    "activation bits": (
        COMPRESSED,
        edit_config(use_4_bit_activations),
        "the output of model.layers",
    ),
    "ignore list": (
        COMPRESSED,
        edit_config(lambda settings: settings["quantization_config"].update(ignore=[])),
        "load",
    ),
    "truncated file": (
        COMPRESSED,
        lambda directory: (directory / "model.safetensors").write_bytes(b"0"),
        "does not load",
    ),
    "OPT activation": (
        COMPRESSED | {"name": "gpt2"},
        edit_config(lambda settings: settings.update(do_layer_norm_before=False)),
        "transformers",
    ),
    "divisor": (
        MLSCALE | {"scheme": "smoothquant"},
        edit_tensor(f"{DOWN}.divisor", lambda divisor: divisor[0].mul_(2)),
        DOWN,
    ),
    "remote code": (MLSCALE, edit_code("(x, 127)", "(x, 7)"), "remote code"),
    "auto map": (MLSCALE, edit_config(lambda settings: settings.pop("auto_map")), "remote code"),
}
FAULTS |= {
    f"{name}, streamed": (settings | {"streaming": "always"}, fault, cause)
    for name, (settings, fault, cause) in FAULTS.items()
    if name in ("one int8 code", "one embedding value", "rope base", "activation bits", "divisor")
}
FAULTS["one code for load_quantized, streamed"] = (
    MLSCALE | {"streaming": "always"},
    edit_tensor(f"{UP}.codes", flip_lowest_bit),
    f"load_quantized: the reloaded tensor {UP}.weight",
)


def inject_after_saving(monkeypatch: pytest.MonkeyPatch, fault: Fault) -> None:
    save = safetensors.save_quantized

    def save_and_corrupt(directory: Path, *args: Any, **kwargs: Any) -> None:
        save(directory, *args, **kwargs)
        fault(directory)

    monkeypatch.setattr(safetensors, "save_quantized", save_and_corrupt)


@pytest.mark.slow
@pytest.mark.parametrize("case", FAULTS)
def test_verify_export_detects_corrupted_export(
    case: str, run_quantize: RunQuantize, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings, fault, cause = FAULTS[case]
    if settings["format"] == COMPRESSED["format"]:
        pytest.importorskip("compressed_tensors")
    # As in a large model, weights are compared in chunks, and outputs on a sample of the tokens.
    monkeypatch.setattr("mlscale.core.streaming.chunked.SMALL_MATMUL_CHUNK_NUMEL", 400)
    monkeypatch.setattr("mlscale.quant.quantize.verify_layers.MAX_COMPARED_TOKENS", 8)
    inject_after_saving(monkeypatch, fault)
    with pytest.raises(WorkFailed, match=cause) as caught:
        run_quantize(**settings)
    assert caught.value.partial.tables["verification"]["status"] == "failed"
    directories = {path.name for path in (tmp_path / "run").iterdir() if path.is_dir()}
    assert directories == {"unfinished", ".unverified"}


def test_verification_falls_back_to_load_quantized_without_compressed_tensors(
    run_quantize: RunQuantize, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "compressed_tensors", None)
    result, run = run_quantize()
    statuses = {row["loader"]: row["status"] for row in result.tables["verification"]["loaders"]}
    assert statuses == {"transformers": "skipped", "load_quantized": "passed"}
    assert "compressed-tensors is not installed" in run.notes[-1]
    inject_after_saving(monkeypatch, FAULTS["scale"][1])
    with pytest.raises(WorkFailed, match="load_quantized"):
        run_quantize(out="corrupt")


def test_verification_leaves_no_remote_code_in_the_cache_or_the_process(
    run_quantize: RunQuantize, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dynamic_module_utils, "HF_MODULES_CACHE", str(tmp_path / "cache"))
    path, modules = list(sys.path), set(sys.modules)
    result, _ = run_quantize(scheme="llm-int8")
    assert [row["status"] for row in result.tables["verification"]["loaders"]] == ["passed"] * 2
    assert not (tmp_path / "cache").exists()
    assert sys.path == path
    assert not [name for name in sys.modules.keys() - modules if "modeling_quantised" in name]


def test_gpt2_is_not_exported_as_opt_if_conversion_changes_output(
    run_quantize: RunQuantize, make_model: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpt2, "REQUIRED_GPT2_CONFIG", {})  # as if the setting were new and unknown
    model = make_model("gpt2")
    model.config.layer_norm_epsilon = 0.1
    result, run = run_quantize("gpt2", model=model)
    assert result.protocol["format"] == "mlscale"
    assert any("different function when written as OPT" in note for note in run.notes)


@pytest.mark.parametrize(
    ("factor", "cause"), [(1e10, "layer {}: the Hessian is NaN"), (1e22, "input of {} is NaN")]
)
def test_quantize_overflow_error_names_the_layer(
    factor: float, cause: str, run_quantize: RunQuantize, make_model: Callable[[str], Any]
) -> None:
    model = make_model("llama")
    mlp = model.model.layers[0].mlp
    mlp.gate_proj.weight.data *= factor
    mlp.up_proj.weight.data *= factor
    with pytest.raises(WorkFailed, match=cause.format(r"model\.layers\.0\.mlp\.down_proj")):
        run_quantize(model=model, scheme="gptq")
