"""The smallest run of every released command. Only released flags are used."""

from __future__ import annotations

import contextlib
import io
import itertools
import json
from pathlib import Path
from typing import Any, NamedTuple

from command_inputs import write_inputs, write_models


class Command(NamedTuple):
    """One command line. All commands run in the same working directory.

    Args:
        arguments: The arguments after `mlscale`, without --out.
        out: The run directory, which later commands may read.
        after: The run directories that the command reads.
        is_quick: Whether the command takes about a second.
        has_run_dir: If false, the command runs without --out, and `out` only identifies it.
    """

    arguments: str
    out: str
    after: tuple[str, ...] = ()
    is_quick: bool = False
    has_run_dir: bool = True


COMMANDS_9B14B53 = (
    Command("atari games", "games", is_quick=True),
    Command("atari agents", "agents", is_quick=True),
    Command("atari score scores.csv --metric all --no-report", "score", is_quick=True),
    Command("atari compare scores.csv agent57 --no-report", "compare", is_quick=True),
    Command("atari eval --preset tiny --num-envs 1 --workers 1 --no-report", "played"),
    Command(
        "atari train --preset tiny --agent dqn --game pong --frames 2400 --config every_step.json",
        "player",
    ),
    Command("atari watch --ckpt player --max-frames 400 --format gif", "game-film", ("player",)),
    Command("rl train --preset tiny --steps 1200 --checkpoint-every-steps 400", "agent"),
    Command("rl eval agent --episodes 2", "agent-eval", ("agent",)),
    Command("rl explore --preset tiny --episodes 2", "explored"),
    Command(
        "rl study --preset tiny --agents dqn,dqn_mbe --seeds 1 --steps 1100 --workers 1"
        " --no-report",
        "agents-study",
    ),
    Command("decentral train --preset tiny --engine simulate", "replicas"),
    Command(
        "decentral bench --preset tiny --graphs ring --seeds 2 --epochs 1 --max-train-samples 64"
        " --workers 1",
        "bench",
    ),
    Command("decentral report bench", "bench-report", ("bench",)),
    Command("decentral graphs --n 8 --graph ring,exp", "graphs"),
    Command("decentral plan --n 8", "plan", is_quick=True),
    Command("quant probe --preset tiny --ckpt decoder", "probe"),
    Command("quant quantize --preset tiny --ckpt decoder", "int8"),
    Command("quant diff decoder int8", "changes", ("int8",)),
    Command(
        "quant recipe --preset tiny --device cpu --data-dir texts --weight-decays 0.1"
        " --max-grad-norms 1"
        " --dropouts 0,0.1 --dtypes float32 --seeds 1 --steps 20 --workers 1",
        "recipe",
    ),
    Command("quant recipe --preset tiny --plan", "recipe-plan"),
    Command(
        "tokenize train text.txt --model unigram,bpe --spaces prime --vocab-size 300",
        "vocabularies",
    ),
    Command(
        "tokenize eval vocabularies/unigram-prime --corpus text.txt --gold unimorph:parts.tsv"
        " --resamples 100",
        "vocabulary-eval",
        ("vocabularies",),
    ),
    Command(
        "tokenize compare text.txt --vocab-size 200 --gold unimorph:parts.tsv --resamples 100",
        "vocabularies-compared",
    ),
    Command(
        "tokenize encode text.txt --tokenizer vocabularies/unigram-prime --workers 1",
        "encoded",
        ("vocabularies",),
    ),
    Command(
        "tokenize export vocabularies/unigram-prime pieces.model", "exported", ("vocabularies",)
    ),
    Command("pretrain run --config encoder.json --corpus text.txt --threads 1", "encoder"),
    Command("pretrain fill un[MASK]able --ckpt encoder", "filled", ("encoder",)),
    Command(
        "pretrain finetune encoder --task labels.csv --epochs 1 --seeds 2 --workers 1",
        "tuned",
        ("encoder",),
    ),
    Command(
        "pretrain study --config encoder.json --corpus text.txt --tasks labels.csv"
        " --tokenizers bpe --boundaries none,marker --seeds 1 --finetune-epochs 1 --workers 1",
        "encoders-study",
    ),
    Command("pretrain study --corpus text.txt --tasks labels.csv --plan", "encoders-plan"),
    Command("runs list .", "listed", is_quick=True),
    Command("doctor", "doctor"),
)

