"""Tests for mixed-precision bit allocation under size and KL targets."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from torch import nn

from mlscale.core.errors import UserError
from mlscale.quant.quantize import run as quantize_run
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.mixed_precision import (
    INT4_SCHEME,
    INT8_SCHEME,
    UNQUANTIZED,
    compute_layer_bytes,
    list_candidates,
)
from mlscale.quant.runtime.restore import load_quantized
from mlscale.quant.structure.linears import find_linears

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    RunQuantize = Callable[..., tuple[Any, Any]]


def test_compute_layer_bytes_includes_scales() -> None:
    (linear,) = find_linears(nn.Sequential(nn.Linear(128, 10))).linears
    assert compute_layer_bytes(linear, INT4_SCHEME) == 10 * (64 + 2 * 4)
    assert compute_layer_bytes(linear, INT8_SCHEME) == 10 * (128 + 4)
    assert compute_layer_bytes(linear, UNQUANTIZED) == 10 * 256


def test_list_candidates_treats_fused_group_as_one_unit() -> None:
    linears = find_linears(nn.ModuleDict({name: nn.Linear(64, 8) for name in "abc"})).linears
    errors = {
        INT4_SCHEME: {"a": 9.0, "b": 4.0, "c": 1.0},
        INT8_SCHEME: {"a": 0.5, "b": 0.0, "c": 0.25},
    }
    candidates = list_candidates(linears, errors, [("a", "c")])
    assert set(candidates) == {("a", "c"), ("b",)}
    assert [(item.name, item.num_bytes, item.error) for item in candidates["a", "c"]] == [
        (INT4_SCHEME, 2 * 8 * 36, 10.0),
        (INT8_SCHEME, 2 * 8 * 68, 0.75),
        (UNQUANTIZED, 2 * 8 * 128, 0.0),
    ]


def test_target_mb_bounds_model_size(run_quantize: RunQuantize, tmp_path: Path) -> None:
    all_int8, _ = run_quantize("llama", "whole", scheme="w8a8")
    all_int4, _ = run_quantize("llama", "four", scheme="gptq")
    min_mb, max_mb = (bound.metrics["bytes"].value / 1e6 for bound in (all_int4, all_int8))
    target = (min_mb + max_mb) / 2
    result, run = run_quantize("llama", "target", target_mb=target)
    assert 0.95 * target < result.metrics["bytes"].value / 1e6 <= target
    bits = Counter(row["scheme"] for row in result.tables["layers"])
    assert bits["gptq"] > 0
    assert result.protocol["scheme"] == "mixed precision"
    assert sum(
        path.stat().st_size for path in (tmp_path / "target" / "model").glob("*.safetensors")
    )
    assert any("layers in 4 bits" in note for note in run.notes)
    assert load_quantized(tmp_path / "target") is not None
    bits_per_weight = result.metrics["bits_per_weight"].value
    same, _ = run_quantize("llama", "bits", target_bpw=bits_per_weight + 1e-6)
    assert same.metrics["bytes"].value == result.metrics["bytes"].value
    assert bits_per_weight == pytest.approx(
        32 * result.metrics["bytes"].value / result.metrics["bytes_before"].value
    )


def test_target_kl_trades_size_for_kl_divergence(run_quantize: RunQuantize) -> None:
    runs = [run_quantize("llama", f"run {target}", target_kl=target) for target in (0.003, 0.03)]
    (small, _), (large, _) = runs
    assert small.metrics["kl"].value < large.metrics["kl"].value
    assert small.metrics["bytes"].value > large.metrics["bytes"].value
    for target, (result, run) in zip((0.003, 0.03), runs, strict=True):
        is_above = result.metrics["kl"].value > target  # GPTQ may be worse than its search proxy
        assert is_above == any("exceeds --target-kl" in note for note in run.notes)


@pytest.mark.parametrize(("num_rows", "counts"), [(6, (2, 2)), (4, (1, 1)), (2, (1, 0))])
def test_target_kl_is_searched_and_reported_on_different_sequences(
    run_quantize: RunQuantize, ids_file, monkeypatch, num_rows, counts
) -> None:
    rows = np.random.default_rng(0).integers(0, 40, (num_rows, 24))
    np.save(ids_file, rows)
    jobs = []
    make_job = quantize_run.QuantizationJob
    monkeypatch.setattr(
        quantize_run, "QuantizationJob", lambda **job: jobs.append(job) or make_job(**job)
    )
    result, _ = run_quantize("gpt2", target_kl=0.03, num_sequences=2)
    (job,) = jobs
    searched, compared, calibration = (
        {tuple(ids) for batch in batches for ids in batch.inputs["input_ids"].tolist()}
        for batches in (job["batches"], job["compared"][0], job["prober"].list_batches())
    )
    assert (len(searched), len(compared)) == counts
    assert len(searched | compared | calibration) == num_rows == sum(counts) + len(calibration)
    assert compared == set(map(tuple, rows[: len(compared)].tolist()))  # as without a target
    assert (result.tables["model"] is None) == (not compared)


def test_unreachable_target_error_suggests_nearest_value(run_quantize: RunQuantize) -> None:
    with pytest.raises(UserError, match=r"--target-mb 0\.001 is too small") as caught:
        run_quantize("llama", target_mb=0.001)
    assert "at least --target-mb" in str(caught.value.hint)
    del caught  # Its traceback keeps the checkpoint mapped, which Windows cannot replace.
    with pytest.raises(UserError, match="--target-kl 1e-12 cannot be reached"):
        run_quantize("llama", "again", target_kl=1e-12)


@pytest.mark.parametrize(("name", "value"), [("target_mb", 1e3), ("target_bpw", 40.0)])
def test_target_above_16_bits_is_rejected_before_the_search(name, value, run_quantize, monkeypatch):
    monkeypatch.delattr("mlscale.quant.quantize.mixed_precision.estimate_sensitivity")
    with pytest.raises(UserError, match="met with every layer in 16 bits") as caught:
        run_quantize("llama", **{name: value})
    assert caught.value.hint == f"use a smaller --{name.replace('_', '-')}"


def test_quantize_config_rejects_conflicting_options(tmp_path: Path) -> None:
    for options, message in (
        ({"target_mb": 1.0, "target_kl": 1.0}, "--target-mb and --target-kl"),
        ({"target_mb": 1.0, "scheme": "gptq"}, "--scheme gptq"),
        ({"target_bpw": 4.0, "gguf_type": "Q4_K"}, "--target-bpw and --gguf-type"),
        ({"gguf_type": "Q4_K"}, "requires --format gguf"),
        ({"gguf_type": "Q4_K", "format": "gguf", "scheme": "w4-group"}, "--scheme w4-group"),
        ({"gguf_type": "F16", "format": "gguf", "scheme": "gptq"}, "does not apply"),
        ({"reuse_errors": tmp_path, "format": "gguf"}, "--reuse-errors requires"),
        ({"target_kl": 1.0, "num_eval_sequences": 0}, "--target-kl needs held-out"),
    ):
        with pytest.raises(UserError, match=message):
            QuantizeConfig(ckpt=tmp_path, **options)
