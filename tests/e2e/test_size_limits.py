"""Every size setting of every command is rejected under a real memory cap, and no preset is."""

import itertools
import json
import math
import re
import struct
import sys
from pathlib import Path

import numpy as np
import pytest
import runner
from matrix import nightly
from size_settings import SIZES, iter_fields

from mlscale.commands.registry import get_command

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs RLIMIT_AS and /proc"),
]

PROBE = Path(runner.__file__).with_name("size_probe.py")
ABSURD_FACTOR = 10**15
ESTIMATE_PATTERN = re.compile(r"needs? (at least|about) [\d,.e+]+")
NUM_CHECKS = {
    "atari.eval": 2,
    "decentral.train": 2,
    "interlock.train": 2,
    "interlock.bench": 2,
    "pretrain.run": 3,
    "quant.probe": None,
    "quant.quantize": None,
    "quant.survey": None,
}
"""Calls of `check_sizes` before a command starts to work, if not one. None runs it to the end."""
BOUNDED_BY_INPUT = {
    "seq_len",
    "learn.batch_size",
    "mbe.gate_samples",
    "rl.train:mbe.batch_size",
    "rl.study:mbe.batch_size",
    "walk.study:split",
}
"""Settings whose absurd values exceed the model or the replay buffer, and so allocate nothing."""
LARGE_PRESETS = {("atari.train", "nature"), ("atari.study", "nature"), ("pretrain.run", "paper")}
GPU_PRESETS = {("quant.recipe", "410m")}
INPUTS = {
    "atari.train": {"game": "pong"},
    "atari.study": {"games": "pong"},
    "atari.eval": {"agent": "random"},
    "rl.eval": {"run": "unread"},
    "quant.probe": {"ckpt": "{language_model}", "text": "{corpus}"},
    "quant.quantize": {"ckpt": "{language_model}", "text": "{corpus}"},
    "quant.survey": {"ckpts": ["{language_model}"], "text": "{corpus}"},
    "tokenize.eval": {"tokenizers": ["{language_model}"], "gold": ["{gold}"], "flota": None},
    "tokenize.compare": {"gold": ["{gold}"], "corpus": ["{corpus}"]},
    "tokenize.encode": {"tokenizer": "{language_model}", "corpus": ["{corpus}"]},
    "pretrain.run": {"corpus": ["{corpus}"], "tokenizer": "{encoder}"},
    "pretrain.finetune": {"ckpt": "{encoder}", "task": "{labeled}"},
    "pretrain.study": {"tasks": ["{labeled}"], "corpus": ["{corpus}"]},
}
TASK_SOURCE = """
import torch
from torch import nn
import mlscale

def task():
    data = torch.utils.data.TensorDataset(torch.zeros(100_000, 1, 1), torch.arange(100_000) % 2)
    layers = lambda: (
        nn.Linear(1, 1), nn.Upsample(250_000), nn.Tanh(), nn.AdaptiveAvgPool1d(2), nn.Flatten()
    )
    return mlscale.Task(model=lambda: nn.Sequential(*layers()), train=data, test=data)

def solve(genomes):
    return genomes[:, 0], genomes[:, :2]
"""


def write_blank_fashion_mnist(directory):
    """Write IDX files with the sizes of Fashion-MNIST, which need not be installed."""
    directory.mkdir()
    for split, count in (("train", 60_000), ("t10k", 10_000)):
        for name, shape in (("images-idx3", (count, 28, 28)), ("labels-idx1", (count,))):
            header = struct.pack(f">HBB{len(shape)}I", 0, 0x08, len(shape), *shape)
            (directory / f"{split}-{name}-ubyte").write_bytes(header + bytes(math.prod(shape)))


def write_inputs(directory):
    """Write a task with 1 MB of activations per example, texts and three small random models."""
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = [first + second for first in "abcdefgh" for second in ("ly", "ness", "ful", "er")]
    rng = np.random.default_rng(0)
    lines = [" ".join(row) for row in rng.choice(words, (2_500, 100))]
    (directory / "corpus.txt").write_text("\n".join(lines))
    rows = [f"{line},{'ab'[index % 2]}" for index, line in enumerate(lines)]
    (directory / "labeled.csv").write_text("\n".join(["text,label", *rows]))
    (directory / "gold.tsv").write_text("a\taly\tJ\tR\tly\tsuffix\n")
    write_blank_fashion_mnist(directory / "fashion_mnist")
    (directory / "sized.py").write_text(TASK_SOURCE)
    specials = {
        f"{name}_token": f"[{name.upper()}]" for name in ("pad", "unk", "cls", "sep", "mask")
    }
    vocabulary = {token: index for index, token in enumerate([*specials.values(), *words])}
    backend = Tokenizer(models.WordPiece(vocabulary, unk_token="[UNK]"))
    backend.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **specials)
    sizes = {"vocab_size": 64, "hidden_size": 64, "num_hidden_layers": 4, "num_attention_heads": 1}
    llama = transformers.LlamaConfig(
        **sizes | {"vocab_size": 32_768}, intermediate_size=8_192, max_position_embeddings=65_536
    )
    wide = transformers.LlamaConfig(**sizes, intermediate_size=8_192, max_position_embeddings=4_096)
    bert = transformers.BertConfig(**sizes | {"hidden_size": 128}, intermediate_size=16)
    for name, model in (
        ("language_model", transformers.LlamaForCausalLM(llama)),
        ("wide_model", transformers.LlamaForCausalLM(wide)),
        ("encoder", transformers.BertForMaskedLM(bert)),
    ):
        model.save_pretrained(directory / name)
        tokenizer.save_pretrained(directory / name)
    return {
        "{corpus}": "corpus.txt",
        "{labeled}": "labeled.csv",
        "{gold}": "morphynet:gold.tsv",
        "{task}": "sized.py:task",
        "{qd_task}": "sized:solve",
        "{language_model}": "./language_model",
        "{wide_model}": "./wide_model",
        "{encoder}": "./encoder",
    }