ADDED_IN_9C5F501 = (
    Command(
        "atari train --agent dqn --game breakout --learner parallel --frames 3072 --num-envs 2"
        " --network compact --dtype float32 --config rollout.json",
        "atari-parallel",
    ),
    Command(
        "atari train --preset tiny --agent dqn_mbe --game breakout --frames 3072"
        " --network compact --dtype float32 --config replay.json",
        "atari-replay",
    ),
    Command(
        "atari eval --ckpt atari-parallel --episodes 1 --max-frames 400 --num-envs 1 --workers 1"
        " --no-report",
        "atari-parallel-eval",
        ("atari-parallel",),
    ),
    Command(
        "atari study --games breakout --agents dqn --seeds 1 --learner parallel --frames 1024"
        " --num-envs 1 --network compact --dtype float32 --config rollout.json --workers 1",
        "atari-study",
    ),
    Command("rl watch agent --episodes 1 --max-steps 5 --format gif", "rl-watch", ("agent",)),
    Command("qd run --evaluations 512 --batch-size 64 --cells 8,8 --device cpu", "qd-map-elites"),
    Command(
        "qd run --search cma-me --evaluations 512 --batch-size 64 --cells cvt:16 --device cpu",
        "qd-cma-me",
    ),
    Command(
        "qd study --batch-sizes 32,64 --seeds 2 --evaluations 256 --cells 8,8 --device cpu"
        " --workers 1",
        "qd-study",
    ),
    Command(
        "walk train --num-envs 4 --num-steps-per-env 8 --samples 128 --learn.hidden 16,8"
        " --device cpu"
        " --threads 1",
        "walk-train",
    ),
    Command("walk eval walk-train --num-envs 2 --no-slopes", "walk-eval", ("walk-train",)),
    Command("walk export walk-train", "walk-export", ("walk-train",)),
    Command(
        "walk study --batch-size 32 --num-envs 2,4 --samples 32 --seeds 1 --workers 1", "walk-study"
    ),
    Command(
        "batch train --preset tiny --epochs 4 --max-train-samples 128 --device cpu", "batch-train"
    ),
    Command(
        "batch probe --preset tiny --max-train-samples 128 --branches 2 --device cpu", "batch-probe"
    ),
    Command(
        "batch study --preset tiny --max-train-samples 128 --fixed-batch-sizes 16"
        " --controllers noise-scale"
        " --device cpu --workers 1",
        "batch-study",
    ),
    Command(
        "interlock train --preset tiny --task digits-cnn --stages 2 --epochs 4"
        " --max-train-samples 64"
        " --config one_process.json",
        "interlock-train",
    ),
    Command(
        "interlock bench --preset tiny --task digits-cnn --stages 2 --epochs 1"
        " --max-train-samples 64"
        " --device cpu --workers 1",
        "interlock-bench",
    ),
    Command("interlock plan", "interlock-plan", is_quick=True),
    Command("quant quantize --preset tiny --ckpt decoder --format compressed-tensors", "ct-int8"),
    Command(
        "quant quantize --preset tiny --ckpt decoder --format compressed-tensors --scheme gptq",
        "ct-gptq",
    ),
    Command("quant quantize --preset tiny --ckpt decoder --format mlscale", "mlscale-int8"),
    Command("quant diff decoder ct-int8", "ct-diff", ("ct-int8",)),
    Command(
        "pretrain predict tuned labels.csv --device cpu", "predicted", ("tuned",), has_run_dir=False
    ),
    Command(
        "runs compare qd-map-elites qd-cma-me", "runs-compared", ("qd-map-elites", "qd-cma-me")
    ),
)

