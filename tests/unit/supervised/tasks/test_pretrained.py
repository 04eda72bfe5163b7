"""Tests for `--model` and `--data` tasks, with tiny Transformers models on disk."""

import csv
import json
import shutil
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch_features import requires_refused_legacy_format

from mlscale.core.config.base import SeededConfig
from mlscale.core.errors import UserError
from mlscale.core.inputs.decisions import COPIES_QUESTION, reuse_decisions
from mlscale.core.inputs.recorder import record_inputs
from mlscale.supervised.tasks.evaluation import evaluate
from mlscale.supervised.tasks.options import TaskOptions
from mlscale.supervised.tasks.pretrained.shared_examples import may_share_examples
from mlscale.supervised.tasks.registry import load_task
from mlscale.supervised.tasks.saving import serialize_model

pytestmark = pytest.mark.slow

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "good", "bad", "film", "plot", "é"]
LINES = [" ".join(np.random.default_rng(seed).choice(WORDS[5:], 6)) for seed in range(60)]
SIZES = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(TaskOptions, SeededConfig):
    task: str = "transformers"
    batch_size: int = 2
    holds_out_validation: bool = False


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    import transformers

    root = tmp_path_factory.mktemp("models")
    tokenizer = transformers.BertTokenizer(
        {word: index for index, word in enumerate(WORDS)}, strip_accents=False
    )
    sizes = {**SIZES, "vocab_size": len(WORDS), "max_position_embeddings": 12}
    bert_config = transformers.BertConfig(intermediate_size=8, **sizes)
    classifier_config = transformers.BertConfig(
        intermediate_size=8, id2label={0: "POS", 1: "NEG"}, **sizes
    )
    resnet_config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1])
    image_processor = transformers.ConvNextImageProcessorPil(size={"shortest_edge": 8})
    for name, components in {
        "bert": (transformers.BertForMaskedLM(bert_config), tokenizer),
        "classifier": (transformers.BertForSequenceClassification(classifier_config), tokenizer),
        "gpt2": (transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes)).half(), tokenizer),
        "resnet": (transformers.ResNetForImageClassification(resnet_config), image_processor),
        "no-tokenizer": (transformers.BertForMaskedLM(bert_config),),
    }.items():
        for component in components:
            component.save_pretrained(root / name)
    shutil.copytree(root / "gpt2", root / "gpt2-with-eos")
    tokenizer.eos_token = "[SEP]"
    tokenizer.save_pretrained(root / "gpt2-with-eos")
    return root


