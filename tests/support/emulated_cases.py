"""The command lines that run on emulated devices and on real GPUs, and their inputs."""

from __future__ import annotations

import itertools
import json
from importlib.util import find_spec
from typing import TYPE_CHECKING

from custom_tasks import task_reference
from emulated_runs import Case
from labeled_tables import make_labeled_table

if TYPE_CHECKING:
    from pathlib import Path

ALL_DEVICES = ("mps", "cuda")
QD = "qd run --evaluations 256 --batch-size 64"
ATARI = "--network compact --dtype float32 --num-envs 2"
ATARI_REPLAY = f"atari train --preset tiny --game breakout --frames 512 {ATARI}"
ATARI_EVAL = "atari eval --episodes 1 --max-frames 200 --num-envs 1 --workers 1 --no-report"

RL_CASES = (
    Case("qd-map-elites", f"{QD} --cells 8,8 --start point", dtype=None),
    Case("qd-cma-me", f"{QD} --search cma-me --cells 8,8", moves=True, has_generator=True),
    *(
        Case(
            f"qd-{search}",
            f"{QD} --search {search} --cells 8,8",
            moves=True,
            has_generator=True,
            dtype=dtype,
            nightly_on=ALL_DEVICES if search == "sep-cma-mae" else (),
        )
        for search, dtype in (("cma-mae", "float32"), ("sep-cma-mae", None))
    ),
    Case(
        "qd-custom-cma-mae",
        f"{QD} --search cma-mae --task sphere:evaluate --gene-bounds 0,1,-1,1,0,2"
        " --cells 8,8 --trust",
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "qd-custom",
        f"{QD} --search random --task sphere:evaluate --genes 4 --cells cvt:16"
        " --bounds 0,1,0,1 --trust",
        devices=("mps",),
        dtype=None,
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "qd-quadruped",
        "qd run --task quadruped --evaluations 7 --batch-size 2",
        dtype=None,
        nightly_on=("mps",),
    ),
    Case(
        "qd-study-quadruped",
        "qd study --task quadruped --batch-sizes 2,4 --seeds 1 --evaluations 4 --workers 1",
        has_checkpoint=False,
        devices=("cuda",),
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "qd-study",
        "qd study --batch-sizes 32,64 --seeds 1 --evaluations 128 --cells 8,8 --workers 1",
        has_checkpoint=False,
        dtype=None,
    ),
    Case(
        "walk",
        "walk train --num-envs 4 --num-steps-per-env 4 --samples 32 --learn.hidden 16,8 --threads 1"
        " --commands any --slopes --randomize friction,mass,pushes,noise",
        moves=True,
        has_generator=True,
        uses_cpu_on=("mps",),
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "walk-terrain",
        "walk train --num-envs 8 --num-steps-per-env 4 --samples 64 --learn.hidden 16,8 --threads 1"
        " --terrain mixed --no-curriculum --asymmetric --randomize friction,noise",
        moves=True,
        has_generator=True,
        uses_cpu_on=("mps",),
    ),
    Case(
        "atari-parallel",
        f"atari train --game breakout --learner parallel --frames 512 {ATARI}"
        " --config rollout.json",
        interrupt="checkpoint",
        moves=True,
        matches_cpu=False,
        nightly_on=("mps",),  # The CPU's shortcut rounds differently at the kink of the first ReLU.
    ),
    Case(
        "atari-mbe",
        f"{ATARI_REPLAY} --agent dqn_mbe --config replay.json",
        interrupt="checkpoint",
        devices=("mps",),
    ),
    Case(
        "atari-rnd",
        f"{ATARI_REPLAY} --agent dqn_rnd --config replay.json",
        interrupt="checkpoint",
        devices=("cuda",),
        moves=True,
        nightly_on=ALL_DEVICES,
    ),
    Case("atari-eval", f"{ATARI_EVAL} --ckpt cpu/atari-parallel --seeds 2", has_checkpoint=False),
    Case(
        "atari-study",
        "atari study --games breakout --agents dqn --seeds 1 --learner parallel --frames 512"
        " --network small --dtype float32 --num-envs 2 --config rollout.json --workers 1",
        interrupt="checkpoint",
    ),
)

