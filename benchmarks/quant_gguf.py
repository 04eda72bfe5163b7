"""Compare mlscale's GGUF files with those of `llama-quantize` at equal file size.

    python benchmarks/quant_gguf.py --dir DIR --models openai-community/gpt2 --types Q4_K_M
    python benchmarks/quant_gguf.py --dir DIR --templates TEMPLATES --figure docs/images/gguf_kl.png

llama.cpp's programs must be on PATH. A model that needs a template has it in TEMPLATES/NAME.gguf,
from `convert_hf_to_gguf.py --outtype f16`. Both tools calibrate on the same amount of mlscale's
default calibration text. llama.cpp runs `llama-imatrix` once per model, and `llama-quantize` for
each type. A type that ends in "+" has its embedding, head and attention raised by `RAISED_TYPES`.
mlscale gets the size of the result as `--target-mb`. It starts from scratch for the first type of
a model, and uses `--reuse-errors` for the others. Its time includes loading, evaluation and
verification, and the conversion to F16 is not timed. `--rounds` repeats both commands for the first
type, in alternating order.

`llama-perplexity` measures the KL divergence of both files from the F16 file, on equal amounts of
English essays, quotations and C code, and on German and Russian quotations, all from Debian
packages. Finished measurements are kept in DIR.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from helpers.measure import alternate, format_median_and_range, format_ratios, run_command
from helpers.tiny_inputs import make_scratch_dir, write_tiny_model
from helpers.tiny_mode import IS_TINY, parse_arguments
from text_corpus import read_held_out_texts, read_package

from mlscale.quant.calibration.default_text import load_mixed_text
from mlscale.quant.loading.gguf_header import read_gguf_header
from mlscale.quant.quantize.gguf.activity import count_bytes_per_token

if TYPE_CHECKING:
    from collections.abc import Callable

SEQ_LEN = 128 if IS_TINY else 512
HELD_OUT_CHARS = 1000 if IS_TINY else 8000
NUM_SPEED_ROUNDS = 1 if IS_TINY else 3
MAX_KL_ATTEMPTS = 10
"""On a busy machine, `llama-perplexity` can exit without writing the end of its output."""
OTHER_LANGUAGES = {
    "German": ("fortunes-de", "usr/share/games/fortunes/de/zitate"),
    "Russian": ("fortunes-ru", "usr/share/games/fortunes/ru/book"),
}
NUM_CHUNKS = {"English": -1, "German": 4, "Russian": 4}
"""Number of held-out sequences of each text; -1 for all."""
RAISED_TYPES = (
    *("--token-embedding-type", "q8_0", "--output-tensor-type", "q8_0"),
    *("--tensor-type", "attn_(q|k|v|qkv|output)=q6_k"),
)
THREADS = os.environ.get("OMP_NUM_THREADS") or str(len(os.sched_getaffinity(0)))
TOOLS = ("llama.cpp", "mlscale")


def write_texts(directory: Path) -> None:
    """Write the calibration text and the held-out texts."""
    (directory / "calibration.txt").write_text(load_mixed_text()[0][:400_000], encoding="utf-8")
    excerpts = [text[:HELD_OUT_CHARS] for text in read_held_out_texts(directory)]
    (directory / "English.txt").write_text("\n\n".join(excerpts), encoding="utf-8")
    for language, (package, path) in OTHER_LANGUAGES.items():
        quotations = read_package(package, (path,), directory).decode().split("\n%\n")
        text = "\n\n".join(" ".join(quotation.split()) for quotation in quotations)
        (directory / f"{language}.txt").write_text(text[: 3 * HELD_OUT_CHARS], encoding="utf-8")


def measure_once(path: Path, measure: Callable[[], Any]) -> Any:
    """Return the JSON value in a file, after writing a new measurement to it if it is missing."""
    if not path.exists():
        value = measure()
        path.write_text(json.dumps(value))
    return json.loads(path.read_text())


def run_mlscale(model: str, out: Path, options: list[str]) -> dict[str, float]:
    """Write a GGUF file in a new run directory, and return the CPU time and the peak memory."""
    shutil.rmtree(out, ignore_errors=True)
    command = [sys.executable, "-m", "mlscale", "quant", "quantize", "--ckpt", model]
    command += ["--format", "gguf", "--device", "cpu", "--out", str(out), *options]
    usage = run_command(command, env={"OMP_NUM_THREADS": THREADS})
    return {"cpu_s": usage.cpu_s, "peak_gb": max(usage.peak_bytes, usage.max_process_bytes) / 1e9}


def run_llama_cpp(program: str, *arguments: str | Path) -> Any:
    """Run a llama.cpp program, and return its `Measurement`."""
    threads = [THREADS] if program == "llama-quantize" else ["-t", THREADS]
    return run_command([program, *arguments, *threads], env={"OMP_NUM_THREADS": THREADS})


def measure_kl(path: Path, source: Path, language: str, directory: Path) -> tuple[float, float]:
    """Return the mean KL divergence of a file from the F16 file, and its standard error."""
    logits = directory / f"{language}.logits"
    if not logits.exists():
        run_llama_cpp(
            "llama-perplexity",
            *("-m", source, "-f", directory.parent / f"{language}.txt", "-c", str(SEQ_LEN)),
            *("--chunks", str(NUM_CHUNKS[language]), "--kl-divergence-base", f"{logits}.tmp"),
        )
        Path(f"{logits}.tmp").rename(logits)
    for _ in range(MAX_KL_ATTEMPTS):
        output = run_llama_cpp(
            "llama-perplexity",
            *("-m", path, "-c", str(SEQ_LEN), "--kl-divergence", "--kl-divergence-base", logits),
        ).stdout
        if match := re.search(r"Mean +KLD: +(\S+) ± +(\S+)", output):
            return float(match[1]), float(match[2])
    sys.exit(f"{output}\nllama-perplexity printed no KL divergence")


def measure_generation(path: Path) -> float:
    """Return the tokens per second of generating 64 tokens."""
    arguments = ("-m", path, "-p", "0", "-n", "64", "-r", "2", "-o", "json")
    return float(json.loads(run_llama_cpp("llama-bench", *arguments).stdout)[0]["avg_ts"])


def run_peer(source: Path, out: Path, type_name: str, num_sequences: int) -> dict[str, float]:
    """Quantize a file with llama.cpp, and return the CPU time with the importance matrix."""
    matrix, text = out.with_name("imatrix.gguf"), out.parents[1] / "calibration.txt"
    options = ("-f", text, "-o", matrix, "-c", str(SEQ_LEN), "--chunks", str(num_sequences))
    matrix_s = measure_once(
        matrix.with_suffix(".json"),
        lambda: run_llama_cpp("llama-imatrix", "-m", source, *options).cpu_s,
    )
    raised = RAISED_TYPES if type_name.endswith("+") else ()
    arguments = ("--imatrix", matrix, *raised, source, out, type_name.removesuffix("+"))
    return {"cpu_s": matrix_s + run_llama_cpp("llama-quantize", *arguments).cpu_s}


def add_rounds(
    times: dict[str, list[float]],
    quantize: Callable[[str], dict[str, float]],
    run: Path,
    num_rounds: int,
) -> None:
    """Append the CPU seconds of the rounds after the first, each from scratch."""

    def measure(tool: str) -> float:
        if tool == "llama.cpp":
            run.with_name("imatrix.json").unlink(missing_ok=True)
        return quantize(tool)["cpu_s"]

    for index in range(1, num_rounds):
        for tool in reversed(TOOLS) if index % 2 else TOOLS:
            path = run.with_name(f"{run.name}-{tool}-round{index}.json")
            times[tool].append(measure_once(path, partial(measure, tool)))


def compare(model: str, type_name: str, args: argparse.Namespace) -> dict[str, Any]:
    """Quantize a model with each requested tool, and return their measurements."""
    directory = args.dir / f"{Path(model).name}-{args.sequences}"
    directory.mkdir(exist_ok=True)
    source = (args.templates or args.dir) / f"{Path(model).name}.gguf"
    options = ["--num-sequences", str(args.sequences), "--seq-len", str(SEQ_LEN)]
    options += ["--max-memory", "4GB"]
    if source.exists():
        options += ["--gguf-template", str(source)]
    elif not (source := directory / "f16/model/model.gguf").exists():
        run_mlscale(model, directory / "f16", ["--gguf-type", "F16", "--num-eval-sequences", "0"])
    if type_name != (first := args.types.split(",")[0]):
        options += ["--reuse-errors", str(directory / first)]
    peer, run = directory / f"{type_name}.gguf", directory / type_name
    files = {"llama.cpp": peer, "mlscale": run / "model/model.gguf"}

    def quantize(tool: str) -> dict[str, float]:
        if tool == "llama.cpp":
            return run_peer(source, peer, type_name, args.sequences)
        return run_mlscale(model, run, [*options, "--target-mb", f"{peer.stat().st_size / 1e6}"])

    def measure(tool: str) -> dict[str, Any]:
        usage = quantize(tool)
        kl = {name: measure_kl(files[tool], source, name, directory) for name in NUM_CHUNKS}
        num_read = count_bytes_per_token(read_gguf_header(files[tool]))
        return {
            "mb": files[tool].stat().st_size / 1e6,
            "read_mb": num_read / 1e6,
            "kl": kl,
            **usage,
        }

    row: dict[str, Any] = {"model": model, "type": type_name}
    for tool in TOOLS[:1] if args.peer_only else TOOLS:
        row[tool] = measure_once(directory / f"{type_name}-{tool}.json", partial(measure, tool))
    if type_name == first and not args.peer_only:
        row["cpu_s"] = {tool: [row[tool]["cpu_s"]] for tool in TOOLS}
        add_rounds(row["cpu_s"], quantize, directory / type_name, args.rounds)
    if args.speed:
        commands = {tool: partial(measure_generation, path) for tool, path in files.items()}
        path = directory / f"{type_name}-speed.json"
        row["tokens_per_s"] = measure_once(path, partial(alternate, commands, NUM_SPEED_ROUNDS))
    return row


def print_row(row: dict[str, Any]) -> None:
    """Print one comparison."""
    print(row["model"], row["type"])
    for tool in (tool for tool in TOOLS if tool in row):
        values = row[tool]
        kl = (f"{name} {kl:.4f} ± {error:.4f}" for name, (kl, error) in values["kl"].items())
        print(f"  {tool}: {values['mb']:.1f} MB, {values['read_mb']:.1f} MB per token, ", end="")
        print(f"{values['cpu_s']:.0f} CPU seconds\n    KL: {', '.join(kl)}")
    if "mlscale" in row:
        peer, ours = (row[tool]["kl"] for tool in TOOLS)
        ratios = ", ".join(f"{name} {ours[name][0] / peer[name][0]:.2f}" for name in ours)
        print(f"  KL ratio: {ratios}; mlscale's peak memory: {row['mlscale']['peak_gb']:.2f} GB")
    if times := row.get("cpu_s"):
        cells = (f"{tool} {format_median_and_range(times[tool], '.0f')}" for tool in TOOLS)
        ratio = format_ratios(times["mlscale"], times["llama.cpp"])
        print(f"  CPU seconds: {', '.join(cells)}; ratio {ratio}")
    if speeds := row.get("tokens_per_s"):
        print(f"  generation speed ratio: {format_ratios(speeds['mlscale'], speeds['llama.cpp'])}")
    sys.stdout.flush()


def plot_results(rows: list[dict[str, Any]], path: Path) -> None:
    """Plot the KL divergence against the file size, for each model with several types."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator, NullFormatter

    models = [row["model"] for row in rows]
    models = [model for model in dict.fromkeys(models) if models.count(model) > 1]
    figure = Figure(figsize=(4.2 * len(models), 3.2), layout="constrained")
    for axes, model in zip(figure.subplots(1, len(models), squeeze=False)[0], models, strict=True):
        points = sorted((r for r in rows if r["model"] == model), key=lambda r: r["mlscale"]["mb"])
        for tool, style, color in (("llama.cpp", "s--", "#d55e00"), ("mlscale", "o-", "#0072b2")):
            sizes, kl = (
                [r[tool]["mb"] for r in points],
                [r[tool]["kl"]["English"][0] for r in points],
            )
            axes.plot(sizes, kl, style, color=color, label=tool)
        for row in points:
            position = row["llama.cpp"]["mb"], row["llama.cpp"]["kl"]["English"][0]
            axes.annotate(row["type"], position, (6, 2), textcoords="offset points", fontsize=8)
        axes.set(title=model.rpartition("/")[2], xlabel="file size (MB)", yscale="log")
        axes.margins(x=0.17, y=0.12)
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:g}")
        axes.yaxis.set_minor_formatter(NullFormatter())
        axes.spines[["top", "right"]].set_visible(False)
    figure.axes[0].set_ylabel("KL divergence on held-out English")
    figure.axes[0].legend(frameon=False)
    figure.savefig(path, dpi=110)