CUSTOM_TASK = "--task task.py:make_task --epochs 4 --device cpu --require mae<=10"
QUANTIZE_EXPERTS = "quant quantize --preset tiny --ckpt mixtral"
ADDED_IN_6B53BF4D = (
    Command(
        f"decentral train {CUSTOM_TASK} --gpus 2 --batch-size 8 --engine simulate",
        "custom-decentral",
    ),
    Command(f"batch train {CUSTOM_TASK} --batch-size 16 --micro-batch-size 4", "custom-batch"),
    Command(
        f"interlock train {CUSTOM_TASK} --stages 2 --batch-size 16 --micro-batches 2 --engine one",
        "custom-interlock",
    ),
    Command(
        "decentral train --model ./language-model --data texts/all.txt --seq-len 16 --epochs 2"
        " --max-train-samples 32 --batch-size 8 --gpus 2 --engine simulate --device cpu",
        "language-model-tuned",
    ),
    Command(
        "runs check custom-batch --baseline custom-batch/result.json --only mae:lower"
        " --tolerance 2% --require mae<=10",
        "runs-checked",
        ("custom-batch",),
        has_run_dir=False,
    ),
    Command(
        "walk train --num-envs 8 --num-steps-per-env 4 --samples 128 --learn.hidden 16,8"
        " --terrain mixed"
        " --device cpu --threads 1",
        "terrain-train",
    ),
    Command("walk export terrain-train", "terrain-export", ("terrain-train",)),
    Command(
        "qd run --search cma-mae --evaluations 512 --batch-size 64 --cells 8,8 --device cpu",
        "qd-cma-mae",
    ),
    Command(f"{QUANTIZE_EXPERTS} --format compressed-tensors", "ct-experts-int8"),
    Command(f"{QUANTIZE_EXPERTS} --format compressed-tensors --scheme gptq", "ct-experts-gptq"),
    Command(f"{QUANTIZE_EXPERTS} --format mlscale", "mlscale-experts"),
    Command(
        "quant survey --ckpts language-model,language-model/model.safetensors --text texts/all.txt"
        " --num-sequences 2 --seq-len 16 --device cpu",
        "survey",
    ),
)

QUANTIZE_CHAT_MODEL = "quant quantize --preset tiny --ckpt chat-model --text texts/all.txt"
DILOCO = (
    "decentral train --task task.py:make_task --epochs 4 --batch-size 8 --device cpu"
    " --algorithm diloco --inner-steps 2 --sync-dtype int8"
)
ADDED_IN_6FD205AA = (
    Command(f"{QUANTIZE_CHAT_MODEL} --scheme gptq", "gptq-blocks"),
    Command(f"{QUANTIZE_CHAT_MODEL} --format gguf --target-bpw 10", "gguf-target"),
    Command(
        f"{QUANTIZE_CHAT_MODEL} --format gguf --target-bpw 11 --reuse-errors gguf-target",
        "gguf-reused",
        ("gguf-target",),
    ),
    Command("quant diff chat-model gguf-target", "gguf-diff", ("gguf-target",)),
    Command(f"{DILOCO} --gpus 2 --engine simulate", "custom-compressed-sync"),
    Command(
        f"{DILOCO} --elastic --gpus 1 --min-replicas 1"
        " --coordinator 127.0.0.1:29473 --address 127.0.0.1",
        "custom-elastic",
    ),
    Command(
        "decentral train --model ./chat-model --data chats.jsonl --lora-rank 2 --seq-len 64"
        " --epochs 2 --max-train-samples 16 --batch-size 4 --gpus 2 --engine simulate --device cpu",
        "chat-tuned",
    ),
    Command(
        "rl train --preset tiny --agent dqn_mbe --env FrozenLake-v1 --steps 1200"
        " --checkpoint-every-steps 400",
        "count-based",
    ),
    Command("data inspect chats.jsonl", "inspected"),
)