PRETRAIN = "pretrain run --corpus text.txt --threads 1"
FINETUNE = "pretrain finetune cpu/pretrain --seeds 1 --workers 1 --config finetune.json"
RECIPE = (
    "quant recipe --preset tiny --data-dir texts --weight-decays 0.1 --max-grad-norms 1"
    " --dropouts 0.1"
    " --seeds 1 --steps 4 --workers 1"
)
LORA = (
    "--model ./gpt2 --data text.txt --seq-len 8 --max-train-samples 16 --batch-size 4 --epochs 4"
    " --lora-rank 2 --lr 0.01 --gradient-checkpointing --loader-workers 0 --dtype float32"
)
CALIBRATION = "--ckpt mixtral --text ids.npy --num-sequences 2 --seq-len 16"
PROBE, QUANTIZE = f"quant probe {CALIBRATION}", f"quant quantize {CALIBRATION}"

LANGUAGE_CASES = (
    Case("pretrain", f"{PRETRAIN} --config encoder.json --boundary binary", moves=True),
    Case(
        "pretrain-recompute",
        f"{PRETRAIN} --config recompute.json",
        devices=("mps",),
        matches_cpu=False,  # The attention's dropout masks have other shapes.
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "lora-checkpointing",
        f"batch train {LORA} --micro-batch-size 2",
        devices=("mps",),
        interrupt=None,
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "lora-stages",
        f"interlock train {LORA} --stages 2 --micro-batches 2 --strategy local",
        devices=("cuda",),
        gpu="auto",
        matches_cpu=False,
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "lora-stages-mps",
        f"interlock train {LORA} --stages 2 --micro-batches 2 --strategy local --engine one",
        devices=("mps",),
        interrupt=None,
        matches_cpu=False,
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "lora-replicas",
        f"decentral train {LORA} --gpus 2 --dtype bfloat16",
        devices=("cuda",),
        gpu="auto",
        dtype="bfloat16",
        matches_cpu=False,
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "finetune",
        f"{FINETUNE} --task labels.csv --epochs 2",
        interrupt="checkpoint",
    ),
    Case("predict", "pretrain predict cpu/finetune labels.csv", interrupt=None, has_run_dir=False),
    Case(
        "pretrain-study",
        "pretrain study --config study.json --corpus text.txt --tasks labels.csv --tokenizers bpe"
        " --boundaries none --seeds 1 --finetune-epochs 1 --workers 1",
        interrupt="checkpoint",
    ),
    Case(
        "quant-diff",
        "quant diff cpu/pretrain cpu/finetune --dtype bfloat16 --max-memory 8GB",
        interrupt=None,
        has_run_dir=False,
        dtype=None,
    ),
    Case(
        "quant-survey",
        "quant survey --ckpts mixtral,mixtral/model.safetensors --text ids.npy --num-sequences 2"
        " --seq-len 16",
        has_checkpoint=False,
    ),
    Case("quant-probe", f"{PROBE} --full --sweep", has_checkpoint=False),
    Case(
        "quant-probe-streamed",
        f"{PROBE} --config streamed.json --dtype bfloat16",
        interrupt=None,
        devices=("cuda",),
        dtype="bfloat16",
        has_native_bfloat16=True,
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "quant-gptq",
        f"{QUANTIZE} --scheme gptq --config streamed.json",
        interrupt="checkpoint",
        moves=True,
    ),
    Case(
        "quant-smoothquant", f"{QUANTIZE} --scheme smoothquant", interrupt=None, nightly_on=("mps",)
    ),
    Case("quant-fp8", f"{QUANTIZE} --scheme fp8", interrupt=None, nightly_on=ALL_DEVICES),
    Case(
        "quant-gguf",
        "quant quantize --ckpt llama --text ids.npy --num-sequences 4 --seq-len 16 --format gguf"
        " --target-bpw 4.5",
        interrupt="checkpoint",
        tolerance=0.02,
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "quant-gguf-template",
        "quant quantize --ckpt moe --text ids.npy --num-sequences 4 --seq-len 16 --format gguf"
        " --gguf-template moe.gguf --scheme gptq",
        interrupt="checkpoint",
        tolerance=0.02,
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "recipe",
        f"{RECIPE} --dtypes float16",
        interrupt="checkpoint",
        dtype="float16",
        tolerance=0.02,
        moves=True,
    ),
)