@pytest.fixture
def load(models, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    Path("text.txt").write_text("\n".join(LINES), "utf-8")
    write_table("reviews.csv", [(line, "pos" if "good" in line else "neg") for line in LINES])
    return lambda model, data, **options: load_task(
        Config(model=str(models / model), data=data, **options)
    )


def write_table(name, rows, header=("text", "label"), encoding="utf-8", **dialect):
    with Path(name).open("w", newline="", encoding=encoding) as file:
        csv.writer(file, **dialect).writerows([header, *rows])


def read_all(task, split="train", seed=0):
    return task.get_batch(np.arange(len(getattr(task, split))), seed, split)


def export(task, auto_class):
    import transformers

    model = task.make_model(0).eval()
    for name, content in serialize_model(task, model).items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_bytes(content)
    return model, getattr(transformers, auto_class).from_pretrained("model")


def test_causal_lm_packs_the_text_and_reports_the_models_own_loss(load):
    task = load("gpt2", "text.txt")
    train, test = read_all(task).inputs["input_ids"], read_all(task, "test").inputs["input_ids"]
    sequences = torch.cat([train, test])
    assert (len(train), len(test)) == (29, 3)
    assert [WORDS[i] for i in sequences[:, 1:].flatten()] == " ".join(LINES).split()[: 32 * 11]
    model, reloaded = export(task, "AutoModelForCausalLM")
    assert model.dtype == torch.float32
    expected = reloaded(test, labels=test).loss.item()
    assert evaluate(task, [model])[0]["test_loss"] == pytest.approx(expected)
    assert len(load("gpt2", "text.txt", max_train_samples=9).train) == 9


@pytest.mark.parametrize("test_data", [None, "test.txt"])
def test_repetitive_text_has_no_test_scores_unless_a_stored_run_had_them(load, test_data):
    text = "\n".join(LINES[:10]) + "\n"
    Path("train.txt").write_text(text * 40, "utf-8")
    Path("test.txt").write_text(text * 4, "utf-8")
    assert not load("gpt2", "train.txt", test_data=test_data).reports_test_scores
    with pytest.raises(UserError, match="no scores can be compared"):
        load("gpt2", "train.txt", test_data=test_data, holds_out_validation=True)
    Path("manifest.json").write_text(json.dumps({"decisions": {COPIES_QUESTION: False}}))
    with reuse_decisions(Path("manifest.json")):
        assert load("gpt2", "train.txt", test_data=test_data).reports_test_scores


def test_source_has_trained_on_a_test_text_that_repeats_its_data(load):
    with record_inputs() as recorder:
        trained = Config(model=load("gpt2", "text.txt").name, data="text.txt")
    digests = {entry.digest for entry in recorder.tracked.values()}
    Path("test.txt").write_text("\n".join(LINES * 4), "utf-8")
    assert may_share_examples(trained, digests, replace(trained, test_data="test.txt"))


def test_corpus_gives_the_same_tokens_in_any_encoding_and_from_the_cache(load, monkeypatch):
    expected = load("gpt2", "text.txt").source.sha256
    Path("windows.txt").write_bytes("\r\n".join(LINES).encode("utf-16"))
    monkeypatch.setattr("mlscale.supervised.tasks.pretrained.token_cache.MIN_CACHED_BYTES", 0)
    assert load("gpt2", "windows.txt").source.sha256 == expected
    with monkeypatch.context() as patch:
        patch.delattr("mlscale.supervised.tasks.pretrained.tokens._encode")
        assert load("gpt2", "windows.txt").source.sha256 == expected
    Path("windows.txt").write_bytes("\r\n".join(reversed(LINES)).encode("utf-16"))
    assert load("gpt2", "windows.txt").source.sha256 != expected


def test_masked_lm_has_fresh_training_masks_and_fixed_test_masks(load):
    task = load("bert", "text.txt")
    batch = read_all(task)
    original = torch.tensor([WORDS.index(word) for word in " ".join(LINES).split()]).view(-1, 10)
    original, labels = original[: batch.size], batch.targets[:, 1:-1]
    is_selected = labels != -100
    assert batch.num_targets == is_selected.sum() == 2 * batch.size
    assert torch.equal(labels[is_selected], original[is_selected])
    inputs = batch.inputs["input_ids"][:, 1:-1]
    assert torch.equal(inputs[~is_selected], original[~is_selected])
    assert 0.6 < (inputs[is_selected] == WORDS.index("[MASK]")).float().mean() < 0.95
    assert not torch.equal(batch.targets, read_all(task, seed=1).targets)
    assert torch.equal(read_all(task, "test").targets, read_all(task, "test", seed=1).targets)


@pytest.mark.parametrize(
    ("model", "classes"),
    [("bert", ["neg", "pos"]), ("gpt2", ["neg", "pos"]), ("classifier", ["POS", "NEG"])],
)
def test_text_classifier_is_saved_with_the_class_names_it_was_trained_on(load, model, classes):
    task = load(model, "reviews.csv")
    _, reloaded = export(task, "AutoModelForSequenceClassification")
    batch = read_all(task)
    assert list(reloaded.config.id2label.values()) == classes
    has_good = (batch.inputs["input_ids"] == WORDS.index("good")).any(1).tolist()
    assert [classes[label].lower() == "pos" for label in batch.targets] == has_good
    assert (len(task.train), len(task.test), task.has_output_loss) == (53, 7, True)


def test_labeled_table_variants_splits_and_numeric_labels(load):
    rows = [(line, "pos" if "good" in line else "neg") for line in LINES]
    write_table("excel.csv", rows, ("Body", "verdict"), "utf-16", delimiter=";")
    assert load("bert", "excel.csv").source.sha256 == load("bert", "reviews.csv").source.sha256
    write_table("other.csv", [*rows[:19], ("a plot", "neutral")])
    task = load("bert", "reviews.csv", test_data="other.csv")
    assert (len(task.train), len(task.test), task.num_classes) == (41, 20, 3)
    assert any(note.endswith("cannot be learned: 'neutral'") for note in task.notes)
    write_table("ids.csv", [(line, int(label == "pos")) for line, label in rows[:20]])
    with pytest.raises(UserError, match=r"test data has '0', '1', and .* has 'neg', 'pos'"):
        load("bert", "reviews.csv", test_data="ids.csv")
    write_table("scores.csv", [(line, index / 7) for index, line in enumerate(LINES)])
    task = load("bert", "scores.csv")
    assert (task.metric_names, task.has_output_loss) == (("test_loss",), True)


@pytest.mark.parametrize(
    ("model", "suffix"),
    [
        ("gpt2", "txt"),
        ("gpt2-with-eos", "jsonl"),
        ("bert", "jsonl"),
        ("bert", "csv"),
        ("gpt2-with-eos", "qa.jsonl"),
        ("resnet", "images"),
    ],
)
def test_test_examples_are_left_out_of_training_unless_a_stored_run_has_them(
    load, model, suffix, monkeypatch
):
    for name, indices in (("all", range(40)), ("sample", range(0, 40, 4))):
        write_examples(f"{name}.{suffix}", indices)
    write_examples(f"others.{suffix}", [index for index in range(40) if index % 4])
    options = {"test_data": f"sample.{suffix}"}
    monkeypatch.setattr("mlscale.supervised.tasks.pretrained.token_cache.MIN_CACHED_BYTES", 0)
    task, expected = (load(model, f"{name}.{suffix}", **options) for name in ("all", "others"))
    torch.testing.assert_close(read_all(task).inputs, read_all(expected).inputs)
    (note,) = (note for note in task.notes if note.startswith("left out"))
    assert suffix == "txt" or note.startswith("left out 10 ")
    Path("manifest.json").write_text(json.dumps({"decisions": {COPIES_QUESTION: False}}))
    with reuse_decisions(Path("manifest.json")):
        assert len(load(model, f"all.{suffix}", **options).train) > len(task.train)

    # A source whose data has some of the test examples, or has changed, may have trained on them.
    with record_inputs() as recorder:
        load(model, f"others.{suffix}")
    digests = {entry.digest for entry in recorder.tracked.values()}
    write_examples(f"mixed.{suffix}", [1, 40, 41, 42, 43])
    trained = Config(model=task.name, data=f"others.{suffix}")
    tested = replace(trained, data=f"all.{suffix}", **options)
    assert not may_share_examples(trained, digests, tested)
    assert may_share_examples(trained, set(), tested)
    assert may_share_examples(trained, digests, replace(tested, test_data=f"mixed.{suffix}"))


def write_examples(name, indices):
    from PIL import Image

    texts = [f"{LINES[index]} {LINES[index + 1]}" for index in indices]
    labels = ["pos" if index % 3 else "neg" for index in indices]
    if name.endswith("images"):
        for index, label in zip(indices, labels, strict=True):
            Path(name, label).mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (9, 9), (index, 0, 0)).save(f"{name}/{label}/{index:02}.png")
    elif name.endswith("csv"):
        write_table(name, zip(texts, labels, strict=True))
    elif name.endswith("txt"):
        Path(name).write_text("".join(f"{LINES[k]} film plot\n" for k in indices), "utf-8")
    else:
        rows = [
            {"prompt": "a", "completion": f" {text}"} if "qa" in name else {"text": text}
            for text in (LINES[index] for index in indices)
        ]
        Path(name).write_text("\n".join(map(json.dumps, rows)), "utf-8")