TUNE_CAUSAL_MODEL = (
    "decentral train --model ./chat-model --seq-len 64 --epochs 2 --max-train-samples 16"
    " --batch-size 4 --gpus 2 --engine simulate --device cpu"
)
IMAGENET = "decentral train --preset imagenet --engine simulate --device cpu --gpus 2"
ADDED_IN_8B5D5CA3 = (
    Command(
        "quant quantize --preset tiny --ckpt moe --text texts/all.txt --format gguf --scheme gptq"
        " --gguf-template moe.gguf",
        "gguf-template",
    ),
    Command(
        f"decentral train {CUSTOM_TASK} --gpus 2 --batch-size 8 --engine simulate"
        " --algorithm methods.py:Lookahead",
        "custom-algorithm",
    ),
    Command(
        f"batch train {CUSTOM_TASK} --batch-size 8 --micro-batch-size 4"
        " --controller methods.py:Patient",
        "custom-controller",
    ),
    Command(f"{TUNE_CAUSAL_MODEL} --data chats.jsonl --lora-rank 2 --load-in-4bit", "chat-4bit"),
    Command(
        f"{IMAGENET} --data-dir images --epochs 1 --batch-size 2 --loader-workers 0", "imagenet"
    ),
    Command(
        f"{IMAGENET} --task digits-resnet8 --epochs 4 --batch-size 8 --max-train-samples 32",
        "imagenet-recipe",
    ),
    # Later releases read other columns of these tables, and the stored runs must keep theirs.
    Command(f"{TUNE_CAUSAL_MODEL} --data questions.jsonl", "columns-questions"),
    Command(f"{TUNE_CAUSAL_MODEL} --data documents.csv", "columns-documents"),
)

SHORT_TUNING = "--epochs 2 --max-train-samples 16 --batch-size 4 --device cpu"
TUNE_REPLICAS = f"decentral train {SHORT_TUNING} --seq-len 64 --gpus 2 --engine simulate"
TUNE_STAGES = f"interlock train {SHORT_TUNING} --stages 2 --engine one"
ADDED_IN_0A5C0AE1 = (
    Command(
        f"{TUNE_STAGES} --model ./language-model --data texts/all.txt --seq-len 16",
        "interlock-model",
    ),
    Command(
        f"{TUNE_STAGES} --model ./untied-base-model --data chats.jsonl --seq-len 64 --lora-rank 2"
        " --optimizer adamw --lr 0.001",
        "interlock-token-rows",
    ),
    Command(f"{TUNE_REPLICAS} --model ./base-model --data chats.jsonl --lora-rank 2", "token-rows"),
    Command(f"{TUNE_REPLICAS} --model ./base-model --data exchanges.jsonl", "answers-chat"),
    Command(f"{TUNE_REPLICAS} --model ./language-model --data questions.jsonl", "answers-plain"),
    Command(f"{QUANTIZE_CHAT_MODEL} --format gguf --scheme w4-group", "gguf-blocks"),
    Command(
        f"decentral train {CUSTOM_TASK} --gpus 2 --batch-size 8 --engine simulate"
        " --algorithm methods.py:OuterStep --config outer_lr.json",
        "custom-options",
    ),
)