DIGITS = "--task digits-cnn --max-train-samples 64"
REGRESSION, DROPOUT, TAGGING, GPT2 = (
    f"--task {task_reference(name)}" for name in ("regression", "classification", "tagging", "gpt2")
)
OFTEN = "--config often.json"
# With rare checkpoints, fast replicas finish these few steps before they next check for Ctrl-C.
DECENTRAL = f"decentral train --gpus 2 --epochs 3 --batch-size 16 {OFTEN}"
BATCH = "batch train --epochs 2 --batch-size 16 --micro-batch-size 8"
INTERLOCK = "interlock train --stages 2 --epochs 3 --batch-size 32 --micro-batches 2"
ON_TWO_GPUS = {"devices": ("cuda",), "gpu": "auto"}
BFLOAT16 = {"dtype": "bfloat16", "tolerance": 0.05}
FLOAT16 = {"dtype": "float16", "tolerance": 0.02}

STUDY_CASES = (
    Case("decentral", f"{DECENTRAL} {DIGITS} --algorithm choco", moves=True, **ON_TWO_GPUS),
    Case(
        "decentral-overlap",
        f"{DECENTRAL} {DIGITS} --algorithm diloco --inner-steps 4 --sync-dtype int8 --overlap-sync",
        tolerance=0.02,
        nightly_on=ALL_DEVICES,
        **ON_TWO_GPUS,
    ),
    Case(
        "decentral-dropout",
        f"{DECENTRAL} {DROPOUT} --dtype float16 --loader-workers 1",
        matches_cpu=False,
        dtype="float16",
        nightly_on=ALL_DEVICES,
        **ON_TWO_GPUS,
    ),
    Case(
        "decentral-mps",
        f"{DECENTRAL} {REGRESSION} --epochs 1",
        interrupt=None,
        devices=("mps",),
        uses_cpu_on=("mps",),
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "decentral-simulate",
        f"{DECENTRAL} {TAGGING} --engine simulate --dtype bfloat16",
        devices=("mps",),
        interrupt="checkpoint",
        **BFLOAT16,
    ),
    Case(
        "decentral-resnet",
        f"{DECENTRAL} --task digits-resnet8 --max-train-samples 64 --engine simulate --lr 0.003",
        devices=("cuda",),
        moves=True,
        tolerance=0.01,
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "decentral-bench",
        f"decentral bench {REGRESSION} --graphs ring --n 2 --seeds 1 --epochs 2 --batch-size 32"
        " --workers 1",
        interrupt="checkpoint",
    ),
    Case("batch", f"{BATCH} {DIGITS}", moves=True),
    Case(
        "batch-dropout",
        f"{BATCH} {DROPOUT} --dtype float16 --loader-workers 1",
        devices=("cuda",),
        moves=True,
        matches_cpu=False,
        dtype="float16",
    ),
    Case(
        "batch-dropout-mps",
        f"{BATCH} {DROPOUT}",
        devices=("mps",),
        matches_cpu=False,
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "batch-gpt2",
        f"{BATCH} {GPT2} --dtype bfloat16 --epochs 1",
        interrupt=None,
        devices=("mps",),
        nightly_on=ALL_DEVICES,
        **BFLOAT16,
    ),
    Case(
        "batch-probe",
        f"batch probe {REGRESSION} --epochs 1 --batch-size 16 --micro-batch-size 8 --branches 2"
        " --branch-seeds 2",
    ),
    Case(
        "batch-study",
        f"batch study {TAGGING} --epochs 1 --fixed-batch-sizes 16 --controllers noise-scale"
        " --micro-batch-size 8 --lrs 0.01 --seeds 1 --workers 1",
        has_checkpoint=False,
    ),
    Case("interlock", f"{INTERLOCK} {DIGITS} --strategy local", moves=True, **ON_TWO_GPUS),
    Case(
        "interlock-gpt2",
        f"{INTERLOCK} {GPT2} --strategy end-to-end --dtype bfloat16 --epochs 1",
        interrupt=None,
        nightly_on=ALL_DEVICES,
        **ON_TWO_GPUS,
        **BFLOAT16,
    ),
    Case(
        "interlock-dropout",
        f"{INTERLOCK} {DROPOUT} --engine one --stages 3 --dtype float16 --loader-workers 1 {OFTEN}",
        devices=("cuda",),
        interrupt="checkpoint",
        moves=True,
        matches_cpu=False,
        dtype="float16",
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "interlock-mps",
        f"{INTERLOCK} {DROPOUT} --engine one --stages 3",
        devices=("mps",),
        matches_cpu=False,
    ),
    Case(
        "interlock-shared-gpu",
        f"{INTERLOCK} {TAGGING} --epochs 1",
        interrupt=None,
        devices=("cuda",),
        nightly_on=ALL_DEVICES,
    ),
    Case(
        "interlock-bench",
        f"interlock bench {REGRESSION} --stages 2 --strategies end-to-end,local --epochs 1"
        " --batch-size 32 --micro-batches 2 --lrs 0.01 --seeds 1 --workers 1",
        has_checkpoint=False,
    ),
)

