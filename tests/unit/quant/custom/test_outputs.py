"""The comparison of a custom module's outputs, against NumPy."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from mlscale.core.runs.run import Run
from mlscale.quant import probe_model
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.custom.batches import read_batches
from mlscale.quant.custom.forward import inspect_module_output
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.quantize.degradation import find_severe_degradation


class Replay(nn.Module):
    """Returns the rows of given outputs."""

    def __init__(self, outputs):
        super().__init__()
        self.outputs = {name: torch.tensor(x) for name, x in outputs.items()}

    def forward(self, x):
        return {name: values[x.long()] for name, values in self.outputs.items()}


def compare(before, after, model_output="auto", batch_size=8):
    models = Replay(before), Replay(after)
    indices = torch.arange(len(next(iter(before.values())))).float()
    examples = read_batches(indices.split(batch_size), models[0], 1000, "test")
    run = Run("quant.probe", ProbeConfig(ckpt=Path("model.pt")))
    forwards = list(map(inspect_module_output(models[0], examples, model_output, run).bind, models))
    comparison = ModelComparison(forwards[0](examples.inputs[0]).kind)
    for batch in examples.batches(1):
        comparison.add(batch, *(forward(batch.inputs) for forward in forwards))
    return comparison.row()


def compute_sqnr(p, q):
    return 10 * np.log10(np.square(p).sum() / np.square(p - q).sum())


def sigmoid(x):
    return 1 / (1 + np.exp(-x))


@pytest.mark.parametrize(
    ("shape", "axis", "name"),
    [
        ((40, 12), 1, "y[:, 4:12]"),
        ((40, 30, 12), 2, "y[..., 4:12]"),
        ((40, 84, 200), 1, "y[:, 4:84]"),
        ((40, 12, 5, 5), 1, "y[:, 4:12]"),
        ((40, 20, 20, 12), 3, "y[..., 4:12]"),
    ],
)
def test_comparison_separates_scores_from_pixels_in_any_layout(shape, axis, name):
    rng = np.random.default_rng(0)
    z = np.moveaxis(rng.standard_normal(shape), axis, -1)
    priors = np.linspace(-9, 0, z.shape[-1] - 4)  # rare classes must not form their own group

    def detect(z):
        return np.concatenate([300 + 50 * z[..., :4], sigmoid(z[..., 4:] + priors)], axis=-1)

    p, q = detect(z), detect(z + 0.05 * rng.standard_normal(z.shape))
    row = compare(*({"y": np.moveaxis(x, -1, axis)} for x in (p, q)))
    assert (row["outputs"][0]["name"], len(row["outputs"])) == (name, 3)
    assert row["hidden_sqnr_db"] == pytest.approx(compute_sqnr(p[..., 4:], q[..., 4:]), abs=0.01)


def test_comparison_keeps_the_dead_features_of_an_embedding_with_the_others():
    rng = np.random.default_rng(0)
    p = rng.standard_normal((40, 384)) * np.where(np.arange(384) < 3, 1e-8, 1)
    q = p + 0.01 * rng.standard_normal(p.shape)
    row = compare({"y": p}, {"y": q})
    assert "outputs" not in row
    assert row["hidden_sqnr_db"] == pytest.approx(compute_sqnr(p, q), abs=0.01)


@pytest.mark.parametrize("width", [1, 5])
@pytest.mark.parametrize("is_probability", [False, True])
def test_comparison_tells_probabilities_from_logits(width, is_probability):
    rng = np.random.default_rng(0)
    p = rng.standard_normal((200, width))
    p[0] = 0.5  # the first batch looks like probabilities either way
    q = p + 0.3 * rng.standard_normal(p.shape)
    same = (p > 0) == (q > 0) if is_probability or width == 1 else p.argmax(1) == q.argmax(1)
    outputs = ({"y": sigmoid(x) if is_probability else x} for x in (p, q))
    assert compare(*outputs, "logits", batch_size=1)["top1"] == pytest.approx(same.mean())


@pytest.mark.parametrize("library", ["torchvision.models.resnet", "timm.models.resnet"])
def test_small_logits_of_a_vision_library_are_not_probabilities(library, monkeypatch):
    monkeypatch.setattr(Replay, "__module__", library)
    p, q = np.random.default_rng(0).random((2, 200, 5))
    same = p.argmax(1) == q.argmax(1)
    assert compare({"y": p}, {"y": q}, "logits")["top1"] == pytest.approx(same.mean())


@pytest.mark.parametrize("convention", ["last", "first", "sigmoid", "probabilities"])
def test_agreement_of_a_detector_counts_objects(convention):
    def detect(classes):
        scores = np.where(classes[..., None] == np.arange(3), 6.0, -4.0)
        background = [np.full((8, 50, 1), 3.0)]
        parts = {"last": [scores, *background], "first": [*background, scores]}
        logits = np.concatenate(parts.get(convention, [scores]), axis=-1)
        named = {"scores": sigmoid(logits)} if convention == "probabilities" else {"logits": logits}
        return {"pred_boxes": np.full((8, 50, 4), 0.5), **named}

    before = np.full((8, 50), -1)
    before[:, :3] = [0, 1, 2]
    after = before.copy()
    after[:, 1:4] = [2, -1, 0]  # one object keeps its class, one changes, one is lost, one is new
    assert compare(detect(before), detect(after))["top1"] == 0.25


def test_integer_levels_that_change_by_one_step_are_reported_but_not_severe():
    rng = np.random.default_rng(0)
    pixels, actions = rng.integers(1, 250, (40, 64)), rng.integers(6, size=40)
    before = {"pixels": pixels, "actions": actions}
    after = {"pixels": pixels + pixels % 2, "actions": np.where(np.arange(40) < 10, 7, actions)}
    row = compare(before, after)
    agreements = {output["name"]: output["top1"] for output in row["outputs"]}
    assert agreements == pytest.approx({"actions": 0.75, "pixels": 1 - (pixels % 2).mean()})
    assert find_severe_degradation(row, None) == ["actions: 25% of the values change"]


def test_comparison_skips_undefined_values_but_not_new_nans():
    p = np.random.default_rng(0).standard_normal((16, 3))
    masked = np.where(p > 1, -np.inf, p)
    assert compare({"a": p, "b": masked}, {"a": p, "b": masked})["quantization_error"] == 0
    row = compare({"a": p, "b": p}, {"a": p + 0.1, "b": p * np.nan})
    assert row["outputs"][0]["name"] == "b"
    assert np.isnan(row["quantization_error"])


class Towers(nn.Module):
    """Only the second tower has inputs that int8 cannot represent."""

    def __init__(self, join):
        super().__init__()
        self.first, self.second = nn.Linear(32, 4), nn.Linear(32, 4)
        self.scale = torch.where(torch.arange(32) < 2, 300.0, 1.0)
        self.second.weight.data /= self.scale
        self.join = join

    def forward(self, x):
        return self.join(self.first(x), self.second(x * self.scale))


@pytest.mark.parametrize(
    "join",
    [
        lambda a, b: {"logits": a, "values": b},
        lambda a, b: (a, b.argmax(1)),
        lambda a, b: b.argmax(1) + 0 * a.argmax(1),
        lambda a, b: torch.cat([1e4 * a, b], dim=1),
    ],
)
def test_probe_ranks_a_layer_by_the_output_that_it_feeds(join):
    torch.manual_seed(0)
    result = probe_model(Towers(join), list(torch.randn(4, 64, 32)))
    scores = {row["name"]: row["rank_score"] for row in result.tables["layers"]}
    assert scores["second"] > 100 * scores["first"]
    assert result.tables["recommendation"]["verdict"]["status"] == "not good enough"


@pytest.mark.parametrize(
    ("head", "labels", "is_classifier"),
    [
        ("fc", None, False),
        ("fc", torch.arange(8), True),
        ("classifier", None, True),
        ("classifier", torch.ones(8, 3), False),
    ],
)
def test_name_of_a_head_does_not_make_a_regressor_a_classifier(head, labels, is_classifier):
    model = nn.Sequential()
    model.add_module(head, nn.Linear(16, 3))
    batch = torch.randn(8, 16) if labels is None else [torch.randn(8, 16), labels]
    assert ("top1" in probe_model(model, [batch]).metrics) == is_classifier
