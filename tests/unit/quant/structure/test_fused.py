"""Tests that probe advice, `--keep` and targets never split the layers that vLLM fuses."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
import torch
from torch import Tensor, nn
from transformers import LlamaConfig, LlamaForCausalLM

from mlscale.cli.main import run_command
from mlscale.quant.analysis.wiring import trace_connectivity
from mlscale.quant.probe.report.recommendation import describe_recommendation
from mlscale.quant.structure.fused import expand_to_fused_groups, find_fused_groups
from mlscale.quant.structure.linears import find_linears

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

QKV = [f"model.layers.1.self_attn.{part}_proj" for part in "qkv"]
GROUPS = [
    [f"model.layers.{index}.{part}_proj" for part in parts]
    for index in range(2)
    for parts in (("self_attn.q", "self_attn.k", "self_attn.v"), ("mlp.gate", "mlp.up"))
]


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("q_proj k_proj v_proj o_proj", ["q_proj k_proj v_proj"]),
        ("w1 w2 w3", ["w1 w3"]),
        ("query key value dense", ["query key value"]),
        (
            "in_proj_qkv in_proj_z in_proj_b in_proj_a",
            ["in_proj_qkv in_proj_z", "in_proj_b in_proj_a"],
        ),
        ("q_a_proj g_proj k_proj", ["q_a_proj g_proj k_proj"]),
        ("up_proj down_proj", []),
    ],
)
def test_find_fused_groups_matches_vllm_module_names(names: str, expected: list[str]) -> None:
    model = nn.ModuleDict({name: nn.Linear(4, 4) for name in names.split()})
    groups = find_fused_groups(find_linears(model).linears, {})
    assert [" ".join(group) for group in groups] == expected


def test_fused_groups_include_unknown_siblings_with_same_input() -> None:
    class Gated(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.left, self.right, self.out = (nn.Linear(4, 4) for _ in range(3))

        def forward(self, x: Tensor) -> Tensor:
            return self.out(self.left(x) * self.right(x))

    model = nn.Sequential(Gated(), Gated())
    wiring = trace_connectivity(model, find_linears(model).linears, lambda: model(torch.ones(2, 4)))
    assert wiring.fused == (("0.left", "0.right"), ("1.left", "1.right"))


def test_expand_to_fused_groups_appends_the_missing_members() -> None:
    assert expand_to_fused_groups(["v", "o"], [("q", "k", "v"), ("gate", "up")]) == [
        "v",
        "o",
        "q",
        "k",
    ]


@pytest.fixture(autouse=True)
def checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Save a Llama in which a single v_proj is sensitive to int8 quantization."""
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=40,
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        initializer_range=0.1,
    )
    model = LlamaForCausalLM(config)
    model.model.layers[1].input_layernorm.weight.data[0] = 0
    model.get_submodule(QKV[2]).weight.data[:, 0] = 30
    model.save_pretrained("llama")
    (tmp_path / "quick.json").write_text('{"report": false}')


def run_quant(command: str, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    arguments = f"quant {command} --ckpt llama --num-sequences 2 --seq-len 16 --json"
    assert run_command(arguments.split()) == 0
    result: dict[str, Any] = json.loads(capsys.readouterr().out)
    return result


def read_bits(folder: Path) -> Mapping[str, int]:
    settings = json.loads((folder / "model" / "config.json").read_text())["quantization_config"]
    bits = {
        name: group["weights"]["num_bits"]
        for group in settings["config_groups"].values()
        for name in group["targets"]
    } | dict.fromkeys(settings["ignore"], 16)
    return {name: bits.get(name, bits["Linear"]) for group in GROUPS for name in group}


@pytest.mark.parametrize("options", ["--min-sqnr-db 25", "--keep-budget 17", "--target-kl 0.002"])
def test_probe_advice_lists_whole_fused_groups(
    options: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    result = run_quant(f"probe --config quick.json --out probe {options}", capsys)
    sensitive = [row["name"] for row in result["tables"]["layers"] if row["remedy"] != "none"]
    assert sensitive == ([QKV[2]] if "sqnr" in options else QKV)
    paths = list((tmp_path / "probe" / "advice").iterdir())
    assert len(paths) == 4
    for path in paths:
        text = path.read_text()
        assert [name for group in GROUPS for name in group if name in text] == QKV


def test_probe_names_a_dominant_layer_whose_group_exceeds_the_budget(capsys):
    result = run_quant("probe --config quick.json --out probe --keep-budget 10", capsys)
    facts = describe_recommendation(result["tables"], result["protocol"])
    assert facts["not kept"].startswith(QKV[2])


def test_quantize_keep_flag_expands_to_whole_fused_group(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    result = run_quant(f"quantize --keep {QKV[2]} --out small", capsys)
    assert result["tables"]["kept"] == QKV
    assert [name for name, bits in read_bits(tmp_path / "small").items() if bits == 16] == QKV
    assert any("one scheme per fused layer" in note for note in result["notes"])


@pytest.mark.parametrize("target", ["--target-mb 0.055", "--target-kl 0.05"])
def test_mixed_precision_assigns_one_bit_width_per_fused_group(
    target: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run_quant(f"quantize {target} --out small", capsys)
    bits = read_bits(tmp_path / "small")
    assert len(set(bits.values())) > 1
    assert all(len({bits[name] for name in group}) == 1 for group in GROUPS)