CHAT = "--model ./chat --data text.txt --seq-len 8 --max-train-samples 32 --batch-size 4 --epochs 2"
HALF_DTYPES = {"bfloat16": BFLOAT16, "float16": FLOAT16}
DTYPE_CASES = (
    *(
        Case(f"{name}-{dtype}", f"{arguments} --dtype {dtype}", **options, **settings)
        for dtype, settings in HALF_DTYPES.items()
        for name, arguments, options in (
            ("model", f"batch train {CHAT} --micro-batch-size 2", {}),
            ("model-replicas", f"decentral train {CHAT} --gpus 2 --engine simulate {OFTEN}", {}),
            ("probe", PROBE, {"interrupt": None}),
        )
    ),
    Case("pretrain-bfloat16", f"{PRETRAIN} --config encoder.json --dtype bfloat16", **BFLOAT16),
    Case("recipe-bfloat16", f"{RECIPE} --dtypes bfloat16", interrupt="checkpoint", **BFLOAT16),
    Case(
        "atari-bfloat16",
        f"atari train --game breakout --learner parallel --frames 512 {ATARI} --dtype bfloat16"
        " --config rollout.json",
        interrupt="checkpoint",
        matches_cpu=False,
        **BFLOAT16,
    ),
    Case(
        "lora-4bit",
        f"batch train {CHAT} --micro-batch-size 2 --lora-rank 2 --lr 0.01 --load-in-4bit"
        " --dtype bfloat16",
        **BFLOAT16,
    ),
)
"""Only for real GPUs, since the emulation has neither their 16-bit nor their 4-bit kernels."""