QUANTIZE_MODULE = "quant quantize --ckpt net.safetensors --model-factory net.py:build --device cpu"
QUANTIZE_FP8 = "quant quantize --preset tiny --scheme fp8"
ADDED_IN_AFD388E5 = (
    Command(f"{QUANTIZE_FP8} --ckpt decoder --format compressed-tensors", "ct-fp8"),
    Command(f"{QUANTIZE_FP8} --ckpt decoder --format mlscale", "mlscale-fp8"),
    Command(f"{QUANTIZE_FP8} --ckpt mixtral --format compressed-tensors", "ct-experts-fp8"),
    Command(QUANTIZE_MODULE, "module-int8"),
    Command(f"{QUANTIZE_MODULE} --scheme fp8", "module-fp8"),
    Command(f"{QUANTIZE_MODULE} --scheme w4-group", "module-4bit"),
    Command("tokenize train task.py methods.py --spaces code --vocab-size 400", "code-tokenizer"),
    Command(
        "tokenize encode task.py methods.py --tokenizer code-tokenizer --workers 1",
        "code-encoded",
        ("code-tokenizer",),
    ),
    Command(
        f"{TUNE_REPLICAS} --model ./language-model --data labels.csv --lora-rank 2"
        " --objective text-classification",
        "classifier-adapter",
    ),
    Command(
        f"{TUNE_REPLICAS} --model ./base-model --data chats.jsonl --chat-template chat.jinja"
        " --schedule cosine",
        "chat-template",
    ),
    Command(
        f"interlock train {CUSTOM_TASK} --stages 2 --batch-size 16 --micro-batches 2 --engine one"
        " --max-grad-norm 0.1",
        "custom-clipped",
    ),
    Command(
        "decentral bench --preset tiny --graphs ring --seeds 2 --epochs 1 --max-train-samples 64"
        " --lrs 0.01,0.1 --workers 1",
        "bench-tuned",
    ),
)

TRAIN_REPLICAS = f"decentral train {CUSTOM_TASK} --gpus 2 --batch-size 8 --engine simulate"
TRAIN_OWN_CLASSES = "batch train --epochs 4 --batch-size 8 --micro-batch-size 4 --device cpu"
EXPORT_ONNX = "quant quantize --format onnx --num-sequences 4 --device cpu"
ADDED_IN_18552B64 = (
    Command(
        f"{TRAIN_REPLICAS} --continue-from custom-decentral",
        "custom-continued-decentral",
        ("custom-decentral",),
    ),
    Command(
        f"batch train {CUSTOM_TASK} --batch-size 16 --micro-batch-size 4"
        " --continue-from custom-batch",
        "custom-continued-batch",
        ("custom-batch",),
    ),
    Command(
        f"interlock train {CUSTOM_TASK} --stages 2 --batch-size 16 --micro-batches 2 --engine one"
        " --continue-from custom-interlock",
        "custom-continued-interlock",
        ("custom-interlock",),
    ),
    Command(
        "decentral bench --task task.py:make_task --epochs 2 --batch-size 8 --device cpu --n 4"
        " --graphs ring --algorithms atc,methods.py:Lookahead --seeds 2 --workers 1",
        "custom-grown",
    ),
    Command(
        f"{TRAIN_REPLICAS.replace('--gpus 2', '--gpus 4')} --algorithm stateful.py:Delayed"
        " --graph stateful.py:choose_graph",
        "custom-exchange",
    ),
    Command(
        f"batch train {CUSTOM_TASK} --batch-size 8 --micro-batch-size 4"
        " --controller stateful.py:Doubling",
        "custom-controller-input",
    ),
    Command(f"{TRAIN_OWN_CLASSES} --task own_classes.py:adapter_task", "custom-adapter"),
    Command(f"{TRAIN_OWN_CLASSES} --task own_classes.py:registered_task", "custom-registered"),
    Command(f"{TRAIN_OWN_CLASSES} --task own_classes.py:cached_task", "custom-cached"),
    Command(f"{EXPORT_ONNX} --ckpt classifier --text texts/all.txt", "onnx-classifier"),
    Command(
        f"{EXPORT_ONNX} --ckpt scorer.safetensors --model-factory scorer.py:build", "onnx-module"
    ),
)
ADDED_IN_37B53EA4 = (
    Command(f"{QUANTIZE_MODULE} --scheme w8", "module-w8"),
    Command(
        "quant quantize --preset tiny --ckpt decoder --scheme w8 --format mlscale", "mlscale-w8"
    ),
    Command("quant quantize --ckpt mlp.onnx --inputs mlp.npz --scheme w8a8", "onnx-file"),
    Command("quant quantize --ckpt mlp.onnx --inputs mlp.npz --scheme w8", "onnx-file-w8"),
    Command("quant probe --ckpt mlp.onnx --inputs mlp.npz", "onnx-file-probe"),
    Command(
        "atari watch --ckpt played --episode 0 --game pong --format gif",
        "episode-video",
        ("played",),
    ),
)
GROWN = {"custom-grown": ("atc,methods.py:Lookahead", "atc")}
"""Sweeps that are stored after growing, with their final list and their first one."""