def main() -> None:
    """Run the comparisons that are not yet in the directory, and print all of them."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--dir", type=Path, required=True, help="Directory for models and results")
    parser.add_argument(
        "--models", default="ibm-granite/granite-3.1-1b-a400m-instruct,EleutherAI/pythia-160m"
    )
    parser.add_argument("--types", default="Q4_K_M,Q3_K_M,Q4_K_M+")
    parser.add_argument("--templates", type=Path, help="Directory of F16 files. Default: DIR")
    stages = parser.add_mutually_exclusive_group()
    stages.add_argument("--peer-only", action="store_true", help="Run only llama.cpp")
    stages.add_argument("--speed", action="store_true", help="Also time generation")
    parser.add_argument("--sequences", type=int, default=32, help="Calibration sequences")
    parser.add_argument("--rounds", type=int, default=1, help="Timings of the first type")
    parser.add_argument("--figure", type=Path, help="Image file to plot the results to")
    args = parse_arguments(
        parser,
        dir=make_scratch_dir,
        models=write_tiny_model,
        types="Q4_K_M,Q4_K_M+",
        sequences=2,
        rounds=2,
    )
    if IS_TINY:
        args.templates = args.templates or args.dir
        args.dir /= "tiny"  # a full-size run must not reuse the tiny measurements
    args.dir.mkdir(parents=True, exist_ok=True)
    write_texts(args.dir)
    rows = []
    for model in args.models.split(","):
        for type_name in args.types.split(","):
            rows.append(compare(model, type_name, args))
            print_row(rows[-1])
    if args.figure:
        plot_results(rows, args.figure)


if __name__ == "__main__":
    main()