def make_case(name, preset, options, **extra):
    keys = {key for key, *_ in iter_fields(get_command(name).config_type)}
    options = {**INPUTS.get(name, {}), **({"device": "cpu"} if "device" in keys else {}), **options}
    if "agents" in options and "agents" not in keys:
        options["agent"] = options.pop("agents")[0]
    num_checks = NUM_CHECKS.get(name, 1)
    if "eval_workers" in options:  # The workers are checked after the task and the search.
        num_checks += 2
    return {
        "command": name,
        "preset": preset,
        "options": options,
        "num_checks": num_checks,
        **extra,
    }


def make_absurd(value):
    if isinstance(value, str):
        return value + "0" * 15
    return (
        [item * ABSURD_FACTOR for item in value]
        if isinstance(value, list)
        else value * ABSURD_FACTOR
    )


def iter_oversized_cases(name):
    command = get_command(name)
    fields = {key: (label, field) for key, label, field, _ in iter_fields(command.config_type)}
    for key, entry in SIZES[name].items():
        (value, options), (label, field) = (
            entry if isinstance(entry, tuple) else (entry, {}),
            fields[key],
        )
        preset = "tiny" if "tiny" in command.presets else None
        yield make_case(name, preset, {**options, key: value}, label=label)
        if not field.metadata.get("le") and not {key, f"{name}:{key}"} & BOUNDED_BY_INPUT:
            yield make_case(
                name, preset, {**options, key: make_absurd(value)}, label=label, absurd=True
            )


def iter_preset_cases(name):
    if NUM_CHECKS.get(name, 1) is not None:
        presets = get_command(name).presets
        for preset in (None, *presets):
            if preset in ("tuned_lunar", "findings_lunar", "imagenet"):  # need an extra or dataset
                continue
            is_large = (name, preset) in LARGE_PRESETS | GPU_PRESETS
            task = getattr(presets[preset](), "task", "") if preset else ""
            options = {"data_dir": "fashion_mnist"} if str(task).startswith("fashion_mnist") else {}
            # A CI runner with 7 GB has about 5 GB available.
            yield make_case(name, preset, options, ram_bytes=(80 if is_large else 5) * 10**9)


def select_pairwise(cases):
    """Return one case per setting, alternating between its oversized and its absurd value."""
    groups = itertools.groupby(cases, key=lambda case: case["label"])
    variants = [list(group) for _, group in groups]
    return [group[index % len(group)] for index, group in enumerate(variants)]


@pytest.fixture(scope="module", params=["pairwise", nightly("all")])
def outcomes(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("sizes")
    select = select_pairwise if request.param == "pairwise" else list
    cases = [
        case
        for name in SIZES
        for case in (*select(iter_oversized_cases(name)), *iter_preset_cases(name))
    ]
    text = json.dumps(cases)
    for placeholder, path in write_inputs(directory).items():
        text = text.replace(placeholder, path)
    (directory / "cases.json").write_text(text)
    process = runner.run_python(PROBE, "cases.json", cwd=directory)
    assert process.returncode == 0, process.stderr
    lines = process.stdout.splitlines()
    return [case | json.loads(line) for case, line in zip(cases, lines, strict=True)]


def is_rejected_properly(case):
    if case["outcome"] != 2:
        return False
    has_label = re.search(
        rf"{re.escape(case['label'])}(?![\w-])", f"{case['message']} {case['hint']}"
    )
    if case.get("absurd") and not case["message"].startswith("not enough"):
        return bool(has_label)  # The value conflicts with the data or with another setting.
    return bool(has_label and ESTIMATE_PATTERN.search(case["message"]))


@pytest.mark.parametrize("name", SIZES)
def test_oversized_settings_are_rejected_with_estimate_and_flag(name, outcomes):
    cases = [case for case in outcomes if case["command"] == name and "label" in case]
    assert len(cases) >= len(SIZES[name])
    assert [case for case in cases if not is_rejected_properly(case)] == []


def test_hint_starts_with_only_setting_that_was_changed(outcomes):
    for case in outcomes:
        changed = case["options"].keys() - {"device", *INPUTS.get(case["command"], ())}
        if len(changed) == 1 and case.get("message", "").startswith("not enough"):
            assert case["hint"].startswith(f"lower {case['label']}"), case


def test_defaults_and_presets_are_accepted(outcomes):
    cases = [case for case in outcomes if "ram_bytes" in case]
    assert [case for case in cases if case["outcome"] != "accepted"] == []