ADDED = {
    "9b14b53": COMMANDS_9B14B53,  # 0.1.0
    "9c5f501": ADDED_IN_9C5F501,  # 0.1.0
    "6b53bf4d": ADDED_IN_6B53BF4D,  # 0.1.0
    "6fd205aa": ADDED_IN_6FD205AA,  # 0.2.0
    "8b5d5ca3": ADDED_IN_8B5D5CA3,  # 0.3.0
    "0a5c0ae1": ADDED_IN_0A5C0AE1,  # 0.4.0
    "afd388e5": ADDED_IN_AFD388E5,  # 0.5.0
    "18552b64": ADDED_IN_18552B64,  # 0.6.0
    "37b53ea4": ADDED_IN_37B53EA4,  # 0.7.0
}
"""The commands that each released commit introduced, oldest first, with its version."""
COMMANDS = dict(zip(ADDED, itertools.accumulate(ADDED.values()), strict=True))
"""All commands of each released commit."""
# Their runs come from Python 3.14, for which the elastic extra does not exist.
for _commit in ("18552b64", "37b53ea4"):
    COMMANDS[_commit] = tuple(item for item in COMMANDS[_commit] if item.out != "custom-elastic")
SCHEMA_1_COMMITS = tuple(itertools.takewhile(lambda commit: commit != "18552b64", ADDED))
"""The releases before 0.6.0, whose results have the schema `mlscale.result/1`."""

INTERRUPTED = {
    "9b14b53": (
        "played",
        "agent",
        "agents-study",
        "replicas",
        "bench",
        "recipe",
        "vocabularies-compared",
        "encoder",
        "tuned",
        "encoders-study",
    ),
    "9c5f501": (
        "atari-parallel",
        "atari-replay",
        "qd-map-elites",
        "qd-cma-me",
        "qd-study",
        "walk-train",
        "walk-study",
        "batch-train",
        "batch-study",
        "interlock-train",
        "interlock-bench",
    ),
}
"""Runs that are also stored under stopped/, in the state left by an interrupt halfway through."""
INTERRUPTED["6b53bf4d"] = (
    *INTERRUPTED["9b14b53"],
    *INTERRUPTED["9c5f501"],
    "custom-decentral",
    "custom-batch",
    "custom-interlock",
    "language-model-tuned",
    "terrain-train",
    "qd-cma-mae",
)
STOPPED_AFTER_BLOCKS = {"gptq-blocks": 1, "gguf-target": 20, "gguf-template": 1, "gguf-blocks": 1}
"""Quantization logs no records, so it is interrupted once it has stored this many files."""
INTERRUPTED["6fd205aa"] = (
    *INTERRUPTED["6b53bf4d"],
    "gptq-blocks",
    "gguf-target",
    "custom-compressed-sync",
    "custom-elastic",
    "chat-tuned",
    "count-based",
)
INTERRUPTED["8b5d5ca3"] = (
    *INTERRUPTED["6fd205aa"],
    "gguf-template",
    "custom-algorithm",
    "custom-controller",
    "chat-4bit",
    "imagenet-recipe",
    "columns-questions",
    "columns-documents",
)
# For the other commands, the interrupted runs of the earlier releases stand in.
INTERRUPTED["0a5c0ae1"] = (
    "played",
    "agent",
    "encoder",
    "atari-parallel",
    "interlock-train",
    "gptq-blocks",
    "gguf-target",
    *(command.out for command in ADDED_IN_0A5C0AE1),
)
INTERRUPTED["afd388e5"] = (
    *INTERRUPTED["8b5d5ca3"],
    *(command.out for command in ADDED_IN_0A5C0AE1),
    "classifier-adapter",
    "chat-template",
    "custom-clipped",
    "bench-tuned",
)
# For the long sweeps and the variants of a command, the runs of the earlier releases stand in.
INTERRUPTED["18552b64"] = (
    "played",
    "agent",
    "replicas",
    "bench",
    "vocabularies-compared",
    "encoder",
    "tuned",
    "atari-parallel",
    "qd-map-elites",
    "qd-study",
    "walk-train",
    "batch-train",
    "interlock-train",
    "gptq-blocks",
    "gguf-target",
    "chat-tuned",
    "columns-questions",
    "classifier-adapter",
    "custom-continued-decentral",
    "custom-continued-batch",
    "custom-continued-interlock",
    "custom-grown",
    "custom-exchange",
    "custom-controller-input",
    "custom-cached",
)
INTERRUPTED["37b53ea4"] = (*INTERRUPTED["18552b64"], "recipe", "terrain-train")

