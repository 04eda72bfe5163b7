"""GPTQ to 4 bit, in groups of 64: CPU time and memory beside llm-compressor, on the same tokens.

llm-compressor asks for older versions of transformers, so it runs in an environment of its own:

    python -m venv /tmp/peer && /tmp/peer/bin/pip install llmcompressor
    python benchmarks/quant_gptq.py --peer /tmp/peer/bin/python

Each round runs both, one after the other, in fresh processes; reading the model is not counted.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

LENGTH = 256
GROUP = 64


def ours(folder: str, ids: list[list[int]]) -> Any:
    """Quantize with mlscale, and return the model."""
    import torch

    from mlscale.core.config import Seeded
    from mlscale.core.data.source import Source
    from mlscale.core.runs import Run
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.calibration.examples import Examples
    from mlscale.quant.calibration.sequences import of_ids
    from mlscale.quant.loading.load import load_checkpoint
    from mlscale.quant.quantize.matrices import quantise

    model: Any = load_checkpoint(Path(folder)).model
    source = Source(name="", origin="", version="", licence="", sha256="", hashed="")
    inputs = of_ids(torch.tensor(one) for one in ids)
    yield
    prober = Prober(model, Examples(inputs=inputs, source=source, kind="ids"))
    chosen = prober.coverage.linears
    quantise(
        prober,
        chosen,
        {one.name: "gptq" for one in chosen},
        list(prober.examples.batches(1024)),
        alpha=0.5,
        run=Run("quant.quantize", Seeded()),
        tell=lambda name: None,
    )
    yield model


def theirs(folder: str, ids: list[list[int]]) -> Any:
    """Quantize with llm-compressor, and return the model."""
    from compressed_tensors.quantization import QuantizationArgs, QuantizationScheme
    from datasets import Dataset
    from llmcompressor import oneshot
    from llmcompressor.modifiers.quantization import GPTQModifier
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(folder, dtype="float32")
    weights = QuantizationArgs(num_bits=4, symmetric=True, strategy="group", group_size=GROUP)
    scheme = QuantizationScheme(targets=["Linear"], weights=weights)
    recipe = GPTQModifier(config_groups={"group_0": scheme}, ignore=["lm_head"])
    data = Dataset.from_dict({"input_ids": ids, "attention_mask": [[1] * len(one) for one in ids]})
    yield
    oneshot(
        model=model,
        dataset=data,
        recipe=recipe,
        max_seq_length=LENGTH,
        num_calibration_samples=len(ids),
    )
    yield model


def side(name: str, folder: str, ids_path: str) -> None:
    """Run one side in this process, and print what it took."""
    import torch

    torch.set_num_threads(1)
    calibration, unseen = json.loads(Path(ids_path).read_text())
    steps = (ours if name == "ours" else theirs)(folder, calibration)
    next(steps)
    start = time.process_time()
    model = next(steps)
    seconds = time.process_time() - start
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9
    with torch.inference_mode():
        ids = torch.tensor(unseen)
        loss = float(model(input_ids=ids, labels=ids).loss)
    print(json.dumps({"seconds": seconds, "peak_gb": peak, "loss": loss}))


def run_side(python: str, name: str, folder: Path, ids: Path) -> dict[str, float]:
    """Return what a side took in a process of its own."""
    command = [python, __file__, "--side", name, str(folder), str(ids)]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stderr[-2000:])
    found: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return found


def main() -> None:
    """Run both sides in turns and print medians with their spread."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--side", nargs=3, help=argparse.SUPPRESS)
    parser.add_argument("--peer", help="Python of the environment with llm-compressor")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--sequences", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=3)
    given = parser.parse_args()
    if given.side:
        side(*given.side)
        return

    from transformers import AutoTokenizer

    from mlscale.core.data.hub_models import local_model
    from mlscale.quant.calibration.text import first_ids, prose

    folder = local_model(given.model)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    ids = first_ids(prose()[0], tokenizer, (given.sequences + 4) * LENGTH)
    rows = [ids[start : start + LENGTH] for start in range(0, len(ids) - LENGTH + 1, LENGTH)]
    with tempfile.TemporaryDirectory() as temporary:
        path = Path(temporary) / "ids.json"
        path.write_text(json.dumps([rows[4:], rows[:4]]))
        sides = {"ours": sys.executable} | ({"theirs": given.peer} if given.peer else {})
        found: dict[str, list[dict[str, float]]] = {name: [] for name in sides}
        for _ in range(given.rounds):
            for name, python in sides.items():
                found[name].append(run_side(python, name, folder, path))
                print(name, found[name][-1], flush=True)
    for name, runs in found.items():
        seconds = [one["seconds"] for one in runs]
        print(
            f"{name}: {statistics.median(seconds):.0f} s of CPU ({min(seconds):.0f} to "
            f"{max(seconds):.0f}), {max(one['peak_gb'] for one in runs):.2f} GB, "
            f"loss {runs[0]['loss']:.4f}"
        )
    if given.peer:
        pairs = zip(found["ours"], found["theirs"], strict=True)
        ratios = [b["seconds"] / a["seconds"] for a, b in pairs]
        print(
            f"theirs / ours: {statistics.median(ratios):.2f} "
            f"({min(ratios):.2f} to {max(ratios):.2f})"
        )


if __name__ == "__main__":
    main()
