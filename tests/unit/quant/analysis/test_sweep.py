"""Leaving out layers that do not change gives the very same numbers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from torch import Tensor, nn

from mlscale.core.comparison import spearman
from mlscale.core.config import Seeded
from mlscale.core.runs import Run
from mlscale.quant.analysis.damage import compare
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.sweep import Sweep, run_sensitivity_sweep
from mlscale.quant.calibration.examples import Examples

MakeModel = Callable[[str], nn.Module]
MakeSequences = Callable[..., Examples]


def damage(one: Sweep, prober: Prober, name: str, handler: Any) -> float:
    comparison = compare(prober.kind)
    one.accumulate_error(comparison, [prober.linears[name]], handler)
    return comparison.damage


@pytest.mark.parametrize(
    ("name", "reuses"),
    [("llama", True), ("gpt2", True), ("bert for masks", True), ("albert", False)],
)
def test_damage_is_that_of_the_whole_model_run(
    make_model: MakeModel, make_sequences: MakeSequences, name: str, reuses: bool
) -> None:
    prober = Prober(make_model(name), make_sequences(2, 16))
    calibration = prober.calibrate()
    (batch,) = prober.examples.batches(1000)
    one = Sweep(prober.model, prober.wiring.blocks, prober.forward, batch)
    assert one.replays_blocks == reuses
    handler = prober.swap(calibration, "w8a8")
    for linear in list(prober.linears)[::3]:
        kept = set(prober.linears) - {linear}
        expected = prober.damage(calibration, kept=kept)
        assert damage(one, prober, linear, handler) == expected


def test_layers_are_left_out(make_model: MakeModel, make_sequences: MakeSequences) -> None:
    prober = Prober(make_model("llama"), make_sequences(2, 16))
    calibration = prober.calibrate()
    (batch,) = prober.examples.batches(1000)
    one = Sweep(prober.model, prober.wiring.blocks, prober.forward, batch)
    runs: list[str] = []
    for name in ("model.layers.0", "model.layers.2"):
        norm = prober.model.get_submodule(f"{name}.input_layernorm")
        norm.register_forward_hook(lambda *_, name=name: runs.append(name))
    damage(one, prober, "model.layers.2.mlp.up_proj", prober.swap(calibration, "w8a8"))
    assert runs == ["model.layers.2"]
    assert "forward" not in vars(prober.model.get_submodule("model.layers.0"))


class Skips(nn.Module):
    """Layers whose order of calls is not that of their list."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(64, 8)
        self.layers = nn.ModuleList(nn.Sequential(nn.Linear(8, 8)) for _ in range(3))

    def forward(self, input_ids: Tensor) -> Any:
        x = self.table(input_ids)
        for layer in reversed(self.layers):
            x = layer(x)
        return type("Result", (), {"last_hidden_state": x})


def test_layers_out_of_order_are_all_run(make_sequences: MakeSequences) -> None:
    prober = Prober(Skips(), make_sequences(2, 16))
    (batch,) = prober.examples.batches(1000)
    assert not Sweep(prober.model, prober.wiring.blocks, prober.forward, batch).replays_blocks


def rows_of(prober: Prober) -> list[dict[str, Any]]:
    scores = prober.predict()
    return [
        {"name": name, "kl": None, "rank_score": scores[name], "calls": 1}
        for name in prober.linears
    ]


def test_a_sweep_measures_each_matrix_once_and_says_how_additive_it_is(
    make_model: MakeModel, make_sequences: MakeSequences, monkeypatch: pytest.MonkeyPatch
) -> None:
    prober = Prober(make_model("gpt2"), make_sequences(3, 16))
    calibration = prober.calibrate()
    rows, run = rows_of(prober), Run("quant.probe", Seeded())
    found = run_sensitivity_sweep(prober, calibration, rows, run, 2)
    assert found["sequences"] == 2
    assert found["sum_alone"] == pytest.approx(sum(row["kl"] for row in rows))
    assert found["rank_correlation"] == spearman(
        [row["rank_score"] for row in rows], [row["kl"] for row in rows]
    )
    part = Prober(prober.model, prober.examples.split(2)[0])
    assert found["together"] == pytest.approx(part.damage(calibration), rel=1e-6)
    assert [record["linear"] for record in run.records] == list(prober.linears)

    again, measured = Run("quant.probe", Seeded()), []
    again.records = run.records[:-2]
    add_to = Sweep.accumulate_error
    monkeypatch.setattr(
        Sweep, "add_to", lambda self, *args: (measured.append(args[1]), add_to(self, *args))
    )
    resumed = rows_of(prober)
    assert run_sensitivity_sweep(prober, calibration, resumed, again, 2) == found
    assert [row["kl"] for row in resumed] == [row["kl"] for row in rows]
    assert [len(linears) for linears in measured] == [1, 1, len(rows)]
