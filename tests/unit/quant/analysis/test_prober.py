"""Outliers put into a model are found by name, whatever it calls its arguments and outputs.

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
from mlscale.quant.analysis.forward import make_forward
from mlscale.quant.analysis.prober import Prober, pool_activation_heatmap
from mlscale.quant.calibration.examples import Examples
from mlscale.quant.probe.results import build_layer_rows, ranked

MakeModel = Callable[[str], nn.Module]
MakeSequences = Callable[..., Examples]
FEATURES = [3, 17, 30]
WHOLE = ("w8a8", "llm-int8", "smoothquant")
LLAMA = {
    "model.layers.1.input_layernorm": [
        f"model.layers.1.self_attn.{part}_proj" for part in ("q", "k", "v")
    ],
    "model.layers.2.post_attention_layernorm": [
        f"model.layers.2.mlp.{part}_proj" for part in ("gate", "up")
    ],
}
GPT2 = {
    "transformer.h.1.ln_1": ["transformer.h.1.attn.c_attn"],
    "transformer.h.2.ln_2": ["transformer.h.2.mlp.c_fc"],
}


def inject(model: nn.Module, fed: dict[str, list[str]], factor: float) -> None:
    """Make some features larger behind norms, and the weights that they meet smaller."""
    with torch.no_grad():
        for norm, matrices in fed.items():
            for parameter in model.get_submodule(norm).parameters():
                parameter[FEATURES] *= factor
            for name in matrices:
                module: Any = model.get_submodule(name)
                weight_OI = module.weight.T if type(module).__name__ == "Conv1D" else module.weight
                weight_OI[:, FEATURES] /= factor


def logits(model: Any, sequences: Examples) -> Tensor:
    with torch.no_grad():
        found: Tensor = model(torch.stack(sequences.ids)).logits
    return found


@pytest.mark.parametrize(("name", "fed"), [("llama", LLAMA), ("gpt2", GPT2)])
def test_injected_outliers_break_w8a8_alone_and_are_named(
    make_model: MakeModel, make_sequences: MakeSequences, name: str, fed: dict[str, list[str]]
) -> None:
    model, sequences = make_model(name), make_sequences(4, 32)
    for parameter in model.parameters():
        if parameter.dim() > 1:
            parameter.data.mul_(0.5)
    before = Prober(model, sequences)
    harmless = before.damage(before.calibrate())
    exact = logits(model, sequences)
    inject(model, fed, 100.0)
    torch.testing.assert_close(logits(model, sequences), exact, rtol=1e-3, atol=1e-4)

    prober = Prober(model, sequences)
    calibration = prober.calibrate()
    outputs, whole = prober.measure(calibration, schemes=WHOLE, whole=WHOLE)
    assert whole["w8a8"].damage > 20 * harmless
    assert whole["llm-int8"].damage < 2 * harmless
    assert whole["smoothquant"].damage < 2 * harmless

    injected = {matrix for matrices in fed.values() for matrix in matrices}
    scores = prober.predict()
    assert set(ranked(scores)[: len(injected)]) == injected
    rows = build_layer_rows(prober, calibration, outputs, scores, floor_db=25.0)
    assert {row["name"] for row in rows if row["remedy"] != "none"} == injected
    for row in rows:
        if row["name"] in injected:
            assert row["fed_by"] in fed
            assert row["remedy"] == "smoothquant"
            assert row["num_outlier_features"] == len(FEATURES)
            assert row["sqnr_db"]["w8a8"] < 20 < row["sqnr_db"]["llm-int8"]
            assert row["gain_std"] > 10


def test_streams_of_any_batch_size_agree(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    model, sequences = make_model("llama"), make_sequences(4, 32)
    found = []
    for batch_tokens in (32, 128):
        prober = Prober(model, sequences, batch_tokens=batch_tokens)
        calibration = prober.calibrate()
        outputs, whole = prober.measure(calibration, schemes=("w8a8",), whole=("w8a8",))
        ratios = {name: one.db()["w8a8"] for name, one in outputs.by_name.items()}
        crests = {n: one.row()["crest"] for n, one in calibration.inputs.by_name.items()}
        found.append((ratios, crests, {"kl": whole["w8a8"].damage}))
    for first, second in zip(*found, strict=True):
        assert first == pytest.approx(second, rel=1e-4)


def test_progress_is_told_batch_by_batch(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    told: list[str] = []
    sequences = make_sequences(4, 32)
    prober = Prober(make_model("llama"), sequences, batch_tokens=64, tell=told.append)
    prober.measure(prober.calibrate(), schemes=("w8",), whole=("w8a8",))
    prober.predict()
    assert prober.num_batches() == 2
    assert len(told) == 2 + 2 * 2 + 4


def test_maps_of_what_matrices_are_fed(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    prober = Prober(make_model("llama"), make_sequences(2, 32))
    name = "model.layers.0.mlp.down_proj"
    maps = prober.excerpts([name])
    assert list(maps) == [name]
    assert torch.tensor(maps[name]["values"]).shape == (32, 48)


def test_a_model_that_is_broken_before_it_is_rounded(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    model: Any = make_model("llama")
    model.model.layers[1].mlp.up_proj.weight.data *= 1e38
    with pytest.raises(WorkFailed, match=r"layers\.1\.mlp\.down_proj is NaN or infinite"):
        Prober(model, make_sequences(2, 16)).calibrate()


def test_a_model_of_something_else(make_sequences: MakeSequences) -> None:
    with pytest.raises(UserError, match="does not run on input_ids alone"):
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
def test_outputs_of_all_kinds(
    make_model: MakeModel, name: str, kind: str, shape: tuple[int, ...], num_rows: int
) -> None:
    model = make_model(name)
    with torch.inference_mode():
        output = make_forward(model)({"input_ids": IDS})
        plain = model(input_ids=IDS)
    assert (output.kind, tuple(output.values.shape), len(output.rows)) == (kind, shape, num_rows)
    torch.testing.assert_close(output.values, plain[0])


def test_labels_and_places_of_tokens_are_no_words() -> None:
    settings = {"vocab_size": 64, "hidden_size": 24, "num_hidden_layers": 1}
    tags, places = (BertConfig(**settings, num_labels=number) for number in (9, 2))
    with torch.inference_mode():
        output = make_forward(BertForTokenClassification(tags).eval())({"input_ids": IDS})
        answer = make_forward(BertForQuestionAnswering(places).eval())({"input_ids": IDS})
    assert (output.kind, tuple(output.values.shape)) == ("classes", (2, 6, 9))
    assert (answer.kind, tuple(answer.values.shape)) == ("classes", (2, 2, 6))  # of places


@pytest.mark.parametrize(
    "settings",
    [{"num_labels": 1}, {"num_labels": 3, "problem_type": "multi_label_classification"}],
    ids=["one number", "tags that may hold together"],
)
def test_outputs_that_do_not_compete_are_scores(settings: dict[str, Any]) -> None:
    config = GPT2Config(vocab_size=64, n_embd=8, n_layer=1, n_head=2, **settings)
    with torch.inference_mode():
        model = GPT2ForSequenceClassification(config).eval()
        output = make_forward(model)({"input_ids": IDS})
        last = [model(input_ids=ids_N[None]).logits[0] for ids_N in IDS]
    assert output.kind == "scores"
    torch.testing.assert_close(output.values, torch.stack(last))
    assert config.pad_token_id is None


def test_a_decoder_beside_an_encoder_is_given_the_same_ids() -> None:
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


class Spy(nn.Module):
    """Takes what it is given down and gives back what it was made with."""

    def __init__(self, result: Any) -> None:
        super().__init__()
        self.result, self.given = result, dict[str, Any]()

    def forward(self, input_ids: Tensor, use_cache: bool = True) -> Any:
        self.given = {"use_cache": use_cache}
        if isinstance(self.result, Exception):
            raise self.result
        return self.result


def test_keys_and_values_are_not_kept() -> None:
    model = Spy(SimpleNamespace(logits=torch.zeros(2, 6, 3)))
    make_forward(model)({"input_ids": IDS})
    assert model.given == {"use_cache": False}


@pytest.mark.parametrize(
    "result", [SimpleNamespace(), ValueError("wants pixels\nand more"), IndexError("too long")]
)
def test_models_of_other_things_are_refused(result: Any) -> None:
    with pytest.raises(UserError, match=r"does not run on input_ids alone: [^\n]*$"):
        make_forward(Spy(result))({"input_ids": IDS})


def test_a_small_input_is_shown_as_it_is() -> None:
    found = pool_activation_heatmap(torch.tensor([[1.0, -2.0], [0.5, 3.14159]]))
    assert found == {
        "tokens_per_cell": 1,
        "channels_per_cell": 1,
        "values": [[1.0, 2.0], [0.5, 3.142]],
    }


def test_a_large_input_is_pooled_by_its_maxima() -> None:
    x_NI = torch.full((130, 600), 0.5)
    x_NI[129, 599] = -70.0
    x_NI[4, 7] = 3.0
    found = pool_activation_heatmap(x_NI)
    assert (found["tokens_per_cell"], found["channels_per_cell"]) == (3, 3)
    values = torch.tensor(found["values"])
    assert values.shape == (44, 200)
    assert values[43, 199] == 70
    assert values[1, 2] == 3
    assert int((values != 0.5).sum()) == 2
