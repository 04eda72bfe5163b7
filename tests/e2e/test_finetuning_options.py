"""Named answer columns, `--chat-template`, `--test-data` and the adapters of classifiers."""

import csv
import json
import subprocess
import sys
import warnings
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from finetuning_architectures import (
    PAD_ID,
    SIZES,
    TEMPLATE,
    VOCAB_SIZE,
    make_tokenizer,
    save_checkpoint,
    write_conversations,
)
from matrix import nightly

import mlscale
from mlscale.core.config.base import SeededConfig
from mlscale.core.errors import UserError
from mlscale.supervised.tasks.adapter_notes import MERGE_SCRIPT
from mlscale.supervised.tasks.options import TaskOptions
from mlscale.supervised.tasks.registry import load_task

pytestmark = pytest.mark.slow

STANDALONE = Path(__file__).parents[1] / "support" / "standalone_adapter_loss.py"
NAMED = {"objective": "causal-lm", "text_column": "dialogue", "label_column": "summary"}
DIALOGUES = [(f"Al: we meet at {hour}. Bo: so we do", f"they meet at {hour}") for hour in range(24)]
REVIEWS = [("so " * (k % 4) + f"{k}", ("red", "green", "blue")[k % 3]) for k in range(24)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(TaskOptions, SeededConfig):
    task: str = "transformers"
    batch_size: int = 2


def write_table(name, rows):
    Path(name).parent.mkdir(exist_ok=True)
    with Path(name).open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows(rows)


@pytest.fixture(autouse=True)
def _write_inputs(tmp_path, monkeypatch):
    """Save a Llama without a chat template, and two tables with their held-out rows."""
    monkeypatch.chdir(tmp_path)
    save_checkpoint("llama", Path("base"))
    Path("base/chat_template.jinja").rename("chat.jinja")
    for name, header, rows in (
        ("dialogues", ("dialogue", "summary"), DIALOGUES),
        ("reviews", ("text", "label"), REVIEWS),
    ):
        write_table(f"{name}.csv", [header, *rows[:18]])
        write_table(f"held_{name}.csv", [header, *rows[18:]])


def load(data="dialogues.csv", model="base", **options):
    return load_task(Config(model=model, data=data, **options))


def train(out, data, command="batch.train", model="base", **options):
    settings = {"lora_rank": 2, "lr": 0.01, "epochs": 3, "test_data": f"held_{data}"}
    return mlscale.run(command, model=model, data=data, out=out, quiet=True, **settings | options)


def get_loss(result):
    return result.metrics["test_loss"].value


def decode_first_example(task):
    batch = task.get_batch(np.arange(1))
    targets = batch.targets[0]
    return task.processor.batch_decode([batch.inputs["input_ids"][0], targets[targets >= 0]])


def save_encoder(model_type):
    """Save a masked language model, which has neither a pooler nor a classifier."""
    config = transformers.AutoConfig.for_model(
        model_type, vocab_size=VOCAB_SIZE, num_hidden_layers=2, pad_token_id=PAD_ID, **SIZES
    )
    transformers.AutoModelForMaskedLM.from_config(config).save_pretrained(model_type)
    make_tokenizer().save_pretrained(model_type)


def test_adapters_reproduce_their_test_loss_in_peft_without_mlscale():
    pytest.importorskip("peft")
    save_encoder("bert")
    replicas = {"command": "decentral.train", "gpus": 2, "engine": "simulate", "batch_size": 4}
    stages = {"command": "interlock.train", "stages": 2, "engine": "one", "batch_size": 4}
    runs = {
        "plain": ("base", "dialogues.csv", NAMED),
        "chat": ("base", "dialogues.csv", NAMED | {"chat_template": "chat.jinja"}),
        "decoder": ("base", "reviews.csv", replicas),
        "encoder": ("bert", "reviews.csv", stages | {"strategy": "local"}),
    }
    losses = []
    arguments = []
    for out, (model, data, options) in runs.items():
        result = train(out, data, model=model, **options)
        assert not [note for note in result.notes if "merge" in note]
        losses.append(get_loss(result))
        arguments += [model, f"{out}/model", f"held_{data}"]
    completed = subprocess.run(
        [sys.executable, STANDALONE, *arguments], capture_output=True, text=True, check=False
    )
    assert completed.returncode == 0, completed.stderr
    assert json.loads(completed.stdout) == pytest.approx(losses, rel=1e-4)
    assert Path("chat/model/chat_template.jinja").read_text(encoding="utf-8") == TEMPLATE


@pytest.mark.parametrize("model_type", ["bert", *map(nightly, ("deberta-v2", "modernbert"))])
def test_classifier_adapter_is_trained_further_only_on_its_classes(model_type):
    pytest.importorskip("peft")
    save_encoder(model_type)
    first = train("first", "reviews.csv", model=model_type, gradient_checkpointing=True)
    assert not Path("first/model/model.safetensors").exists()
    second = train("second", "reviews.csv", model="first", lora_rank=None, lr=1e-12, seed=1)
    assert get_loss(second) == pytest.approx(get_loss(first), rel=1e-5)
    write_table("other.csv", [("text", "label"), *((t, label[:3]) for t, label in REVIEWS)])
    with pytest.raises(UserError, match="does not predict the classes 'blu', 'gre'"):
        load("other.csv", "first")
    with pytest.raises(UserError, match="only text-classification"):
        load("reviews.csv", "first", objective="masked-lm")


def test_image_classifier_adapter_replaces_a_head_of_another_size():
    peft = pytest.importorskip("peft")
    from PIL import Image

    config = transformers.ViTConfig(image_size=8, patch_size=4, num_hidden_layers=1, **SIZES)
    transformers.ViTForImageClassification(config).save_pretrained("vit")
    transformers.ViTImageProcessorPil(size={"height": 8, "width": 8}).save_pretrained("vit")
    for root in ("images", "held_images"):
        for index in range(18):
            Path(root, "abc"[index % 3]).mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (8, 8), (10 * index, len(root), 0)).save(
                f"{root}/{'abc'[index % 3]}/{index}.png"
            )
    result = train("run", "images", model="vit")
    config = transformers.AutoConfig.from_pretrained("run/model/classifier_config.json")
    base = transformers.AutoModelForImageClassification.from_pretrained(
        "vit", config=config, ignore_mismatched_sizes=True
    )
    batch = load("images", "vit", test_data="held_images").get_batch(np.arange(18), split="test")
    with torch.no_grad():
        outputs = peft.PeftModel.from_pretrained(base, "run/model").eval()(
            batch.inputs["pixel_values"], labels=batch.targets
        )
    assert outputs.loss.item() == pytest.approx(get_loss(result), rel=1e-4)