ONLY_RESUMED = (
    "atari-replay",
    "walk-study",
    "custom-elastic",
    "count-based",
    "imagenet-recipe",
    "columns-questions",
    "columns-documents",
    "interlock-model",
    "interlock-token-rows",
    "token-rows",
    "answers-chat",
    "answers-plain",
    "gguf-blocks",
    "classifier-adapter",
    "chat-template",
    "custom-clipped",
    "bench-tuned",
)
"""Slow commands that the tests resume from a stored run, but do not run from the start."""
ONLY_NIGHTLY = tuple(command.out for command in (*ADDED_IN_18552B64, *ADDED_IN_37B53EA4))
"""Commands that only the nightly tests run from the start. CI uses their stored runs."""


def get_arguments(command: Command) -> list[str]:
    """Return the full command line, without `mlscale`."""
    out = ["--out", command.out] if command.has_run_dir else []
    return [*command.arguments.split(), "--json", "--quiet", *out]


def run(command: Command, folder: Path) -> dict[str, Any]:
    """Run a command in the given working directory and return its result."""
    from mlscale.cli.main import run_command

    with contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()) as stdout:
        code = run_command(get_arguments(command))
    assert code == 0, f"mlscale {command.arguments}: exit code {code}"
    document: dict[str, Any] = json.loads(stdout.getvalue())
    return document


def start_grown_sweep(command: Command, folder: Path) -> None:
    """Run a sweep of `GROWN` with the list that it started with."""
    final, first = GROWN[Path(command.out).name]
    run(command._replace(arguments=command.arguments.replace(final, first)), folder)


def resume(path: Path) -> dict[str, Any]:
    """Resume an interrupted run; return its result."""
    from mlscale.cli.main import run_command

    flags = ["--trust"] if path.name.startswith("custom-") else []
    with contextlib.redirect_stdout(io.StringIO()) as stdout:
        code = run_command(["runs", "resume", str(path), "--json", "--quiet", *flags])
    assert code == 0, f"mlscale runs resume {path}: exit code {code}"
    document: dict[str, Any] = json.loads(stdout.getvalue())
    return document


def read_records(path: Path) -> list[dict[str, Any]]:
    """Return the records that a run has logged."""
    file = path / "metrics.jsonl"
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    return [json.loads(line) for line in lines]


def run_all(commit: str, folder: Path) -> dict[str, dict[str, Any]]:
    """Run every command that has no complete run yet, and return all results by run directory."""
    if not (folder / "decoder").exists():
        folder.mkdir(exist_ok=True)
        write_inputs(folder)
        write_models(folder)
    results = {}
    for command in COMMANDS[commit]:
        result = folder / command.out / "result.json"
        if result.exists() and '"status": "complete"' in (text := result.read_text()):
            results[command.out] = json.loads(text)
        else:
            print(f"mlscale {command.arguments}", flush=True)  # noqa: T201
            if command.out in GROWN:
                start_grown_sweep(command, folder)
            results[command.out] = run(command, folder)
    return results
