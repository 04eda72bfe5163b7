"""Tests for the file formats of `--task`, entity F1, intervals and the changed examples."""

import csv
import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import transformers as hf
from task_models import make_texts, make_tokenizer, quantize, save_text_model
from tokenizers import SentencePieceBPETokenizer
from torch import nn

from mlscale.core.statistics.intervals import paired_accuracy_interval
from mlscale.quant import load_quantized, probe_model
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.calibration.columns import DETECTED_COLUMNS
from mlscale.quant.calibration.dataset_reader import DatasetReader
from mlscale.quant.quantize.tasks import changes, texts
from mlscale.quant.quantize.tasks.base import TaskModel
from mlscale.quant.quantize.tasks.tables import read_text_task

TOKENIZER = make_tokenizer()
TAGS = ["O", "B-PER", "I-PER", "B-LOC", "I-LOC"]


def read_task(path, head, names, **settings):
    model = type(f"BertFor{head}Classification", (), {})()
    model.config = hf.BertConfig(id2label=dict(enumerate(names)), **settings)
    checkpoint = SimpleNamespace(sentence_model=None, model=model, tokenizer=TOKENIZER)
    return read_text_task(Path(path), checkpoint, 64, DETECTED_COLUMNS)


def make_tagger(tags):
    """Return a model that gives the word `wN` the tag N of `tags`."""
    indices = torch.tensor([0] * 4 + [TAGS.index(tag) for tag in tags.split()])
    logits = torch.eye(len(TAGS))[indices]
    return TaskModel(
        module=None, forward=lambda x: ForwardOutput("classes", logits[x["input_ids"]])
    )


@pytest.mark.parametrize(
    "tags",
    ["B-PER I-PER O B-LOC", "I-PER I-PER O I-LOC", "B-PER E-PER O S-LOC", "PER-B PER-I O LOC-B"],
)
def test_tagger_reports_entity_f1_on_a_conll_file(tags):
    sentence = "".join(f"w{index} NN {tag}\n" for index, tag in enumerate(tags.split()))
    Path("test.txt").write_text("-DOCSTART- -X- O\n\n" + f"{sentence}\n" * 3 + "w4 NN O\n")
    task = read_task("test.txt", "Token", TAGS)
    original = make_tagger("B-PER I-PER O B-LOC B-LOC")
    before = task.measure(original)
    table = task.compare(before, make_tagger("B-PER B-PER O I-LOC B-LOC"))
    # Of 6 entities, the original finds 6 in 7 predictions, and the other model 3 in 10.
    assert (table["measured"], table["texts"]) == ("entity F1", 4)
    assert [table["before"], table["after"]] == pytest.approx([12 / 13, 6 / 16])
    assert len(task.changed_examples) == 3
    assert task.changed_examples[0][2:] == ("B-PER I-PER O B-LOC", "B-PER B-PER O I-LOC")

    table = task.compare(before, original)
    assert table["ci95"] == table["others"][0]["ci95"] == paired_accuracy_interval(0, 0, 4)
    assert task.changed_examples == []


def test_entity_f1_interval_matches_a_paired_bootstrap():
    rng = np.random.default_rng(0)
    true = rng.poisson(2, 500)
    old = rng.binomial(true, 0.9)
    new = rng.binomial(old, 0.9)
    counts = np.array([[x, true, x + rng.poisson(0.2, 500)] for x in (old, new)], float)
    sums = counts[:, :, rng.integers(500, size=(2_000, 500))].sum(axis=-1)
    scores = 2 * sums[:, 0] / (sums[:, 1] + sums[:, 2])
    expected = np.quantile(scores[1] - scores[0], [0.025, 0.975])
    row = changes.compare_f1("entity F1", counts[0].T, counts[1].T)
    assert row["ci95"] == pytest.approx(tuple(expected), abs=0.002)


def test_unchanged_scores_have_no_interval():
    values = np.arange(10.0)
    rows = [
        changes.compare_means("dice", values, values),
        changes.compare_perplexities(values, values, np.ones(10)),
        changes.compare_correlations(values, values, values**2),
        changes.compare_with_original("cosine similarity", np.ones(10)),
    ]
    assert [row["ci95"] for row in rows] == [None] * 4


