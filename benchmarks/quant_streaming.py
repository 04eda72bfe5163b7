"""Measure the peak memory and time of `quant probe` and `quant quantize` with streamed weights.

    python benchmarks/quant_streaming.py large --dir DIR --blocks 8,32
    python benchmarks/quant_streaming.py gguf --dir DIR --blocks 32 --sequences 2 --seq-len 128
    python benchmarks/quant_streaming.py overhead --dir DIR
    python benchmarks/quant_streaming.py gptq --dir DIR --sequences 16 --seq-len 2048

`large` writes Llama-2-7B-shaped bfloat16 checkpoints with random weights, one shard per block, and
plants outlier channels in their norm gains. 32 blocks take 13.5 GB, and quantizing them another
13.5 GB. It then runs both commands with `--max-memory 6GB`, and checks that the probe finds exactly
the planted channels. `gguf` quantizes the same checkpoints with `--format gguf --target-bpw 4.5`.

`gptq` quantizes two random blocks of Qwen3-8B's shape, with its vocabulary size and GPT-2's
tokenizer, from a 2 GB text file with `--max-memory 8GB`.

`overhead` runs both commands on pretrained models, alternately in memory and streamed, and compares
their time and results. Every measurement covers all processes of a command.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from helpers.measure import alternate, format_ratios, run_command
from helpers.tiny_inputs import make_scratch_dir, make_tiny_tokenizer, write_tiny_model
from helpers.tiny_mode import IS_TINY, parse_arguments

if TYPE_CHECKING:
    from collections.abc import Iterator

HIDDEN_SIZE = 256 if IS_TINY else 4096
INTERMEDIATE_SIZE = 256 if IS_TINY else 11008
VOCAB_SIZE = 1024 if IS_TINY else 32000
NUM_HEADS = 4 if IS_TINY else 32
PLANTED_CHANNELS = (7, 150, 233) if IS_TINY else (77, 1500, 3333)
PLANTED_GAIN = 40.0
WEIGHT_STD = 0.02
CORPUS_BYTES = 10**5 if IS_TINY else 2 * 10**9


@dataclass(frozen=True)
class QuantRun:
    """The wall time, CPU time, peak resident memory and JSON result of one command."""

    seconds: float
    cpu_s: float
    peak_gb: float
    result: dict[str, Any]

    def format_usage(self) -> str:
        """Return the times and the memory with their units."""
        return f"{self.seconds:.0f} s, {self.cpu_s:.0f} CPU s, {self.peak_gb:.2f} GB"


def run_mlscale(arguments: list[str], out: Path) -> QuantRun:
    """Run a command in a new process and a new run directory."""
    shutil.rmtree(out, ignore_errors=True)
    command = [sys.executable, "-m", "mlscale", "quant", *arguments, "--out", str(out), "--json"]
    usage = run_command(command)
    return QuantRun(usage.wall_s, usage.cpu_s, usage.peak_bytes / 1e9, json.loads(usage.stdout))


def write_checkpoints(directory: Path, block_counts: list[int]) -> None:
    """Write one checkpoint per block count. They share their shards through hard links."""
    import numpy as np
    import torch
    from safetensors.torch import save_file
    from transformers import LlamaConfig

    def sample(*shape: int) -> torch.Tensor:
        return (WEIGHT_STD * torch.randn(shape)).bfloat16()

    def make_block(index: int) -> dict[str, torch.Tensor]:
        gain = torch.ones(HIDDEN_SIZE, dtype=torch.bfloat16)
        gain[list(PLANTED_CHANNELS)] = PLANTED_GAIN
        tensors = {f"self_attn.{name}_proj": sample(HIDDEN_SIZE, HIDDEN_SIZE) for name in "qkvo"}
        tensors |= {
            "mlp.gate_proj": sample(INTERMEDIATE_SIZE, HIDDEN_SIZE),
            "mlp.up_proj": sample(INTERMEDIATE_SIZE, HIDDEN_SIZE),
            "mlp.down_proj": sample(HIDDEN_SIZE, INTERMEDIATE_SIZE),
            "input_layernorm": gain,
            "post_attention_layernorm": gain.clone(),
        }
        return {f"model.layers.{index}.{name}.weight": value for name, value in tensors.items()}

    def make_rest() -> dict[str, torch.Tensor]:
        return {
            "model.embed_tokens.weight": sample(VOCAB_SIZE, HIDDEN_SIZE),
            "model.norm.weight": torch.ones(HIDDEN_SIZE, dtype=torch.bfloat16),
            "lm_head.weight": sample(VOCAB_SIZE, HIDDEN_SIZE),
        }

    torch.manual_seed(0)
    weight_maps: dict[int, dict[str, str]] = {count: {} for count in block_counts}
    for index in range(-1, max(block_counts)):
        tensors = make_block(index) if index >= 0 else make_rest()
        shard = directory / f"model-{index + 1:05}.safetensors"
        save_file(tensors, shard, metadata={"format": "pt"})
        for count in (count for count in block_counts if index < count):
            (directory / f"llama-{count}").mkdir(exist_ok=True)
            (directory / f"llama-{count}" / shard.name).hardlink_to(shard)
            weight_maps[count] |= dict.fromkeys(tensors, shard.name)
        shard.unlink()
    np.save(directory / "ids.npy", np.random.default_rng(0).integers(0, VOCAB_SIZE, 100_000))
    for count, weight_map in weight_maps.items():
        LlamaConfig(
            vocab_size=VOCAB_SIZE,
            hidden_size=HIDDEN_SIZE,
            intermediate_size=INTERMEDIATE_SIZE,
            num_attention_heads=NUM_HEADS,
            num_hidden_layers=count,
            architectures=["LlamaForCausalLM"],
            dtype="bfloat16",
        ).save_pretrained(directory / f"llama-{count}")
        index_path = directory / f"llama-{count}" / "model.safetensors.index.json"
        index_path.write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))


def make_memory_options(budget: str, directory: Path) -> list[str]:
    """Return the options for a memory budget. Tiny models fit, so their streaming is forced."""
    options = ["--max-memory", budget]
    if IS_TINY:
        config = directory / "streaming.json"
        config.write_text(json.dumps({"streaming": "always"}))
        options += ["--config", str(config)]
    return options


def prepare_checkpoints(args: argparse.Namespace) -> Iterator[tuple[str, list[str]]]:
    """Write any missing checkpoint, and yield each number of blocks with the options to run it."""
    counts = args.blocks.split(",")
    missing = [count for count in counts if not (args.dir / f"llama-{count}/config.json").exists()]
    if missing:
        # A separate process, so that its memory is released before the measurements
        command = [__file__, "write", "--dir", str(args.dir), "--blocks", ",".join(missing)]
        subprocess.run([sys.executable, *command], check=True)
    for count in counts:
        common = ["--ckpt", str(args.dir / f"llama-{count}"), "--text", str(args.dir / "ids.npy")]
        common += make_memory_options("6GB", args.dir)
        common += ["--seq-len", str(args.seq_len), "--device", "cpu"]
        yield count, common


def measure_gguf(args: argparse.Namespace) -> None:
    """Print the time and peak memory of GGUF export with a target for each number of blocks."""
    for count, common in prepare_checkpoints(args):
        options = ["--format", "gguf", "--target-bpw", "4.5", "--num-eval-sequences", "1"]
        options += ["--num-sequences", str(args.sequences)]
        quantize = run_mlscale(["quantize", *common, *options], args.dir / "gguf")
        metrics = quantize.result["metrics"]
        print(
            f"{count} blocks, GGUF: {quantize.format_usage()}, "
            f"{metrics['bits_per_weight']['value']:.4f} bits per weight, verified: "
            f"{quantize.result['tables']['verification']['gguf']['checks']}",
            flush=True,
        )


def write_gptq_inputs(directory: Path) -> None:
    """Write the model and the corpus of `measure_gptq`."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer, Qwen3Config

    from mlscale.quant.calibration.default_text import load_mixed_text

    torch.manual_seed(0)
    config = Qwen3Config(
        vocab_size=VOCAB_SIZE if IS_TINY else 151_936,
        hidden_size=HIDDEN_SIZE if IS_TINY else 4096,
        intermediate_size=INTERMEDIATE_SIZE if IS_TINY else 12_288,
        num_hidden_layers=2,
        num_attention_heads=2 if IS_TINY else 32,
        num_key_value_heads=1 if IS_TINY else 8,
    )
    AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(
        directory / "qwen3"
    )
    if IS_TINY:
        tokenizer = make_tiny_tokenizer()
    else:
        tokenizer = AutoTokenizer.from_pretrained("openai-community/gpt2", model_max_length=32_768)
    tokenizer.save_pretrained(directory / "qwen3")
    text = f"{load_mixed_text()[0]} \N{CRAB}\n".encode()  # Python then stores 4 bytes per character
    with (directory / "corpus.txt").open("wb") as file:
        file.writelines([text] * (CORPUS_BYTES // len(text) + 1))


def measure_gptq(args: argparse.Namespace) -> None:
    """Print the time and peak memory of GPTQ with a large vocabulary and a large corpus."""
    if not (args.dir / "corpus.txt").exists():
        with ProcessPoolExecutor(1) as pool:  # its memory is released before the measurement
            pool.submit(write_gptq_inputs, args.dir).result()
    options = ["--ckpt", str(args.dir / "qwen3"), "--text", str(args.dir / "corpus.txt")]
    options += ["--num-sequences", str(args.sequences), "--seq-len", str(args.seq_len)]
    options += ["--scheme", "gptq", *make_memory_options("8GB", args.dir), "--device", "cpu"]
    run = run_mlscale(["quantize", *options], args.dir / "gptq")
    print(run.format_usage())
    print(*run.result["notes"], *run.result["tables"]["verification"]["loaders"], sep="\n")


def measure_large(args: argparse.Namespace) -> None:
    """Print the time and peak memory of each command for each number of blocks."""
    for count, common in prepare_checkpoints(args):
        probe = run_mlscale(
            ["probe", *common, "--num-sequences", str(args.sequences)], args.dir / "probe"
        )
        rule = next(row for row in probe.result["tables"]["outliers"] if row["rule"] == "6.0")
        channels = tuple(sorted(row["feature"] for row in rule["pooled"]))
        print(
            f"{count} blocks, probe: {probe.format_usage()}, outlier "
            f"channels {channels} ({'' if channels == PLANTED_CHANNELS else 'NOT '}as planted)",
            flush=True,
        )
        quantize = run_mlscale(
            ["quantize", *common, "--num-eval-sequences", str(args.sequences)], args.dir / "w8a8"
        )
        rows = quantize.result["tables"]["verification"]["loaders"]
        print(
            f"{count} blocks, quantize: {quantize.format_usage()}, "
            f"verified with {[row['loader'] for row in rows if row['status'] == 'passed']}",
            flush=True,
        )
        shutil.rmtree(args.dir / "w8a8" / "model")


def compare_results(first: QuantRun, second: QuantRun, outs: list[Path]) -> str:
    """Describe how much the metrics, the ranking and the exported weights of two runs differ."""
    metrics = [run.result["metrics"] for run in (first, second)]
    pairs = [(metrics[0][name]["value"], metrics[1][name]["value"]) for name in metrics[0]]
    error = max(abs(a - b) / abs(a) for a, b in pairs if a)
    names = [
        [(row["name"], row.get("rank")) for row in run.result["tables"]["layers"]]
        for run in (first, second)
    ]
    files = [
        [path.read_bytes() for path in sorted(out.glob("model/*.safetensors"))] for out in outs
    ]
    weights = f", same weights: {files[0] == files[1]}" if files[0] else ""
    return f"metrics differ by {error:.1g}, same ranking: {names[0] == names[1]}{weights}"


def measure_overhead(args: argparse.Namespace) -> None:
    """Print the ratio of streamed to in-memory time for each model and command."""
    outs = [args.dir / mode for mode in ("never", "always")]
    for out in outs:
        out.with_suffix(".json").write_text(json.dumps({"streaming": out.name}))
    models = write_tiny_model(num_hidden_layers=2) if args.models is None else args.models
    for model in models.split(","):
        for command in args.commands.split(","):
            arguments = [*command.split(), "--ckpt", model, "--device", "cpu", "--quiet"]
            methods = {
                out.name: partial(
                    run_mlscale, [*arguments, "--config", str(out.with_suffix(".json"))], out
                )
                for out in outs
            }
            runs = alternate(methods, args.rounds)
            ratio = format_ratios(
                *([run.seconds for run in runs[key]] for key in ("always", "never"))
            )
            loaded, streamed = runs["never"][-1], runs["always"][-1]
            print(
                f"{model} {command}: {ratio} times as long; last round {loaded.seconds:.0f} s and "
                f"{loaded.peak_gb:.2f} GB in memory, {streamed.seconds:.0f} s and "
                f"{streamed.peak_gb:.2f} GB streamed; {compare_results(loaded, streamed, outs)}",
                flush=True,
            )


def main() -> None:
    """Run the selected benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mode", choices=("large", "gguf", "gptq", "overhead", "write"))
    parser.add_argument("--dir", type=Path, required=True, help="Directory for models and runs")
    parser.add_argument("--blocks", default="8,32")
    parser.add_argument("--sequences", type=int, default=4)
    parser.add_argument("--seq-len", type=int, default=256)
    parser.add_argument("--models", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--commands", default="probe,quantize")
    parser.add_argument("--rounds", type=int, default=3)
    args = parse_arguments(
        parser,
        dir=make_scratch_dir,
        blocks="2",
        sequences=2,
        seq_len=32,
        models=None,
        commands="quantize --seq-len 32",
        rounds=1,
    )
    if IS_TINY and args.mode != "write":
        args.dir /= "tiny"  # a full-size run must not reuse the tiny checkpoints
    args.dir.mkdir(parents=True, exist_ok=True)
    if args.mode == "write":
        write_checkpoints(args.dir, [int(count) for count in args.blocks.split(",")])
    else:
        modes = {"large": measure_large, "gguf": measure_gguf, "gptq": measure_gptq}
        modes.get(args.mode, measure_overhead)(args)


if __name__ == "__main__":
    main()
