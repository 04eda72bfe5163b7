"""Compare the error of 4-bit GPTQ under each value of `gptq_scales`, on the reference models.

Run: python benchmarks/quant_gptq_scales.py [--models IDS] [--examples 32] [--calibration-sets 1]
     [--audio DIR]

Each model is calibrated on 16 examples of the default data of `mlscale quant quantize`, and
evaluated on others. `--calibration-sets` repeats this with disjoint calibration examples. The error
is the KL divergence, or the relative squared error of the hidden states for a model without a head.
"""

from __future__ import annotations

import argparse
import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from helpers.tiny_inputs import write_tiny_model
from helpers.tiny_mode import IS_TINY, parse_arguments

from mlscale.core.runs.run import Run
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.load import load_calibration_data
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.quantize.config import DEFAULT_NUM_SEQUENCES, QuantizeConfig
from mlscale.quant.quantize.evaluation import ReferenceOutputs
from mlscale.quant.quantize.layers import quantize_layers
from mlscale.quant.runtime.convert import round_unquantized_weights

REFERENCE_MODELS = (
    "google-t5/t5-small",
    "openai/whisper-tiny",
    "microsoft/resnet-50",
    "facebook/dinov2-small",
    "openai-community/gpt2",
    "google-bert/bert-base-uncased",
    "google/vit-base-patch16-224",
)
NUM_RESAMPLES = 100 if IS_TINY else 10_000


class Experiment:
    """A model with held-out examples, their reference outputs, and disjoint calibration sets."""

    def __init__(self, config: QuantizeConfig, num_examples: int, num_sets: int) -> None:
        self.config, self.run = config, Run("quant.quantize", config)
        checkpoint = read_checkpoint(config, self.run)
        self.model: Any = checkpoint.model

        def load(count: int, *, mixed: bool = False) -> Any:
            settings: Any = replace(config, num_sequences=count)
            return load_calibration_data(settings, checkpoint, mixed=mixed)

        num_calibration = num_sets * DEFAULT_NUM_SEQUENCES
        if checkpoint.model.main_input_name == "input_ids":
            self.held_out, calibration = load(num_examples), load(num_calibration, mixed=True)
        else:  # later crops are smaller, so both sides sample from all of them
            examples = load(num_examples + num_calibration)
            order = np.random.default_rng(0).permutation(examples.num_examples).tolist()
            self.held_out, calibration = examples.select(order).split(num_examples)
        self.calibration_sets = [
            calibration.select(range(start, start + DEFAULT_NUM_SEQUENCES))
            for start in range(0, num_calibration, DEFAULT_NUM_SEQUENCES)
        ]
        self.batches = list(self.held_out.batches(config.batch_tokens))
        self.reference = ReferenceOutputs(Prober(self.model, self.held_out), self.batches)

    def measure(self, scales: Any, calibration: Any) -> list[float]:
        """Quantize a copy of the model, and return its error on each held-out example."""
        prober = Prober(copy.deepcopy(self.model), calibration)
        quantize_layers(
            prober,
            prober.coverage.linears,
            dict.fromkeys(prober.linears, "gptq"),
            list(calibration.batches(self.config.batch_tokens)),
            alpha=self.config.alpha,
            run=self.run,
            on_progress=lambda _: None,
            gptq_scales=scales,
        )
        round_unquantized_weights(prober.model)
        comparison = ModelComparison(prober.kind)
        with torch.inference_mode():
            outputs = prober.iter_outputs(self.batches)
            for batch, reference, output in zip(self.batches, self.reference, outputs, strict=True):
                comparison.add(batch, reference, output)
        indices = range(self.held_out.num_examples)
        return [comparison.estimate_error({index}).value for index in indices]


def format_ratio(errors_SE: Any, baseline_SE: Any) -> str:
    """Format the ratio of two mean errors (calibration sets, examples), with its 95% interval.

    The bootstrap resamples both axes. Examples are paired. Sets are not, because any change to the
    scales rounds the weights differently.
    """
    rng, (num_sets, num_examples) = np.random.default_rng(0), errors_SE.shape
    ratios = []
    for _ in range(NUM_RESAMPLES):
        examples = rng.integers(num_examples, size=num_examples)
        numerator, denominator = (
            values[rng.integers(num_sets, size=num_sets)][:, examples].mean()
            for values in (errors_SE, baseline_SE)
        )
        ratios.append(numerator / denominator)
    low, high = np.quantile(ratios, [0.025, 0.975])
    return f"{errors_SE.mean() / baseline_SE.mean():.2f} ({low:.2f} to {high:.2f})"


def main() -> None:
    """Print the errors of both methods for each calibration set, and their ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", default=",".join(REFERENCE_MODELS))
    parser.add_argument("--examples", type=int, default=32, help="Number of held-out examples")
    parser.add_argument("--calibration-sets", type=int, default=1)
    parser.add_argument("--audio", type=Path, help="WAV files to use instead of synthetic tones")
    args = parse_arguments(parser, models=write_tiny_model, examples=2)
    for model in args.models.split(","):
        config = QuantizeConfig(ckpt=Path(model), audio=args.audio)
        experiment = Experiment(config, args.examples, args.calibration_sets)
        errors: dict[str, list[list[float]]] = {"absmax": [], "search": []}
        for calibration in experiment.calibration_sets:
            for scales, rows in errors.items():
                rows.append(experiment.measure(scales, calibration))
                mean, median = np.mean(rows[-1]), np.median(rows[-1])
                print(f"{model}, {scales}: mean {mean:.3g}, median {median:.3g}", flush=True)
        absmax_SE, search_SE = map(np.array, errors.values())
        means = f"{search_SE.mean():.3g} / {absmax_SE.mean():.3g}"
        print(
            f"{model}, search / absmax: {means} = {format_ratio(search_SE, absmax_SE)}", flush=True
        )


if __name__ == "__main__":
    main()
