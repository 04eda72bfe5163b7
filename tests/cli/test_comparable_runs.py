"""Tests that the test data, and not the training data, decides whether runs are comparable."""

import json
import shutil
from pathlib import Path

import pytest
from matrix import nightly
from task_models import make_texts, save_text_model, save_vit, write_conversations, write_images

import mlscale
from mlscale.cli.main import run_command

CUSTOM_TASK = """
import torch, mlscale

def make_data(size, seed):
    inputs = torch.randn(size, 4, generator=torch.Generator().manual_seed(seed))
    return torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long())

def make_task(size, test_seed):
    model = lambda: torch.nn.Linear(4, 2)
    return mlscale.Task(model=model, train=make_data(size, 0), test=make_data(16, test_seed))

base = lambda: make_task(32, 1)
grown = lambda: make_task(48, 1)
other = lambda: make_task(32, 2)
"""


@pytest.fixture(autouse=True)
def working_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(out, **options):
    mlscale.run("batch.train", epochs=1, out=out, quiet=True, **options)


def is_comparable(run):
    code = run_command(["runs", "check", run, "--baseline", "base"])
    assert code in (0, 2, 3)
    return code != 2


def test_custom_task_may_change_its_training_examples():
    Path("growing_task.py").write_text(CUSTOM_TASK)
    for name in ("base", "grown", "other"):
        train(name, task=f"growing_task.py:{name}")
    assert (is_comparable("grown"), is_comparable("other")) == (True, False)


def write_split(kind, directory, split, texts):
    directory.mkdir(exist_ok=True)
    if kind == "chat":
        write_conversations(f"{directory}/{split}.jsonl", texts)
    elif kind == "text":
        Path(directory, f"{split}.txt").write_text("\n".join(texts))
    else:
        rows = [json.dumps({"text": text, "label": "ab"[len(text) % 2]}) for text in texts]
        Path(directory, f"{split}.jsonl").write_text("\n".join(rows))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["chat", nightly("text"), nightly("labels")])
def test_model_may_change_the_training_split_of_its_data(kind):
    save_text_model("BertForSequenceClassification" if kind == "labels" else "LlamaForCausalLM")
    texts = list(dict.fromkeys(make_texts(120)))
    for name, num_train, first_test in (("base", 40, 70), ("grown", 60, 70), ("other", 40, 80)):
        write_split(kind, Path(f"{name}_data"), "train", texts[:num_train])
        write_split(kind, Path(f"{name}_data"), "test", texts[first_test : first_test + 20])
        train(name, model="model", data=f"{name}_data", seq_len=16 if kind == "text" else 64)
    assert (is_comparable("grown"), is_comparable("other")) == (True, False)


@pytest.mark.nightly
@pytest.mark.slow
def test_image_classifier_may_change_its_training_images():
    save_vit(["cat", "dog"])
    write_images("base_data/train", ["cat", "dog"], 12)
    first, second, *_ = write_images("base_data/test", ["cat", "dog"], 6, size=20)
    for name in ("grown", "other"):
        shutil.copytree("base_data", f"{name}_data")
    next(Path("grown_data/train/cat").iterdir()).unlink()
    shutil.copy(second, str(first).replace("base_data", "other_data"))
    for name in ("base", "grown", "other"):
        train(name, model="model", data=f"{name}_data")
    assert (is_comparable("grown"), is_comparable("other")) == (True, False)


@pytest.mark.slow
def test_test_data_files_decide_even_if_the_tokens_differ():
    save_text_model("LlamaForCausalLM")
    texts = list(dict.fromkeys(make_texts(100)))
    write_conversations("held.jsonl", texts[70:])
    for name, num_train in (("base", 40), ("grown", 60)):
        write_conversations(f"{name}.jsonl", texts[:num_train])
        train(name, model="model", data=f"{name}.jsonl", test_data="held.jsonl")
    document = json.loads(Path("grown/result.json").read_text())
    document["test_set"]["digest"] = "of another tokenizer"
    Path("grown.json").write_text(json.dumps(document))
    assert is_comparable("grown.json")


@pytest.mark.slow
def test_reports_are_comparable_if_their_runs_have_the_same_test_set():
    save_text_model("LlamaForCausalLM")
    texts = list(dict.fromkeys(make_texts(120)))
    options = {"model": "model", "seq_len": 16, "epochs": 1, "gpus": 2, "engine": "simulate"}
    for name, num_train, first_test in (("base", 40, 70), ("grown", 60, 70), ("other", 40, 80)):
        write_split("text", Path(f"{name}_data"), "train", texts[:num_train])
        write_split("text", Path(f"{name}_data"), "test", texts[first_test : first_test + 20])
        mlscale.run("decentral.train", data=f"{name}_data", out=f"{name}_run", **options)
        assert run_command(["decentral", "report", f"{name}_run", "--out", name]) == 0
    assert (is_comparable("grown"), is_comparable("other")) == (True, False)
