"""Tests that batching and tiling the backward pass leave the sensitivity scores unchanged."""

from dataclasses import replace

import pytest
import torch
from transformers import DebertaV2Config, DebertaV2Model

from mlscale.quant.analysis.gradients import estimate_sensitivity
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.sensitivity import SensitivityEstimator, select_gradient_inputs
from mlscale.quant.metrics import tiled_logits

SCHEME = "w8"  # with int8 activations, a float32 rounding error can change a code


def predict_in_batches(prober, batch_bytes):
    """Return the scores and the size of each batch."""
    sizes = []
    with prober.model.get_input_embeddings().register_forward_pre_hook(
        lambda _, args: sizes.append(len(args[0]))
    ):
        return estimate_sensitivity(prober, scheme=SCHEME, batch_bytes=batch_bytes), sizes


def predict_with_autograd(prober):
    """Return the scores from one example at a time, with the model's own output head."""
    estimator = SensitivityEstimator(
        prober.model, prober.coverage.linears, prober.exact_forward, scheme=SCHEME
    )
    for inputs in select_gradient_inputs(prober.examples):
        estimator.add(inputs)
    return estimator.compute_scores()


@pytest.mark.parametrize("name", ["llama", "gpt2", "albert", "bert for masks", "bert for classes"])
def test_batches_give_the_scores_of_single_examples(make_model, make_sequences, monkeypatch, name):
    monkeypatch.setattr(tiled_logits, "TILE_ENTRIES", 24)
    model, examples, steps = make_model(name), make_sequences(4, 21), []
    if name == "llama":  # with an odd size, one draw per batch differs from one per example
        model.resize_token_embeddings(67, mean_resizing=False)
    if name == "bert for masks":
        torch.nn.init.normal_(model.get_output_embeddings().bias)
    shorter = {"input_ids": examples.inputs[3]["input_ids"][:9]}
    examples = replace(examples, inputs=(*examples.inputs[:3], shorter))
    prober = Prober(model, examples, on_progress=steps.append)
    scores, sizes = predict_in_batches(prober, 2**29)
    assert (sizes, len(steps)) == ([3, 1], 4)
    assert scores == pytest.approx(predict_with_autograd(prober), rel=1e-3)


def test_batches_fit_the_memory_limit(make_model, make_sequences):
    prober = Prober(make_model("gpt2"), make_sequences(5, 20))
    # Three blocks of 128 + 64 + 160 + 160 features, twice, and 64 logits
    sequence_bytes = 20 * 4 * (2 * 3 * 512 + 64)
    assert predict_in_batches(prober, 2 * sequence_bytes)[1] == [2, 2, 1]
    assert predict_in_batches(prober, 2 * sequence_bytes - 1)[1] == [1] * 5
    assert predict_in_batches(prober, 0)[1] == [1] * 5


def test_relative_position_projections_prevent_batching(make_sequences):
    config = DebertaV2Config(
        vocab_size=64,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=32,
        relative_attention=True,
        pos_att_type=["c2p", "p2c"],
    )
    prober = Prober(DebertaV2Model(config).eval(), make_sequences(2, 32))
    assert predict_in_batches(prober, 2**29) == (predict_with_autograd(prober), [1, 1])
