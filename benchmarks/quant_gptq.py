"""Compare the CPU time and memory of 4-bit GPTQ (group size 64) with llm-compressor.

llm-compressor requires an older version of transformers, so it runs in a separate environment:

    python -m venv /tmp/peer && /tmp/peer/bin/pip install llmcompressor
    python benchmarks/quant_gptq.py --peer /tmp/peer/bin/python

Each round runs both tools in fresh processes, in float32 on one thread, with the same tokens, batch
size, Hessian damping, activation order and static groups. Imports and the loading of the model and
tokenizer are not timed, except in the CPU time of all processes, which also covers the evaluation.
Peak memory is measured before the evaluation.
"""

from __future__ import annotations

import argparse
import json
import resource
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

from measure import alternate, format_median_and_range, format_ratios, run_command

SEQ_LEN = 256
GROUP_SIZE = 64
BATCH_SIZE = 4
COLUMNS = {
    "seconds": ("CPU seconds, quantization", ".1f"),
    "total_s": ("CPU seconds, all processes", ".1f"),
    "peak_gb": ("peak memory (GB)", ".2f"),
    "loss": ("held-out loss", ".4f"),
}


def quantize_with_mlscale(directory: str, ids: list[list[int]]) -> Any:
    """Yield once after loading the model, then quantize it with mlscale and yield it."""
    import torch

    from mlscale.core.config import SeededConfig
    from mlscale.core.data.source import DataSource
    from mlscale.core.runs.run import Run
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.calibration.examples import CalibrationData
    from mlscale.quant.calibration.sequences import ids_to_inputs
    from mlscale.quant.loading.load import load_checkpoint
    from mlscale.quant.quantize.layers import quantize_layers

    model: Any = load_checkpoint(Path(directory)).model
    source = DataSource(name="", origin="", version="", licence="", sha256="", hashed="")
    inputs = ids_to_inputs(torch.tensor(sequence) for sequence in ids)
    yield
    prober = Prober(model, CalibrationData(inputs=inputs, source=source, kind="ids"))
    layers = prober.coverage.linears
    quantize_layers(
        prober,
        layers,
        {layer.name: "gptq" for layer in layers},
        list(prober.examples.batches(BATCH_SIZE * SEQ_LEN)),
        alpha=0.5,
        run=Run("quant.quantize", SeededConfig()),
        on_progress=lambda name: None,
    )
    yield model


def quantize_with_llm_compressor(directory: str, ids: list[list[int]], damping: float) -> Any:
    """Yield once after loading the model, then quantize it with llm-compressor and yield it."""
    from compressed_tensors.quantization import QuantizationArgs, QuantizationScheme
    from datasets import Dataset
    from llmcompressor import oneshot
    from llmcompressor.modifiers.quantization import GPTQModifier
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(directory, dtype="float32")
    tokenizer = AutoTokenizer.from_pretrained(directory)
    weights = QuantizationArgs(num_bits=4, symmetric=True, strategy="group", group_size=GROUP_SIZE)
    scheme = QuantizationScheme(targets=["Linear"], weights=weights)
    recipe = GPTQModifier(
        config_groups={"group_0": scheme},
        ignore=["lm_head"],
        dampening_frac=damping,
        actorder="static",
    )
    data = Dataset.from_dict(
        {"input_ids": ids, "attention_mask": [[1] * len(sequence) for sequence in ids]}
    )
    yield
    oneshot(
        model=model,
        processor=tokenizer,
        dataset=data,
        batch_size=BATCH_SIZE,
        recipe=recipe,
        max_seq_length=SEQ_LEN,
        num_calibration_samples=len(ids),
    )
    yield model


def run_worker(name: str, directory: str, ids_path: str) -> None:
    """Run one tool in this process and print its CPU time, peak memory and held-out loss."""
    import torch

    torch.set_num_threads(1)
    calibration, held_out, damping = json.loads(Path(ids_path).read_text())
    if name == "mlscale":
        steps = quantize_with_mlscale(directory, calibration)
    else:
        steps = quantize_with_llm_compressor(directory, calibration, damping)
    next(steps)
    start = time.process_time()
    model = next(steps)
    seconds = time.process_time() - start
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9
    with torch.inference_mode():
        ids = torch.tensor(held_out)
        loss = float(model(input_ids=ids, labels=ids).loss)
    print(json.dumps({"seconds": seconds, "peak_gb": peak, "loss": loss}))


def spawn_worker(python: str, name: str, directory: Path, ids: Path) -> dict[str, float]:
    """Run one tool in a fresh process and return its measurements."""
    command = [python, __file__, "--worker", name, str(directory), str(ids)]
    usage = run_command(command, env=dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS"), "1"))
    measurements: dict[str, float] = json.loads(usage.stdout.splitlines()[-1])
    measurements["total_s"] = usage.cpu_s
    print(name, measurements, flush=True)
    return measurements


def main() -> None:
    """Run both tools alternately and print the median and range of each measurement."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    parser.add_argument("--peer", help="Python executable of the environment with llm-compressor")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--sequences", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    if args.worker:
        run_worker(*args.worker)
        return

    from transformers import AutoTokenizer

    from mlscale.core.data.hub_models import resolve_model_path
    from mlscale.quant.calibration.text import load_default_text, tokenize_prefix
    from mlscale.quant.schemes.gptq import HESSIAN_DAMPING

    directory = resolve_model_path(args.model)
    tokenizer = AutoTokenizer.from_pretrained(directory)
    ids = tokenize_prefix(load_default_text()[0], tokenizer, (args.sequences + 4) * SEQ_LEN)
    rows = [ids[start : start + SEQ_LEN] for start in range(0, len(ids) - SEQ_LEN + 1, SEQ_LEN)]
    with tempfile.TemporaryDirectory() as temporary:
        path = Path(temporary) / "ids.json"
        path.write_text(json.dumps([rows[4:], rows[:4], HESSIAN_DAMPING]))
        tools = {"mlscale": sys.executable} | ({"llm-compressor": args.peer} if args.peer else {})
        methods = {
            name: partial(spawn_worker, python, name, directory, path)
            for name, python in tools.items()
        }
        results = alternate(methods, args.rounds)
    print(f"\n| median (min to max) | {' | '.join(title for title, _ in COLUMNS.values())} |")
    print("| --- |" + " ---: |" * len(COLUMNS))
    columns = {
        name: {key: [run[key] for run in runs] for key in COLUMNS} for name, runs in results.items()
    }
    for name, values in columns.items():
        cells = [format_median_and_range(values[key], spec) for key, (_, spec) in COLUMNS.items()]
        print(f"| {name} | {' | '.join(cells)} |")
    if args.peer:
        cells = [
            format_ratios(columns["llm-compressor"][key], columns["mlscale"][key])
            for key in COLUMNS
        ]
        print(f"| llm-compressor / mlscale | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
