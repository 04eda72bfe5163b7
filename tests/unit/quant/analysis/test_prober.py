"""Tests for `Prober`: injected outliers, model output kinds and activation heatmaps.

Shape letters: B sequences; N positions; I features.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from transformers import (
    BertConfig,
    BertForQuestionAnswering,
    BertForTokenClassification,
    GPT2Config,
    GPT2ForSequenceClassification,
    T5Config,
    T5ForConditionalGeneration,
)

from mlscale.core.errors import UserError, WorkFailed
from mlscale.quant.analysis.calibration import calibrate
from mlscale.quant.analysis.forward import make_forward
from mlscale.quant.analysis.gradients import estimate_sensitivity
from mlscale.quant.analysis.heatmaps import pool_activation_heatmap, record_heatmaps
from mlscale.quant.analysis.measurement import (
    compare_scheme,
    measure_quantization_error,
    measure_schemes,
)
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.probe.results import build_layer_rows, rank_layers

MakeModel = Callable[[str], nn.Module]
MakeSequences = Callable[..., CalibrationData]
OUTLIER_FEATURES = [3, 17, 30]
END_TO_END_SCHEMES = ("w8a8", "llm-int8", "smoothquant")
LLAMA_INJECTION_SITES = {
    "model.layers.1.input_layernorm": [
        f"model.layers.1.self_attn.{part}_proj" for part in ("q", "k", "v")
    ],
    "model.layers.2.post_attention_layernorm": [
        f"model.layers.2.mlp.{part}_proj" for part in ("gate", "up")
    ],
}
GPT2_INJECTION_SITES = {
    "transformer.h.1.ln_1": ["transformer.h.1.attn.c_attn"],
    "transformer.h.2.ln_2": ["transformer.h.2.mlp.c_fc"],
}


def inject_outliers(model: nn.Module, fed: dict[str, list[str]], factor: float) -> None:
    """Scale up some norm outputs and scale down the matching weights, preserving the function."""
    with torch.no_grad():
        for norm, matrices in fed.items():
            for parameter in model.get_submodule(norm).parameters():
                parameter[OUTLIER_FEATURES] *= factor
            for name in matrices:
                module: Any = model.get_submodule(name)
                weight_OI = module.weight.T if type(module).__name__ == "Conv1D" else module.weight
                weight_OI[:, OUTLIER_FEATURES] /= factor


def compute_logits(model: Any, sequences: CalibrationData) -> Tensor:
    with torch.no_grad():
        values: Tensor = model(torch.stack(sequences.ids)).logits
    return values


@pytest.mark.parametrize(
    ("name", "fed"), [("llama", LLAMA_INJECTION_SITES), ("gpt2", GPT2_INJECTION_SITES)]
)
def test_prober_locates_injected_outliers_that_break_only_w8a8(
    make_model: MakeModel, make_sequences: MakeSequences, name: str, fed: dict[str, list[str]]
) -> None:
    model, sequences = make_model(name), make_sequences(4, 32)
    for parameter in model.parameters():
        if parameter.dim() > 1:
            parameter.data.mul_(0.5)
    before = Prober(model, sequences)
    baseline_error = measure_quantization_error(before, calibrate(before))
    reference = compute_logits(model, sequences)
    inject_outliers(model, fed, 100.0)
    torch.testing.assert_close(compute_logits(model, sequences), reference, rtol=1e-3, atol=1e-4)

    prober = Prober(model, sequences)
    calibration = calibrate(prober)
    outputs, whole = measure_schemes(
        prober, calibration, schemes=END_TO_END_SCHEMES, end_to_end=END_TO_END_SCHEMES
    )
    assert whole["w8a8"].quantization_error > 20 * baseline_error
    assert whole["llm-int8"].quantization_error < 2 * baseline_error
    assert whole["smoothquant"].quantization_error < 2 * baseline_error

    injected = {matrix for matrices in fed.values() for matrix in matrices}
    scores = estimate_sensitivity(prober)
    assert set(rank_layers(scores)[: len(injected)]) == injected
    rows = build_layer_rows(prober, calibration, outputs, scores, min_sqnr_db=25.0)
    assert {row["name"] for row in rows if row["remedy"] != "none"} == injected
    for row in rows:
        if row["name"] in injected:
            assert row["fed_by"] in fed
            assert row["remedy"] == "smoothquant"
            assert row["num_outlier_features"] == len(OUTLIER_FEATURES)
            assert row["sqnr_db"]["w8a8"] < 20 < row["sqnr_db"]["llm-int8"]
            assert row["gain_std"] > 10


def test_prober_results_are_independent_of_batch_size(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    model, sequences = make_model("llama"), make_sequences(4, 32)
    measurements = []
    for batch_tokens in (32, 128):
        prober = Prober(model, sequences, batch_tokens=batch_tokens)
        calibration = calibrate(prober)
        outputs, whole = measure_schemes(
            prober, calibration, schemes=("w8a8",), end_to_end=("w8a8",)
        )
        ratios = {name: stats.db()["w8a8"] for name, stats in outputs.by_name.items()}
        crests = {n: stats.row()["crest"] for n, stats in calibration.inputs.by_name.items()}
        measurements.append((ratios, crests, {"kl": whole["w8a8"].quantization_error}))
    for first, second in zip(*measurements, strict=True):
        assert first == pytest.approx(second, rel=1e-4)


def test_cached_and_tiled_results_equal_those_of_separate_passes(
    make_model, make_sequences, monkeypatch
):
    prober = Prober(make_model("llama"), make_sequences(4, 48), batch_tokens=144)
    schemes, tables = ("w4-group", "w8a8", "smoothquant", "llm-int8"), []
    for cache_bytes in (0, 1000, 2**28):
        calibration = calibrate(prober, cache_bytes=cache_bytes)
        assert (calibration.cache is not None) == (cache_bytes == 2**28)
        outputs, whole = measure_schemes(prober, calibration, schemes=("w8a8",), end_to_end=schemes)
        tables.append((outputs.by_name, *(whole[name].row() for name in schemes)))
    assert tables[0] == tables[1] == tables[2]
    monkeypatch.setattr("mlscale.quant.analysis.output_error.can_tile_logits", lambda head: False)
    expected = compare_scheme(prober, calibration, "w4-group").row()
    for name in ("kl", "top1", "perplexity", "unquantized_perplexity"):
        assert tables[0][1][name] == pytest.approx(expected[name], rel=1e-3)


def test_prober_reports_progress_per_batch(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    reported: list[str] = []
    sequences = make_sequences(4, 32)
    prober = Prober(make_model("llama"), sequences, batch_tokens=64, on_progress=reported.append)
    measure_schemes(prober, calibrate(prober), schemes=("w8",), end_to_end=("w8a8",))
    estimate_sensitivity(prober)
    assert prober.num_batches() == 2
    assert len(reported) == 2 + 2 + 4


def test_prober_records_input_heatmap_of_selected_layer(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    prober = Prober(make_model("llama"), make_sequences(2, 32))
    name = "model.layers.0.mlp.down_proj"
    maps = record_heatmaps(prober, [name])
    assert list(maps) == [name]
    assert torch.tensor(maps[name]["values"]).shape == (32, 48)


def test_calibrate_fails_on_non_finite_activations(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    model: Any = make_model("llama")
    model.model.layers[1].mlp.up_proj.weight.data *= 1e38
    with pytest.raises(WorkFailed, match=r"layers\.1\.mlp\.down_proj is NaN or infinite"):
        calibrate(Prober(model, make_sequences(2, 16)))


def test_prober_rejects_model_without_token_input(make_sequences: MakeSequences) -> None:
    with pytest.raises(UserError, match="cannot run with only input_ids"):
        Prober(nn.Sequential(nn.Linear(4, 4)), make_sequences(2, 16))


IDS = torch.arange(12).view(2, 6)


@pytest.mark.parametrize(
    ("name", "kind", "shape", "num_rows"),
    [
        ("llama", "words", (2, 6, 64), 12),
        ("gpt2", "words", (2, 6, 64), 12),
        ("bert for masks", "words", (2, 6, 64), 12),
        ("bert for classes", "classes", (2, 2), 2),
        ("bert", "hidden states", (2, 6, 32), 12),
        ("albert", "hidden states", (2, 6, 32), 12),
    ],
)
def test_make_forward_detects_output_kind(
    make_model: MakeModel, name: str, kind: str, shape: tuple[int, ...], num_rows: int
) -> None:
    model = make_model(name)
    with torch.inference_mode():
        output = make_forward(model)({"input_ids": IDS})
        plain = model(input_ids=IDS)
    assert (output.kind, tuple(output.values.shape), len(output.rows)) == (kind, shape, num_rows)
    torch.testing.assert_close(output.values, plain[0])


def test_make_forward_treats_token_labels_and_spans_as_classes() -> None:
    settings = {"vocab_size": 64, "hidden_size": 24, "num_hidden_layers": 1}
    tags, spans = (BertConfig(**settings, num_labels=index) for index in (9, 2))
    with torch.inference_mode():
        output = make_forward(BertForTokenClassification(tags).eval())({"input_ids": IDS})
        answer = make_forward(BertForQuestionAnswering(spans).eval())({"input_ids": IDS})
    assert (output.kind, tuple(output.values.shape)) == ("classes", (2, 6, 9))
    assert (answer.kind, tuple(answer.values.shape)) == ("classes", (2, 2, 6))  # over positions


@pytest.mark.parametrize(
    "settings",
    [{"num_labels": 1}, {"num_labels": 3, "problem_type": "multi_label_classification"}],
    ids=["regression", "multi-label"],
)
def test_make_forward_treats_independent_outputs_as_scores(settings: dict[str, Any]) -> None:
    config = GPT2Config(vocab_size=64, n_embd=8, n_layer=1, n_head=2, **settings)
    with torch.inference_mode():
        model = GPT2ForSequenceClassification(config).eval()
        output = make_forward(model)({"input_ids": IDS})
        last = [model(input_ids=ids_N[None]).logits[0] for ids_N in IDS]
    assert output.kind == "scores"
    torch.testing.assert_close(output.values, torch.stack(last))
    assert config.pad_token_id is None


def test_make_forward_feeds_input_ids_to_decoder() -> None:
    config = T5Config(
        vocab_size=64,
        d_model=16,
        d_kv=8,
        d_ff=32,
        num_layers=1,
        num_heads=2,
        decoder_start_token_id=0,
    )
    model = T5ForConditionalGeneration(config).eval()
    with torch.inference_mode():
        assert make_forward(model)({"input_ids": IDS}).values.shape == (2, 6, 64)


class StubModel(nn.Module):
    """Records its arguments and returns or raises a fixed result."""

    def __init__(self, result: Any) -> None:
        super().__init__()
        self.result, self.given = result, dict[str, Any]()

    def forward(self, input_ids: Tensor, use_cache: bool = True) -> Any:
        self.given = {"use_cache": use_cache}
        if isinstance(self.result, Exception):
            raise self.result
        return self.result


def test_make_forward_disables_kv_cache() -> None:
    model = StubModel(SimpleNamespace(logits=torch.zeros(2, 6, 3)))
    make_forward(model)({"input_ids": IDS})
    assert model.given == {"use_cache": False}


@pytest.mark.parametrize(
    "result", [SimpleNamespace(), ValueError("wants pixels\nand more"), IndexError("too long")]
)
def test_make_forward_reports_failure_in_one_line(result: Any) -> None:
    with pytest.raises(UserError, match=r"cannot run with only input_ids as input: [^\n]*$"):
        make_forward(StubModel(result))({"input_ids": IDS})


def test_activation_heatmap_keeps_small_input_unpooled() -> None:
    heatmap = pool_activation_heatmap(torch.tensor([[1.0, -2.0], [0.5, 3.14159]]))
    assert heatmap == {
        "tokens_per_cell": 1,
        "channels_per_cell": 1,
        "values": [[1.0, 2.0], [0.5, 3.142]],
    }


def test_activation_heatmap_max_pools_large_input() -> None:
    x_NI = torch.full((130, 600), 0.5)
    x_NI[129, 599] = -70.0
    x_NI[4, 7] = 3.0
    heatmap = pool_activation_heatmap(x_NI)
    assert (heatmap["tokens_per_cell"], heatmap["channels_per_cell"]) == (3, 3)
    values = torch.tensor(heatmap["values"])
    assert values.shape == (44, 200)
    assert values[43, 199] == 70
    assert values[1, 2] == 3
    assert int((values != 0.5).sum()) == 2
