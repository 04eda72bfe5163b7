"""The verdict on plain int8, against the task metric of trained models."""

from typing import NamedTuple

import pytest
import torch
import transformers
from small_models import TASKS, make_data, make_trained_model, run_in_int8
from torch import nn

from mlscale.core.runs.run import Run
from mlscale.quant import probe_model
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.report.recommendation import describe_recommendation
from mlscale.quant.probe.run import run

CLEAR_DROP = 0.02
HEALTHY_DROP = 0.005


class Case(NamedTuple):
    """The arguments of `judge`. An offset adds outliers to the inputs or to a hidden layer."""

    task: str
    head: str
    seed: int
    input_offset: float
    hidden_offset: float

    @property
    def has_outliers(self):
        return bool(self.input_offset or self.hidden_offset)


def probe(model, batches, **options):
    result = probe_model(model, batches, **options)
    statement = describe_recommendation(result.tables, result.protocol)["recommendation"]
    status = result.tables["recommendation"]["verdict"]["status"]
    assert ("int8 is good enough" in statement) == (status == "good enough")
    return status, statement


def judge(task, head="last", seed=0, input_offset=0.0, hidden_offset=0.0):
    """Return the verdict, and the fall of the task metric on 2,000 other examples."""
    model = make_trained_model(task, head, seed, hidden_offset)
    x, z = make_data(2000, 100 + seed, input_offset)
    with torch.no_grad():
        before = TASKS[task].score(model(x), z)
    assert before > 0.9
    batches = make_data(128, 200 + seed, input_offset)[0].split(32)
    return probe(model, batches)[0], before - TASKS[task].score(run_in_int8(model, x), z)


@pytest.mark.parametrize(
    ("task", "head"),
    [("kelvin", "last"), ("small logits", "fc"), ("anisotropic embedding", "last")],
)
def test_verdict_rejects_damage_that_the_scalar_error_hides(task, head):
    status, drop = judge(task, head, input_offset=250.0)
    assert status == "not good enough"
    assert drop > CLEAR_DROP
    assert judge(task, head)[0] == "good enough"


@pytest.mark.nightly
def test_verdict_agrees_with_the_task_metric_of_trained_models():
    variants = [(task, "last") for task in TASKS] + [
        (task, "fc") for task in TASKS if TASKS[task].width == 3
    ]
    offsets = [(0.0, 0.0), (30.0, 0.0), (100.0, 0.0), (400.0, 0.0), (0.0, 200.0), (0.0, 1000.0)]
    cases = [
        Case(task, head, seed, input_offset, hidden_offset)
        for seed, (task, head) in enumerate(variants, start=301)
        for input_offset, hidden_offset in offsets
    ]
    outcomes = {case: judge(*case) for case in cases}
    damaged = {case: status for case, (status, drop) in outcomes.items() if drop > CLEAR_DROP}
    healthy = [status for case, (status, _) in outcomes.items() if not case.has_outliers]
    assert all(drop < HEALTHY_DROP for case, (_, drop) in outcomes.items() if not case.has_outliers)
    assert len(damaged) >= 30
    assert [case for case, status in damaged.items() if status == "good enough"] == []
    assert healthy.count("good enough") >= 0.8 * len(healthy)


def test_verdict_is_withheld_for_few_or_similar_examples():
    model = make_trained_model("logits", "fc")
    x, z = make_data(2000, 1)
    status, statement = probe(model, x[:8])
    assert status == "withheld"
    assert "only 8 examples" in statement
    status, statement = probe(model, x[z[:, 0] > z[:, 1:].amax(1) + 1][:64], model_output="logits")
    assert status == "withheld"
    assert "the same class for all 64 examples" in statement


class CharacterModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.lm_head = nn.Embedding(50, 16), nn.Linear(16, 50)

    def forward(self, ids):
        return self.lm_head(self.embed(ids))


@pytest.mark.parametrize("is_custom", [False, True])
@pytest.mark.parametrize(("length", "expected"), [(4, "withheld"), (32, "good enough")])
def test_verdict_on_a_language_model_counts_tokens(is_custom, length, expected):
    torch.manual_seed(0)
    config = transformers.GPT2Config(n_layer=1, n_embd=16, n_head=2, vocab_size=50)
    model = CharacterModel() if is_custom else transformers.GPT2LMHeadModel(config)
    assert probe(model, torch.randint(50, (2, length)))[0] == expected


def test_coverage_and_verdict_name_a_custom_head_that_was_not_run(tmp_path):
    config = transformers.BertConfig(
        vocab_size=64, hidden_size=16, num_hidden_layers=1, num_attention_heads=2,
        intermediate_size=32,
    )  # fmt: skip
    config.save_pretrained(tmp_path)
    model = nn.ModuleDict({"bert": transformers.BertModel(config), "out": nn.Linear(16, 16)})
    torch.save(model.state_dict(), tmp_path / "model.pt")
    probe_config = ProbeConfig(
        ckpt=tmp_path / "model.pt", num_sequences=2, seq_len=16, report=False
    )
    result = run(probe_config, Run("quant.probe", probe_config))
    assert result.metrics["coverage"].value == 0.9
    statement = describe_recommendation(result.tables, result.protocol)["recommendation"]
    assert statement.endswith("this is BertModel without the checkpoint's out.weight")


def test_coverage_and_verdict_exclude_layers_that_never_run():
    model = make_trained_model("logits", "fc")
    model.auxiliary = nn.Linear(103, 15)  # three times the weights of the others
    result = probe_model(model, make_data(64, 1)[0])
    assert result.metrics["coverage"].value == 0.25
    statement = describe_recommendation(result.tables, result.protocol)["recommendation"]
    assert statement.startswith("for the 25.0% of the weights that were measured")
