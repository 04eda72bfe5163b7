"""Compare the layers that `quant probe` recommends with those of the SQNR rule, at equal size.

    python benchmarks/quant_advice.py --dir DIR

For each model, this runs the default probe and the `quant quantize` command that it prints. It then
simulates each selection on essays, quotations and C code, which the probe did not see. The two
rules are compared at the size of each one's default, and the SQNR rule never gets fewer bytes.
"""

from __future__ import annotations

import argparse
import shlex
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from helpers.tiny_inputs import make_scratch_dir, write_tiny_model
from helpers.tiny_mode import IS_TINY, parse_arguments
from quant_gptq import SEQ_LEN, format_mean_ratio
from quant_streaming import run_mlscale
from text_corpus import read_held_out_texts

from mlscale.core.data.hub_models import resolve_model_path
from mlscale.quant.analysis.measurement import compare_handlers
from mlscale.quant.analysis.outputs import QuantizingHandler
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.probe.advice import find_layers_below_sqnr
from mlscale.quant.probe.budget import Int8Layout
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.structure.fused import expand_to_fused_groups

MODELS = (
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    "openai-community/gpt2",
    "EleutherAI/pythia-160m",
    "google-bert/bert-base-uncased",
)
NUM_SEQUENCES = 2 if IS_TINY else 12
PASSAGE_CHARS = 1000
SQNR_THRESHOLD_DB = 25.0


def run_commands(model: str, directory: Path) -> dict[str, Any]:
    """Run the probe and its printed command, print what both measured, and return the tables."""
    probe = run_mlscale(["probe", "--ckpt", model], directory / "probe").result
    arguments = shlex.split(probe["protocol"]["quantize_command"])[2:]
    metrics = run_mlscale(arguments, directory / "quantize").result["metrics"]
    exported = {name: metrics[name]["value"] for name in ("bytes", "output_bytes", "kl")}
    print(
        f"{model}\n  printed: {probe['tables']['recommendation']['models']}\n  written: {exported}"
    )
    return probe["tables"]


def compare_rules(model: str, tables: dict[str, Any], text: Path) -> None:
    """Print the held-out KL divergence under each rule."""
    checkpoint: Any = load_checkpoint(resolve_model_path(Path(model)))
    config = ProbeConfig(
        ckpt=Path(model), text=str(text), num_sequences=NUM_SEQUENCES, seq_len=SEQ_LEN
    )
    prober = Prober(checkpoint.model, load_calibration_data(config, checkpoint))
    layout, rows = Int8Layout(prober, is_exportable=True), tables["layers"]

    def select_by_sqnr(db: float) -> list[str]:
        return expand_to_fused_groups(find_layers_below_sqnr(rows, "w8a8", db), prober.wiring.fused)

    size, recommended = layout.count_extra_bytes, tables["recommendation"]["keep"]
    by_threshold = map(select_by_sqnr, sorted(row["sqnr_db"]["w8a8"] for row in rows))
    below_default = select_by_sqnr(SQNR_THRESHOLD_DB)
    errors = {row["name"]: row["rank_score"] for row in rows}
    selections = {
        "budget": recommended,
        "SQNR at its size": next(kept for kept in by_threshold if size(kept) >= size(recommended)),
        "budget at the size of 25 dB": layout.select_layers(errors, size(below_default)),
        "25 dB": below_default,
        "plain": [],
    }
    handlers = {name: QuantizingHandler("w8a8", {}, {}, kept) for name, kept in selections.items()}
    kl = []
    for name, comparison in compare_handlers(prober, prober.list_batches(), handlers).items():
        kl.append(np.array([comparison.estimate_error([i]).value for i in range(NUM_SEQUENCES)]))
        print(f"  {name}: {size(selections[name]) / 1e6:+.1f} MB, KL {kl[-1].mean():.3g}")
    print(f"  ratios: {format_mean_ratio(*kl[:2])}, {format_mean_ratio(*kl[2:4])}", flush=True)


def main() -> None:
    """Compare the rules on each model."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dir", type=Path, required=True, help="Directory for the runs")
    parser.add_argument("--models", default=",".join(MODELS))
    args = parse_arguments(
        parser, dir=make_scratch_dir, models=partial(write_tiny_model, num_hidden_layers=2)
    )
    args.dir.mkdir(parents=True, exist_ok=True)
    texts, path = read_held_out_texts(args.dir), args.dir / "held_out.txt"
    starts = range(0, NUM_SEQUENCES * PASSAGE_CHARS, PASSAGE_CHARS)
    passages = (text[start : start + PASSAGE_CHARS] for start in starts for text in texts)
    path.write_text("\n\n".join(passages), encoding="utf-8")
    for model in args.models.split(","):
        compare_rules(model, run_commands(model, args.dir), path)


if __name__ == "__main__":
    main()