@pytest.mark.parametrize(
    ("rows", "texts", "label", "prompt"),
    [
        ([("Ask", "Reply"), ("x y", "z")], "ask", "reply", "x y"),
        ([("reply", "a", "b"), ("z", "x", "y")], "b,a", "reply", "y\n\nx"),
        ([("x y", "z")], "1", "2", "x y"),
        ([("instruction", "input", "output"), ("x", "y", "z")], "input", "output", "y"),
    ],
)
def test_named_columns_are_the_prompt_and_the_trained_answer(rows, texts, label, prompt):
    write_table("fit.csv", [*rows, *[rows[-1]] * 3])
    write_table("held.csv", [*rows[:-1], *[[f"{cell} z" for cell in rows[-1]]] * 4])
    options = NAMED | {"text_column": texts, "label_column": label}
    task = load("fit.csv", test_data="held.csv", **options)
    assert decode_first_example(task) == [f"{prompt}\n\nz<|endoftext|>", "z<|endoftext|>"]


def test_named_columns_of_messages_are_a_conversation():
    for name, length in (("fit.csv", 1), ("held.csv", 2)):
        turns = ({"role": role, "content": role[:length]} for role in ("user", "assistant"))
        write_table(name, [("dialogue", "summary"), *[[json.dumps([turn]) for turn in turns]] * 3])
    task = load("fit.csv", test_data="held.csv", chat_template="chat.jinja", **NAMED)
    assert (
        decode_first_example(task)[0] == "<|start|>user\nu<|end|>\n<|start|>assistant\na<|end|>\n"
    )


@pytest.mark.parametrize(
    ("header", "step"),
    [(("dialogue", "summary"), 1), (("summary", "dialogue"), -1), (("text", "summary"), 1)],
)
def test_corpus_with_a_second_text_column_warns_once_with_the_flags(header, step):
    write_table("table.csv", [header, *(row[::step] for row in DIALOGUES)])
    (warning,) = (note for note in load("table.csv", seq_len=16).notes if "WARNING" in note)
    prompt, answer = header[::step]
    assert f"--objective causal-lm --text-column {prompt} --label-column {answer}" in warning
    assert "WARNING" not in str(load("table.csv", seq_len=16, text_column=prompt).notes)


def test_label_column_without_the_objective_trains_a_classifier():
    notes = load("reviews.csv", text_column="text", label_column="label").notes
    assert notes[0].startswith("objective: text-classification")


