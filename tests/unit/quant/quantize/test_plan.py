"""Bits by predicted damage: sizes are kept, and the best steps for a byte come first."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import pytest
from torch import nn

from mlscale.core.errors import UserError
from mlscale.quant.linears import find_linears
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.plan import EIGHT, FOUR, SIXTEEN, ladder, num_bytes
from mlscale.quant.runtime.restore import load_quantized

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    Quantise = Callable[..., tuple[Any, Any]]


def test_sizes_of_a_matrix() -> None:
    (linear,) = find_linears(nn.Sequential(nn.Linear(128, 10))).linears
    assert num_bytes(linear, FOUR) == 10 * (64 + 2 * 4)
    assert num_bytes(linear, EIGHT) == 10 * (128 + 4)
    assert num_bytes(linear, SIXTEEN) == 10 * 256


def test_the_best_step_for_a_byte_comes_first() -> None:
    linears = find_linears(nn.ModuleDict({name: nn.Linear(64, 8) for name in "abc"})).linears
    # a: 4 bit hurt much; b: 8 bit hurt nearly as much as 4, so that 16 come at once; c: little
    damages = {FOUR: {"a": 9.0, "b": 4.0, "c": 0.1}, EIGHT: {"a": 0.1, "b": 3.9, "c": 0.0}}
    steps = ladder(linears, damages)
    assert [(*step.names, step.scheme) for step in steps] == [
        ("a", EIGHT),
        ("b", SIXTEEN),
        ("c", EIGHT),
        ("a", SIXTEEN),
        ("c", SIXTEEN),
    ]
    assert steps[1].gain == 4.0


def test_ladder_moves_a_fused_group_as_one_unit() -> None:
    linears = find_linears(nn.ModuleDict({name: nn.Linear(64, 8) for name in "abc"})).linears
    damages = {FOUR: {"a": 9.0, "b": 4.0, "c": 1.0}, EIGHT: {"a": 0.5, "b": 0.0, "c": 0.25}}
    first, second, *_ = ladder(linears, damages, [("a", "c")])
    assert (first.names, first.scheme, first.gain) == (("a", "c"), EIGHT, 9.25)
    assert (second.names, 2 * second.num_bytes) == (("b",), first.num_bytes)


def test_a_size_is_kept(quantise: Quantise, tmp_path: Path) -> None:
    whole, _ = quantise("llama", "whole", scheme="w8a8")
    all_four, _ = quantise("llama", "four", scheme="gptq")
    least, most = (one.metrics["bytes"].value / 1e6 for one in (all_four, whole))
    target = (least + most) / 2
    result, run = quantise("llama", "target", target_mb=target)
    assert 0.95 * target < result.metrics["bytes"].value / 1e6 <= target
    bits = Counter(row["scheme"] for row in result.tables["layers"])
    assert bits["gptq"] > 0
    assert result.protocol["scheme"] == "bits by matrix"
    assert sum(
        path.stat().st_size for path in (tmp_path / "target" / "model").glob("*.safetensors")
    )
    assert any("matrices in 4 bit" in note for note in run.notes)
    assert load_quantized(tmp_path / "target") is not None


def test_a_damage_is_kept(quantise: Quantise) -> None:
    found = [quantise("llama", f"run {target}", target_kl=target) for target in (0.003, 0.03)]
    (small, _), (large, _) = found
    assert small.metrics["kl"].value < large.metrics["kl"].value
    assert small.metrics["bytes"].value > large.metrics["bytes"].value
    for target, (result, run) in zip((0.003, 0.03), found, strict=True):
        is_above = result.metrics["kl"].value > target  # where GPTQ does worse than was measured
        assert is_above == any("above the target" in note for note in run.notes)


def test_targets_out_of_reach_name_the_nearest(quantise: Quantise) -> None:
    with pytest.raises(UserError, match="cannot be brought below") as caught:
        quantise("llama", target_mb=0.001)
    assert "the nearest is --target-mb" in str(caught.value.hint)
    with pytest.raises(UserError, match="no damage below"):
        quantise("llama", "again", target_kl=1e-12)


def test_settings_that_exclude_one_another(tmp_path: Path) -> None:
    for given, said in (
        ({"target_mb": 1.0, "target_kl": 1.0}, "both given"),
        ({"target_mb": 1.0, "scheme": "gptq"}, "beside a target"),
        ({"target_kl": 1.0, "check_sequences": 0}, "needs --check-sequences"),
    ):
        with pytest.raises(UserError, match=said):
            QuantizeConfig(ckpt=tmp_path, **given)