@pytest.mark.parametrize("layout", ["fasttext", "label first", "directories"])
def test_classifier_reads_the_formats_without_columns(layout):
    rows = [(("neg", "pos")[index % 2], text) for index, text in enumerate(make_texts(20))]
    if layout == "directories":
        for split in ("train", "test"):
            for index, (label, text) in enumerate(rows if split == "test" else rows[:2]):
                Path("data", split, label).mkdir(parents=True, exist_ok=True)
                Path("data", split, label, f"{index}.txt").write_text(text)
    else:
        prefix = "__label__" if layout == "fasttext" else ""
        Path("data").write_text("".join(f"{prefix}{label} {text}\n" for label, text in rows))
    examples = read_task("data", "Sequence", ["pos", "neg"]).examples
    assert sorted((("pos", "neg")[item.label], *item.texts) for item in examples) == sorted(rows)


def test_classifier_reads_decimal_commas_and_label_separators():
    Path("a.csv").write_text("text;score\nw1 w2;1,5\nw3 w4;2,25\n")
    assert [item.label for item in read_task("a.csv", "Sequence", ["x"]).examples] == [1.5, 2.25]
    Path("b.csv").write_text("text,labels\nw1 w2,a|b c\nw3 w4,b c\nw5 w6,\n")
    task = read_task("b.csv", "Sequence", ["a", "b c"], problem_type="multi_label_classification")
    assert [item.label for item in task.examples] == [[True, True], [False, True], [False, False]]


def test_running_text_in_blocks_has_the_tokens_of_the_whole_text(monkeypatch):
    monkeypatch.setattr(texts, "BLOCK_CHARS", 50)
    text = ".\n\n  ".join(make_texts(30))
    backend = SentencePieceBPETokenizer()
    backend.train_from_iterator([text], vocab_size=80, show_progress=False)
    backend.save("tokenizer.json")
    tokenizer = hf.PreTrainedTokenizerFast(tokenizer_file="tokenizer.json")
    path = Path("book.txt")
    path.write_text(text, newline="\r\n")
    sequences = texts.iter_sequences(path, DatasetReader(path, DETECTED_COLUMNS), tokenizer, 16)
    assert [token for ids in sequences for token in ids] == tokenizer(text).input_ids


def test_unlabeled_task_reads_the_sentences_of_a_conll_file():
    path = Path("test.txt")
    path.write_text("w1 B-PER\nw2 O\n\nw3 O\n")
    reader = DatasetReader(path, DETECTED_COLUMNS)
    assert list(texts.iter_texts(reader, TOKENIZER)) == [("w1 w2",), ("w3",)]


def test_one_declared_logit_is_compared_as_a_decision():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    metrics = probe_model(model, list(torch.randn(2, 16, 8)), model_output="logits").metrics
    assert 0.9 < metrics["top1"].value <= 1
    assert 0 < metrics["kl"].value < 1e-3


def test_changed_examples_are_only_in_their_own_file():
    model = save_text_model("BertForSequenceClassification", id2label={0: "no", 1: "yes"})
    rows = [f'=secret {text}\n"quoted"' for text in make_texts(60)]

    @torch.no_grad()
    def compute_logits(model):
        return torch.cat([model(**TOKENIZER(row, return_tensors="pt")).logits for row in rows])

    model.classifier.bias.data -= compute_logits(model).mean(dim=0)
    model.save_pretrained("model")
    Path("a.jsonl").write_text("\n".join(json.dumps({"text": row, "label": 1}) for row in rows))
    quantize(task="a.jsonl", scheme="w4-group", seq_len=16)
    old, new = (
        [("no", "yes")[index] for index in compute_logits(item).argmax(dim=1)]
        for item in (model, load_quantized("run"))
    )
    expected = [[f"'{x}", "yes", a, b] for x, a, b in zip(rows, old, new, strict=True) if a != b]
    assert expected
    with Path("run/changed_examples.csv").open(newline="") as file:
        assert list(csv.reader(file)) == [["input", "expected", "original", "quantized"], *expected]
    files = [path for path in Path("run").rglob("*") if path.is_file()]
    assert [x.name for x in files if b"secret" in x.read_bytes()] == ["changed_examples.csv"]