@pytest.mark.parametrize("source", ["chat.jinja", "instruct", "named.json"])
def test_chat_template_is_read_from_a_file_or_a_model(source):
    make_tokenizer().save_pretrained("instruct")
    named = [{"name": "default", "template": TEMPLATE}, {"name": "tool_use", "template": "x"}]
    Path("named.json").write_text(json.dumps({"chat_template": named}), encoding="utf-8")
    write_conversations(Path("chats.jsonl"))
    task = load("chats.jsonl", chat_template=source)
    assert decode_first_example(task)[1] == "ok<|end|>\n"
    assert "WARNING" not in str(task.notes)


def test_chat_template_warns_about_unknown_tokens_and_plain_completions():
    Path("other.jinja").write_text(TEMPLATE.replace("<|start|>", "<|go|>"), encoding="utf-8")
    write_table("pairs.csv", [("prompt", "completion"), *DIALOGUES])
    tokens, unapplied = (
        note for note in load("pairs.csv", chat_template="other.jinja").notes if "WARNING" in note
    )
    assert "<|go|>" in tokens
    assert "<|end|>" not in tokens
    assert "not applied" in unapplied


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"label_column": "summary", "load_in_4bit": True}, "only with causal-lm"),
        ({"label_column": "summary"}, "pass --objective causal-lm"),
        (NAMED | {"text_column": None}, "choose the prompt with --text-column"),
        (NAMED | {"label_column": "sumary"}, "did you mean --label-column 'summary'"),
        (NAMED | {"label_column": "dialogue"}, "both the text and the label"),
        (NAMED | {"chat_template": "missing.jinja"}, "no such file"),
        (NAMED | {"chat_template": "base"}, "has no chat template"),
        (NAMED | {"chat_template": "reviews.csv"}, "does not render the messages"),
        (NAMED | {"chat_template": "broken.jinja"}, "TemplateSyntaxError"),
        ({"chat_template": "chat.jinja"}, "--chat-template applies only to conversations"),
    ],
)
def test_unsuitable_columns_or_template_are_rejected(options, message):
    Path("broken.jinja").write_text("{% for %}", encoding="utf-8")
    with pytest.raises(UserError) as raised:
        load(**options)
    assert message in f"{raised.value.message} {raised.value.hint}"


@pytest.mark.parametrize(
    ("data", "test_data", "unused"),
    [
        ("set/train.csv", "set/test.csv", ["dev.csv"]),
        ("set/train.csv", "set/dev.csv", ["test.csv"]),
        ("set", "set/extra.csv", ["dev.csv", "test.csv"]),
        ("set", "set", ["extra.csv", "test.csv"]),
    ],
)
@pytest.mark.parametrize("is_classifier", [False, True])
def test_test_data_is_never_called_unused(data, test_data, unused, is_classifier):
    header = ("text", "label") if is_classifier else ("prompt", "completion")
    for index, name in enumerate(("train", "dev", "test", "extra")):
        write_table(f"set/{name}.csv", [header, *REVIEWS[6 * index :][:6]])
    task = load(data, test_data=test_data)
    assert sorted(Path(file).name for file in task.source.usage["files"]["unused"]) == unused
    notes = " ".join(note for note in task.notes if "skipped" in note or "not used" in note)
    notes = notes.replace("validation", "dev")
    for name in ("train", "dev", "test", "extra"):
        assert f"{name}.csv" in unused or name not in notes


@pytest.mark.parametrize(
    ("model_type", "is_base", "problem"),
    [("llama", True, "trained token rows"), ("qwen3_moe", False, "fused expert factors")],
)
def test_saving_an_adapter_that_servers_reject_shows_the_merge_command(
    model_type, is_base, problem, monkeypatch
):
    pytest.importorskip("peft")
    save_checkpoint(model_type, Path("chat"), is_base=is_base)
    write_conversations(Path("chats.jsonl"))
    options = {"command": "decentral.train", "gpus": 2, "engine": "simulate", "batch_size": 4}
    result = train("run", "chats.jsonl", model="chat", test_data=None, **options if is_base else {})
    (note,) = (note for note in result.notes if "llama.cpp" in note)
    assert problem in note
    assert ("vLLM" in note) == is_base
    assert "mlscale quant quantize --ckpt" in note
    assert MERGE_SCRIPT in note
    monkeypatch.setattr(sys, "argv", ["-c", "run/model", "merged"])
    with warnings.catch_warnings(action="ignore"):
        exec(MERGE_SCRIPT, {})
    batch = load("chats.jsonl", "chat").get_batch(np.arange(2), split="test")
    merged = transformers.AutoModelForCausalLM.from_pretrained("merged", dtype=torch.float32)
    loss = merged(**batch.inputs, labels=batch.targets).loss.item()
    assert loss == pytest.approx(get_loss(result), rel=0.01)  # it is merged in bfloat16