def test_test_data_that_has_all_examples_of_a_class_is_rejected(load):
    rows = [(line, "neg") for line in LINES if "good" not in line]
    write_table("negative.csv", [*rows, ("a", "pos")])
    with pytest.raises(UserError, match="none has the label 'neg'"):
        load("bert", "reviews.csv", test_data="negative.csv")


def test_image_directory_and_hub_dataset_give_the_same_task(load, monkeypatch):
    import datasets
    from PIL import Image

    colors, rows = {"blue": (0, 0, 255), "red": (255, 0, 0)}, {"image": [], "label": []}
    for label, (name, color) in enumerate(colors.items()):
        Path("images", name).mkdir(parents=True)
        for index in range(5):
            Image.new("RGB", (9 + index, 12), color).save(f"images/{name}/{index}.png")
            rows["image"].append(f"images/{name}/{index}.png")
            rows["label"].append(label)
    features = {"image": datasets.Image(), "label": datasets.ClassLabel(names=list(colors))}
    hub = {"train": datasets.Dataset.from_dict(rows, datasets.Features(features))}
    monkeypatch.setattr(datasets, "load_dataset", lambda *_, **__: hub)
    task = load("resnet", "images")
    batch = read_all(task)
    pixels = batch.inputs["pixel_values"]
    assert torch.equal(pixels.mean((2, 3)).argmax(1) == 0, batch.targets == 1)
    assert torch.equal(pixels, read_all(load("resnet", "owner/colors")).inputs["pixel_values"])
    _, reloaded = export(task, "AutoModelForImageClassification")
    assert reloaded.config.id2label == {0: "blue", 1: "red"}


