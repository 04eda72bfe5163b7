"""Tests for the per-layer sensitivity sweep and its replay of cached block outputs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from torch import Tensor, nn

from mlscale.core.config.base import SeededConfig
from mlscale.core.runs.run import Run
from mlscale.core.statistics.comparison import spearman_correlation
from mlscale.quant.analysis.calibration import calibrate
from mlscale.quant.analysis.gradients import estimate_sensitivity
from mlscale.quant.analysis.measurement import measure_quantization_error
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.sweep import SweepRunner, run_sensitivity_sweep
from mlscale.quant.calibration.examples import CalibrationData

MakeModel = Callable[[str], nn.Module]
MakeSequences = Callable[..., CalibrationData]


def measure_layer_error(runner: SweepRunner, prober: Prober, name: str, handler: Any) -> float:
    comparison = ModelComparison(prober.kind)
    runner.accumulate_error(comparison, [prober.linears[name]], handler)
    return comparison.quantization_error


@pytest.mark.parametrize(
    ("name", "reuses"),
    [("llama", True), ("gpt2", True), ("bert for masks", True), ("albert", False)],
)
def test_sweep_error_equals_full_forward_pass(
    make_model: MakeModel, make_sequences: MakeSequences, name: str, reuses: bool
) -> None:
    prober = Prober(make_model(name), make_sequences(2, 16))
    calibration = calibrate(prober)
    (batch,) = prober.examples.batches(1000)
    runner = SweepRunner(prober.model, prober.wiring.blocks, prober.forward, batch)
    assert runner.replays_blocks == reuses
    handler = calibration.make_quantizing_handler("w8a8")
    for linear in list(prober.linears)[::3]:
        kept = set(prober.linears) - {linear}
        expected = measure_quantization_error(prober, calibration, kept=kept)
        assert measure_layer_error(runner, prober, linear, handler) == pytest.approx(
            expected, abs=1e-7
        )


def test_sweep_skips_blocks_before_quantized_layer(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    prober = Prober(make_model("llama"), make_sequences(2, 16))
    calibration = calibrate(prober)
    (batch,) = prober.examples.batches(1000)
    runner = SweepRunner(prober.model, prober.wiring.blocks, prober.forward, batch)
    runs: list[str] = []
    for name in ("model.layers.0", "model.layers.2"):
        norm = prober.model.get_submodule(f"{name}.input_layernorm")
        norm.register_forward_hook(lambda *_, name=name: runs.append(name))
    measure_layer_error(
        runner,
        prober,
        "model.layers.2.mlp.up_proj",
        calibration.make_quantizing_handler("w8a8"),
    )
    assert runs == ["model.layers.2"]
    assert "forward" not in vars(prober.model.get_submodule("model.layers.0"))


class ReversedBlocksModel(nn.Module):
    """A model that calls its blocks in reverse order."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(64, 8)
        self.layers = nn.ModuleList(nn.Sequential(nn.Linear(8, 8)) for _ in range(3))

    def forward(self, input_ids: Tensor) -> Any:
        x = self.table(input_ids)
        for layer in reversed(self.layers):
            x = layer(x)
        return type("Result", (), {"last_hidden_state": x})


def test_sweep_does_not_replay_out_of_order_blocks(make_sequences: MakeSequences) -> None:
    prober = Prober(ReversedBlocksModel(), make_sequences(2, 16))
    (batch,) = prober.examples.batches(1000)
    assert not SweepRunner(prober.model, prober.wiring.blocks, prober.forward, batch).replays_blocks


def make_layer_rows(prober: Prober) -> list[dict[str, Any]]:
    scores = estimate_sensitivity(prober)
    return [
        {"name": name, "kl": None, "rank_score": scores[name], "calls": 1}
        for name in prober.linears
    ]


def test_sweep_measures_each_layer_once_and_reports_additivity(
    make_model: MakeModel, make_sequences: MakeSequences, monkeypatch: pytest.MonkeyPatch
) -> None:
    prober = Prober(make_model("gpt2"), make_sequences(3, 16))
    calibration = calibrate(prober)
    rows, run = make_layer_rows(prober), Run("quant.probe", SeededConfig())
    additivity = run_sensitivity_sweep(prober, calibration, rows, run, 2)
    assert additivity["sequences"] == 2
    assert additivity["sum_over_layers"] == pytest.approx(sum(row["kl"] for row in rows))
    assert additivity["rank_correlation"] == spearman_correlation(
        [row["rank_score"] for row in rows], [row["kl"] for row in rows]
    )
    part = Prober(prober.model, prober.examples.split(2)[0])
    assert additivity["together"] == pytest.approx(
        measure_quantization_error(part, calibration), abs=1e-7
    )
    assert [record["linear"] for record in run.records] == list(prober.linears)

    again, measured = Run("quant.probe", SeededConfig()), []
    again.records = run.records[:-2]
    accumulate_error = SweepRunner.accumulate_error
    monkeypatch.setattr(
        SweepRunner,
        "accumulate_error",
        lambda self, *args: (measured.append(args[1]), accumulate_error(self, *args)),
    )
    resumed = make_layer_rows(prober)
    assert run_sensitivity_sweep(prober, calibration, resumed, again, 2) == additivity
    assert [row["kl"] for row in resumed] == [row["kl"] for row in rows]
    assert [len(linears) for linears in measured] == [1, 1, len(rows)]