SPHERE_TASK = """\
import torch

def evaluate(genomes):
    return -torch.sum(genomes**2, dim=1), genomes[:, :2]
"""
SUBJECTS = ("the reader", "a painter", "the teacher", "a worker", "our singer", "the builder")
VERBS = ("read", "paint", "teach", "work", "sing", "build", "play", "farm", "hunt", "bake")
ENDINGS = ("again", "unhappily", "quickly", "rereading", "unreadable notes", "without plans")
ENCODER = {
    "vocab_size": 200,
    "batch_chars": 400,
    "passage_chars": 200,
    "num_validations": 2,
    "epochs": 0.04,
}
FLOAT32 = {"dtype": "float32"}
CONFIGS = {
    "rollout": {
        "rollout": {"steps": 16, "batch_size": 16, "epochs": 1},
        "checkpoint_every_frames": 256,
    },
    "replay": {
        "learn": {"start_steps": 32, "batch_size": 4},
        "explore": {"only_steps": 32},
        "mbe": {"hidden": 16, "window": 16, "fit_from_steps": 48, "batch_size": 8},
        "checkpoint_every_frames": 320,
    },
    "encoder": ENCODER | FLOAT32,
    "recompute": ENCODER
    | FLOAT32
    | {"architecture": "roberta", "dropout": 0.1, "gradient_checkpointing": True},
    "study": ENCODER | FLOAT32 | {"checkpoint_every_s": 1e-9},
    "finetune": FLOAT32 | {"checkpoint_every_s": 1e-9},
    "one_evaluation": {"evaluations": 1},
    "streamed": {"streaming": "always"},
    "often": {"checkpoint_every_s": 1e-9},
}


def write_inputs(folder: Path) -> None:
    """Write the files that the cases name."""
    lines = [" ".join(words) + ".\n" for words in itertools.product(SUBJECTS, VERBS, ENDINGS)]
    text = "".join(lines[index * 7 % len(lines)] for index in range(len(lines)))
    (folder / "text.txt").write_text(text * 4)
    (folder / "texts").mkdir()
    (folder / "texts" / "all.txt").write_text(text)
    (folder / "labels.csv").write_text(make_labeled_table({"a reader": "1", "a painter": "0"}))
    (folder / "sphere.py").write_text(SPHERE_TASK)
    for name, settings in CONFIGS.items():
        (folder / f"{name}.json").write_text(json.dumps(settings))


def write_language_model(folder: Path) -> None:
    """Write the checkpoints and the token IDs of the `quant` and LoRA cases."""
    import numpy as np
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import (
        GPT2Config,
        GPT2LMHeadModel,
        LlamaConfig,
        LlamaForCausalLM,
        MixtralConfig,
        MixtralForCausalLM,
        PreTrainedTokenizerFast,
    )

    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "vocab_size": 40}
    config = MixtralConfig(
        **sizes, num_attention_heads=2, num_key_value_heads=2, num_local_experts=3
    )
    MixtralForCausalLM(config).bfloat16().save_pretrained(folder / "mixtral")
    sizes |= {"intermediate_size": 256, "num_hidden_layers": 1}
    LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=2)).save_pretrained(folder / "llama")
    if find_spec("gguf"):
        from gguf_templates import make_moe, write_template

        with torch.random.fork_rng(devices=[]):
            (moe := make_moe(num_hidden_layers=1, vocab_size=40)).save_pretrained(folder / "moe")
        write_template(folder / "moe.gguf", moe)
    np.save(folder / "ids.npy", np.random.default_rng(0).integers(0, 40, 256))
    backend = Tokenizer(models.WordLevel({word: k for k, word in enumerate(VERBS)}, VERBS[0]))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    gpt2 = GPT2LMHeadModel(GPT2Config(vocab_size=len(VERBS), n_embd=8, n_layer=1, n_head=1))
    for component in (gpt2, PreTrainedTokenizerFast(tokenizer_object=backend)):
        component.save_pretrained(folder / "gpt2")
    # Large enough for 4-bit groups, with grouped-query attention.
    sizes = {"hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 2, "vocab_size": 16}
    chat = LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=4, num_key_value_heads=2))
    for component in (chat, PreTrainedTokenizerFast(tokenizer_object=backend)):
        component.save_pretrained(folder / "chat")
