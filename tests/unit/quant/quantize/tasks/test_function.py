"""Tests for `--task FILE.py:FUNCTION`."""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy import stats
from task_models import quantize

import mlscale
from mlscale.core.errors import GateFailed, UserError
from mlscale.quant import load_quantized
from mlscale.quant.quantize.tasks.base import TaskModel
from mlscale.quant.quantize.tasks.function import FunctionTask

NET = """
import threading
import torch
from torch import nn

X = torch.randn(40, 3, 8, 8, generator=torch.Generator().manual_seed(1))

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.Conv2d(8, 5, 1))

    def forward(self, images):
        return self.body(images)

class Locked(Net):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()

class Detector(Net):
    def forward(self, images):
        grids = self.body(images).flatten(2).mT
        found = [cells[cells[:, 4] > cells[:, 4].mean()] for cells in grids]
        return [{"boxes": cells[:, :4], "scores": cells[:, 4]} for cells in found]

class Thresholded(Net):
    def forward(self, images):
        cells = self.body(images).flatten()
        return cells[(1000 * cells).long() % 2 == 0]

def build(): return Net(), list(X.split(4))
def locked(): return Locked(), list(X.split(4))
def detector(): return Detector(), list(X.split(4))
def thresholded(): return Thresholded(), list(X.split(4))

def energy(model):
    values = model(X).square().mean(dim=(1, 2, 3))
    return {"energy": values, "peak value": values.max()}

def count(model):
    return [len(model(x[None])[0]["boxes"]) for x in X]

def length(model):
    return len(model(X))

def train(model):
    return model.train()(X + 5).mean()

def fail_when_quantized(model):
    return model.body[0].out_channels / isinstance(model.body[0], nn.Conv2d)

def make_task():
    pass
"""


@pytest.fixture
def net():
    Path("net.py").write_text(NET)
    names = runpy.run_path("net.py")
    torch.manual_seed(0)
    names["model"] = names["Net"]().eval()
    torch.save(names["model"].state_dict(), "model.pt")
    return names


def run_task(function, factory="build", **options):
    return quantize("model.pt", model_factory=f"net.py:{factory}", task=function, **options)


def evaluate(expression, models=(0, 1)):
    """Evaluate a function's body on two plain values, which stand for any callable."""
    Path("task.py").write_text(f"import random, torch, mlscale\ndef f(m): return {expression}")
    task = FunctionTask("task.py:f", seed=0)
    original, quantized = (TaskModel(module=model, forward=None) for model in models)
    return task.compare(task.measure(original), quantized)


def test_function_task_equals_the_function_on_the_original_and_the_export(net):
    result = run_task("net.py:energy", require="task_energy_change>=-1")
    with torch.no_grad():
        before = net["energy"](net["model"])["energy"].double()
        after = net["energy"](load_quantized("run", net["Net"]()))["energy"].double()
    table = result.tables["task"]
    assert (table["before"], table["after"]) == pytest.approx(
        (float(before.mean()), float(after.mean()))
    )
    assert table["ci95"] == pytest.approx(stats.ttest_rel(after, before).confidence_interval())
    peak = result.metrics["task_peak_value_change"]
    assert (peak.value, peak.ci95) == (pytest.approx(float(after.max() - before.max())), None)
    assert result.answer.startswith("On 40 task examples, the metric energy changes by")
    assert "peak value" in Path("run/report.html").read_text()
    with pytest.raises(GateFailed):
        run_task("net.py:energy", require="task_peak_value_change>=1")
    with pytest.raises(UserError, match="unknown metric 'task_energy'"):
        run_task(".", require="task_energy>=1")


@pytest.mark.parametrize(
    ("expression", "measured", "after", "count"),
    [
        ("m + 0.5", "score", 1.5, None),
        ("torch.tensor(2.0 * m)", "score", 2, None),
        ("(torch.tensor([x > m]) for x in range(4))", "score", 0.5, 4),
        ("[{'iou': x * m} for x in range(3)]", "iou", 1, 3),
        ("{'accuracy': 90 - 20 * m}", "accuracy", 70, None),
    ],
)
def test_function_task_accepts_numbers_mappings_and_values(expression, measured, after, count):
    table = evaluate(expression)
    assert (table["measured"], table["after"], table["texts"]) == (measured, after, count)


def test_function_task_pairs_shuffled_examples():
    assert evaluate("[random.random() + float(torch.rand(())) for _ in range(9)]")["change"] == 0


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("None", "NoneType"),
        ("{'name': 'text'}", "str as 'name'"),
        ("(0.3, 0.9)", "tuple"),
        ("torch.ones(3, 2)", r"shape \[3, 2\]"),
        ("[]", "shape"),
        ("{}", "no metric"),
        ("[1, float('nan')]", "NaN"),
        ("[1] * (2 + m)", "2 values of 'score' for the original model, but 3"),
        ("{'a': 1, 'a change': 2}", "task_a_change"),
        ("mlscale.Task(model=torch.nn.Identity, train=[1], test=[1])", "training Task"),
    ],
)
def test_function_task_rejects_other_results(expression, message):
    with pytest.raises(UserError, match=message):
        evaluate(expression)


def test_function_task_explains_the_task_of_training_commands(net):
    with pytest.raises(UserError, match="must take the model") as caught:
        run_task("net.py:make_task")
    assert "returns a Task" in caught.value.hint


def test_failure_in_the_function_keeps_the_export(net):
    with pytest.raises(UserError, match=r"ZeroDivisionError.*is complete, but was not evaluated"):
        run_task("net.py:fail_when_quantized")
    assert json.loads(Path("run/result.json").read_text())["status"] == "failed"
    exported = load_quantized("run", net["Net"]())
    torch.testing.assert_close(exported(net["X"]), net["model"](net["X"]), atol=0.05, rtol=0)


@pytest.mark.parametrize("factory", ["build", "locked"])
def test_function_cannot_change_the_export(net, factory):
    run_task("net.py:train", factory)
    assert not load_quantized("run", net["Net"]()).body[1].running_mean.any()


@pytest.mark.parametrize(
    ("factory", "function"), [("detector", "count"), ("thresholded", "length")]
)
def test_variable_outputs_need_a_function(net, factory, function):
    for command in ("quant.probe", "quant.quantize"):
        with pytest.raises(UserError) as caught:
            mlscale.run(command, ckpt="model.pt", model_factory=f"net.py:{factory}", quiet=True)
        assert "fixed shape" in caught.value.hint
    result = run_task(f"net.py:{function}", factory)
    exported = load_quantized("run", net[factory]()[0])
    assert result.tables["task"]["after"] == pytest.approx(np.mean(net[function](exported)))
    assert result.tables["model"] is None