@pytest.mark.parametrize(
    ("model", "data", "options", "message"),
    [
        ("missing", "text.txt", {}, "is not a directory"),
        ("no-tokenizer", "text.txt", {}, "tokenizer"),
        ("gpt2", "missing.txt", {}, "--data missing.txt: no such file"),
        ("gpt2", "text.txt", {"seq_len": 13}, "exceeds the context length"),
        ("gpt2", "text.txt", {"objective": "masked-lm"}, "does not support masked-lm"),
        ("bert", "text.txt", {"objective": "causal-lm"}, "does not support causal-lm"),
        ("bert", "reviews.csv", {"label_column": "lable"}, "did you mean --label-column 'label'"),
        ("resnet", "text.txt", {}, "not a directory of image classes"),
    ],
)
def test_unsuitable_model_or_data_is_rejected(load, model, data, options, message):
    with pytest.raises(UserError) as raised:
        load(model, data, **options)
    assert message in f"{raised.value.message} {raised.value.hint}"


@requires_refused_legacy_format
def test_model_in_legacy_format_is_rejected_with_its_conversion(load, models, tmp_path):
    path = shutil.copytree(models / "bert", tmp_path / "legacy")
    state = load_file(models / "bert/model.safetensors")
    (path / "model.safetensors").unlink()
    torch.save(state, path / "pytorch_model.bin", _use_new_zipfile_serialization=False)
    with pytest.raises(UserError, match=r"before PyTorch 1\.6") as raised:
        load(path, "text.txt")
    assert "torch.save(torch.load(" in raised.value.hint


def test_model_tasks_read_saved_datasets(load):
    from datasets import ClassLabel, Dataset, DatasetDict, Features, Image

    texts = DatasetDict(
        train=Dataset.from_dict({"text": LINES[:40], "label": [0, 1] * 20}),
        test=Dataset.from_dict({"text": LINES[40:], "label": [0, 1] * 10}),
    ).cast_column("label", ClassLabel(names=["pos", "neg"]))
    texts.save_to_disk("labeled")
    texts.remove_columns("label").save_to_disk("unlabeled")
    images = Dataset.from_dict(
        {"image": [np.full((8, 8, 3), k, np.uint8) for k in range(4)], "label": [0, 1] * 2},
        features=Features({"image": Image(), "label": ClassLabel(names=["cat", "dog"])}),
    )
    DatasetDict(train=images, validation=images.select([0, 1])).save_to_disk("images")
    for model, data, options, expected in (
        ("bert", "labeled", {}, "40 training and 20 test texts with 2 classes"),
        ("bert", "labeled/train", {"test_data": "labeled"}, "40 training and 20 test texts"),
        ("gpt2", "unlabeled", {}, "using the train split"),
        ("resnet", "images", {}, "2 training and 2 test images with 2 classes"),
    ):
        assert expected in " ".join(load(model, data, **options).notes)
