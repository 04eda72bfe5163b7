"""The jobs of gpu.py: an mlscale command each, and the peer that it is compared with."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from helpers.tiny_mode import IS_TINY

from gpu_jobs import commands, peers
from gpu_jobs.inputs import NUM_CALIBRATION_SEQUENCES, SEQUENCE_LENGTH

REPLICA_BATCH_SIZE = 16


class Program(NamedTuple):
    """One side of a comparison.

    Attributes:
        name: The name in the table.
        function: Does the work, and returns its rates, if it has any.
        module: The library that it needs in addition to mlscale's dependencies.
    """

    name: str
    function: Callable[[], list[float]]
    module: str | None = None


class Job(NamedTuple):
    """A command and its peer. `unit` is that of their rates, and `inputs` are files to write."""

    unit: str
    inputs: tuple[str, ...]
    command: Callable[[], list[float]]
    peer: Program | None = None

    @property
    def programs(self) -> list[Program]:
        """The command, and then its peer."""
        return [Program("mlscale", self.command), *filter(None, [self.peer])]


def make_rl_jobs() -> dict[str, Job]:
    """Return the jobs of `walk`, `qd` and `atari`. Each command line ends with its budget."""
    robots, batch_size, num_envs = (4, 2, 2) if IS_TINY else (4_096, 4_096, 128)
    walk = f"walk train --preset paper --num-envs {robots} --device cuda --samples"
    search = f"qd run --batch-size {batch_size} --device cuda"
    atari = (
        "atari train --game pong --learner parallel --network nature_norm --device cuda"
        f" --config final_epsilon.json --num-envs {num_envs} --frames"
    )

    def run(arguments: str, unit: int, count: int) -> Callable[[], list[float]]:
        return partial(
            commands.run_with_progress, f"{arguments} {unit * (2 if IS_TINY else count)}"
        )

    return {
        "walk": Job(
            "samples/s",
            (),
            run(walk, 24 * robots, 24),
            Program("mjlab", partial(peers.train_with_mjlab, robots), "mjlab"),
        ),
        "qd-arm": Job(
            "evaluations/s",
            (),
            run(f"{search} --evaluations", 2 * batch_size, 1_000),
            Program("QDax", partial(peers.search_with_qdax, batch_size), "qdax"),
        ),
        "qd-quadruped": Job(
            "evaluations/s",
            (),
            run(f"{search} --task quadruped --evaluations", batch_size, 4),
            Program("physics alone", partial(peers.step_physics, batch_size)),
        ),
        "atari": Job(
            "frames/s",
            ("final_epsilon.json",),
            run(atari, 4 * 32 * num_envs, 16),
            Program("emulator alone", partial(peers.step_emulator, num_envs)),
        ),
    }


def make_replica_job(num_replicas: int, steps_per_epoch: int) -> Job:
    """Return the simulation of ResNet-20 replicas, against one model on the combined batch."""
    images_per_step = num_replicas * REPLICA_BATCH_SIZE
    arguments = (
        f"decentral train --task cifar10 --data-dir cifar --gpus {num_replicas} --engine simulate"
        f" --batch-size {REPLICA_BATCH_SIZE} --epochs {2 if IS_TINY else 3} --device cuda"
        f" --max-train-samples {steps_per_epoch * images_per_step}"
    )
    return Job(
        "images/s",
        ("cifar",),
        partial(commands.run_replicas, arguments, images_per_step),
        Program("one model", partial(peers.train_one_model, images_per_step)),
    )


def make_language_jobs() -> dict[str, Job]:
    """Return the jobs of pretraining and fine-tuning."""
    scale = "very-low --epochs 0.1" if IS_TINY else "high --epochs 1"
    lora = (
        "decentral train --model llama-1b --data chats.jsonl --test-data held_out.jsonl --gpus 1"
        " --lora-rank 8 --batch-size 16 --epochs 1 --engine simulate --dtype bfloat16 --device cuda"
    )
    pretrain = f"pretrain run --corpus corpus.txt --scale {scale} --device cuda"
    return {
        "pretrain": Job(
            "tokens/s",
            ("corpus.txt",),
            partial(commands.run_pretraining, pretrain),
            Program("compiled loop", peers.train_masked_lm),
        ),
        "lora-1b": Job(
            "",
            ("llama-1b", "chats.jsonl", "held_out.jsonl"),
            partial(commands.run, lora),
            Program("TRL", partial(peers.train_with_trl, "llama-1b"), "trl"),
        ),
    }


def make_quant_job(size: str, arguments: str, scheme: str = "", device: str = "cuda") -> Job:
    """Return a `quant` command, against llm-compressor if `scheme` names its equivalent."""
    model = f"llama-{size}"
    calibration = f"--num-sequences {NUM_CALIBRATION_SEQUENCES} --seq-len {SEQUENCE_LENGTH}"
    command = f"quant {arguments} --ckpt {model} --text ids.npy {calibration} --device {device}"
    quantize = partial(peers.quantize_with_llm_compressor, model, scheme, device)
    peer = Program("llm-compressor", quantize, "llmcompressor") if scheme else None
    return Job("", (model, "ids.npy"), partial(commands.run, command), peer)


def make_jobs() -> dict[str, Job]:
    """Return all jobs by name. Tiny mode has one size of each."""
    jobs = make_rl_jobs()
    for num_replicas, num_steps in [(2, 1)] if IS_TINY else [(8, 100), (64, 24), (1_008, 3)]:
        jobs[f"replicas-{num_replicas}"] = make_replica_job(num_replicas, num_steps)
    jobs |= make_language_jobs()
    for size in ["1b"] if IS_TINY else ["1b", "8b"]:
        jobs[f"probe-{size}"] = make_quant_job(size, "probe")
        jobs[f"int8-{size}"] = make_quant_job(size, "quantize --scheme w8a8", "W8A8")
        jobs[f"fp8-{size}"] = make_quant_job(size, "quantize --scheme fp8", "FP8_DYNAMIC")
        jobs[f"gptq-{size}"] = make_quant_job(size, "quantize --scheme gptq", "W4A16")
        jobs[f"gguf-{size}"] = make_quant_job(size, "quantize --format gguf --gguf-size Q4_K_M")
    jobs["int8-1b-cpu"] = make_quant_job("1b", "quantize --scheme w8a8", "W8A8", "cpu")
    return jobs
