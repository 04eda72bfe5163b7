"""Evaluate how well cheap scores rank linear layers by their measured int8 sensitivity.

Run: python benchmarks/quant_ranking.py CHECKPOINT[=TEXT] ... [--seen 8] [--unseen 8]
     [--length 256] [--keep DIR] [--most-s SECONDS]

Scores are computed on the first --seen sequences of a text. On the next --unseen sequences, each
layer is quantized by itself (w8a8) and the output error is measured: KL divergence in nats per
position, or the relative squared error of the hidden states. The table shows each score's Spearman
correlation with that error, over all layers with nonzero error, and its improvement over output
SQNR. The 95% confidence intervals come from a paired bootstrap over both layers and held-out
sequences.

Below, g is the gradient of the logits times noise with the Fisher covariance (or of the hidden
states times independent noise), e is the w8a8 error, t is a token and o an output feature:

  fisher diagonal     sum over o of mean_t g_to^2 times mean_t e_to^2
  per token           sum over t of (g_t . e_t)^2, summed over calls before squaring
  coherent            sum over sequences of (sum over t of g_t . e_t)^2
  sampled tokens      per token, with g from the log-probability of tokens sampled from the model
  probe score         per token, on fewer and shorter sequences

A TEXT that ends in .npy contains token IDs. The benchmark uses one thread. --keep caches all
results in a directory, from which another run resumes. Layers are measured in random order, one
sequence at a time, so --most-s yields either the completed sequences or a random sample of the
layers.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from helpers.tiny_inputs import write_tiny_model
from helpers.tiny_mode import IS_TINY, parse_arguments
from torch.nn import functional as F

from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.statistics.comparison import spearman_correlation
from mlscale.quant.analysis.calibration import calibrate
from mlscale.quant.analysis.gradients import estimate_sensitivity
from mlscale.quant.analysis.intercept import intercept_matmuls
from mlscale.quant.analysis.measurement import measure_schemes
from mlscale.quant.analysis.model_error import make_error_accumulator
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.sensitivity import sample_fisher_noise
from mlscale.quant.analysis.sweep import SweepRunner
from mlscale.quant.calibration.sequences import load_text_calibration_data
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME
from mlscale.quant.schemes.quantizers import fake_quantize_rows

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from torch import Tensor

    from mlscale.core.statistics.bootstrap import FloatArray
    from mlscale.quant.analysis.calibration import CalibrationStats
    from mlscale.quant.analysis.intercept import MatmulCall
    from mlscale.quant.calibration.examples import CalibrationData
    from mlscale.quant.structure.linears import LinearRef

NUM_BOOTSTRAP_RESAMPLES = 20 if IS_TINY else 2_000
HIDDEN_STATES_KIND = "hidden states"
SQNR_SCORE = "output SQNR, negative"
INPUT_STATISTICS = (
    "crest",
    "relative_rmse",
    "kurtosis",
    "max_abs",
    "token_std",
    "num_outlier_features",
)


class GradientScores:
    """Accumulates three gradient-based sensitivity scores over sequences.

    Args:
        prober: Holds the model.
        rounded: W8A8 fake-quantized weights (O, I) by layer name.
        draws_words: Whether to use gradients of tokens sampled from the model.
    """

    def __init__(
        self,
        prober: Prober,
        quantized_weights: Mapping[str, Tensor],
        *,
        sample_tokens: bool = False,
    ) -> None:
        self._prober, self._quantized_weights, self._sample_tokens = (
            prober,
            quantized_weights,
            sample_tokens,
        )
        self._rng = torch.Generator().manual_seed(0)
        names = list(prober.linears)
        self.per_token = dict.fromkeys(names, 0.0)
        self.coherent = dict.fromkeys(names, 0.0)
        self._gradients: dict[str, Tensor] = {}
        self._errors: dict[str, Tensor] = {}
        self._sums = dict.fromkeys(names, 0.0)
        self._changes: dict[tuple[str, int], Tensor] = {}

    def add(self, ids_N: Tensor) -> None:
        """Run a forward and backward pass on one sequence and update the scores."""
        prober = self._prober
        prober.model.requires_grad_(False)
        self._sums = dict.fromkeys(self._sums, 0.0)
        with intercept_matmuls(prober.model, prober.coverage.linears, self._intercept_layer):
            self._compute_objective(prober.forward({"input_ids": ids_N[None]}).rows).backward()
        for name, total in self._sums.items():
            self.coherent[name] += total**2
        for (name, _), changes_R in self._changes.items():
            self.per_token[name] += float(changes_R.square().sum())
        self._changes = {}

    def _compute_objective(self, values_RV: Tensor) -> Tensor:
        detached_RV = values_RV.detach()
        if self._sample_tokens and self._prober.kind != HIDDEN_STATES_KIND:
            tokens_R = torch.multinomial(detached_RV.softmax(dim=1), 1, generator=self._rng)
            return -F.cross_entropy(values_RV, tokens_R.flatten(), reduction="sum")
        random_RV = torch.randn(detached_RV.shape, generator=self._rng)
        if self._prober.kind != HIDDEN_STATES_KIND:
            random_RV = sample_fisher_noise(detached_RV, random_RV)
        return (values_RV * random_RV).sum()

    def fisher_diagonal(self) -> dict[str, float]:
        """Return the diagonal Fisher score: squared gradients times squared errors, per feature."""
        return {name: float(self._gradients[name] @ self._errors[name]) for name in self._gradients}

    def _intercept_layer(self, product: MatmulCall) -> Tensor:
        y, name = product.exact(), product.linear.name
        with torch.no_grad():
            rounded = fake_quantize_rows(product.rows) @ self._quantized_weights[name].T
            error_RO = (product.shaped(rounded) - y).flatten(0, -2)
            accumulate_into(self._errors, name, error_RO.square().sum(dim=0))

        def accumulate(gradient: Tensor) -> None:
            gradient_RO = gradient.flatten(0, -2)
            accumulate_into(self._gradients, name, gradient_RO.square().sum(dim=0))
            changes_R = (gradient_RO * error_RO).sum(dim=1)
            accumulate_into(self._changes, (name, len(changes_R)), changes_R)
            self._sums[name] += float(changes_R.sum())

        if not y.requires_grad:
            y.requires_grad_(True)
        y.register_hook(accumulate)
        return y


def accumulate_into(sums: dict[Any, Tensor], key: Any, value: Tensor) -> None:
    """Add a value to `sums[key]`, creating the entry if it is missing."""
    sums[key] = sums[key] + value if key in sums else value


def compute_scores(prober: Prober, calibration: CalibrationStats) -> dict[str, Mapping[str, float]]:
    """Compute every sensitivity score, as {score name: {layer name: value}}."""
    outputs, _ = measure_schemes(prober, calibration, schemes=(PRIMARY_SCHEME,), end_to_end=())
    weights = {name: fake_quantize_rows(linear.weight) for name, linear in prober.linears.items()}
    gradients, sampled_gradients = (
        GradientScores(prober, weights),
        GradientScores(prober, weights, sample_tokens=True),
    )
    for ids_N in prober.examples.ids:
        gradients.add(ids_N)
        if prober.kind != HIDDEN_STATES_KIND:
            sampled_gradients.add(ids_N)
    rows = {name: stats.row() for name, stats in calibration.inputs.by_name.items()}
    scores: dict[str, Mapping[str, float]] = {
        SQNR_SCORE: {n: -stats.db()[PRIMARY_SCHEME] for n, stats in outputs.by_name.items()},
        "fisher diagonal": gradients.fisher_diagonal(),
        "per token": gradients.per_token,
        "coherent": gradients.coherent,
        "probe score": estimate_sensitivity(prober),
    }
    if prober.kind != HIDDEN_STATES_KIND:
        scores["sampled tokens"] = sampled_gradients.per_token
    return scores | {
        key: {name: row[key] for name, row in rows.items()} for key in INPUT_STATISTICS
    }


class ResultCache:
    """A cache of named results in a JSON file, or in memory only if `path` is None."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._results: dict[str, Any] = (
            json.loads(path.read_text()) if path and path.exists() else {}
        )

    def __contains__(self, name: str) -> bool:
        """Return whether a result is cached under this name."""
        return name in self._results

    def get(self, name: str, make: Callable[..., Any], *arguments: Any) -> Any:
        """Return the named result, computing it as `make(*arguments)` if it is not cached."""
        if name not in self._results:
            self._results[name] = make(*arguments)
            if self._path:
                self._path.write_text(json.dumps(self._results))
        return self._results[name]


def measure_layer_errors(
    prober: Prober,
    calibration: CalibrationStats,
    held_out: CalibrationData,
    cache: ResultCache,
    time_limit_s: float,
) -> tuple[dict[str, list[float]], list[float]]:
    """Measure the output error per sequence with each layer quantized separately, then all."""
    end_s = time.monotonic() + time_limit_s
    handler = calibration.make_quantizing_handler(PRIMARY_SCHEME)
    names = np.random.default_rng(0).permutation(list(prober.linears)).tolist()
    by_layer: dict[str, list[float]] = {name: [] for name in names}
    together: list[float] = []

    def measure_error(sweep: SweepRunner, linears: Sequence[LinearRef]) -> float:
        comparison = make_error_accumulator(prober.kind)
        sweep.accumulate_error(comparison, linears, handler)
        return comparison.quantization_error

    for batch in sorted(held_out.batches(1), key=lambda batch: batch.numbers):
        number = batch.numbers[0]
        sweep = SweepRunner(prober.model, prober.wiring.blocks, prober.forward, batch)
        together.append(cache.get(f"all {number}", measure_error, sweep, prober.coverage.linears))
        for name in names:
            key = f"{name} {number}"
            if key not in cache and time.monotonic() > end_s:
                return trim_incomplete(by_layer), together
            value = cache.get(key, measure_error, sweep, [prober.linears[name]])
            by_layer[name].append(value)
    return by_layer, together


def trim_incomplete(by_layer: dict[str, list[float]]) -> dict[str, list[float]]:
    """Keep the sequences measured for all layers, or else the layers measured on the first one."""
    num_sequences = max(1, min(map(len, by_layer.values())))
    return {name: values[:num_sequences] for name, values in by_layer.items() if values}


class BootstrapCorrelation(NamedTuple):
    """A rank correlation with its bootstrap distribution.

    Attributes:
        value: Correlation on the full data.
        draws: (B,) correlations of the bootstrap resamples.
    """

    value: float
    draws: FloatArray

    def format_with_ci(self, other: BootstrapCorrelation | None = None) -> str:
        """Format the value, or its paired difference from `other`, with a 95% CI."""
        value, draws = self
        if other is not None:
            value, draws = value - other.value, draws - other.draws
        if math.isnan(value):
            return "undefined"  # the score is the same for all layers
        low, high = np.nanpercentile(draws, [2.5, 97.5])
        return f"{value:.3f} ({low:.3f} to {high:.3f})"


def bootstrap_correlation(score_M: FloatArray, error_MS: FloatArray) -> BootstrapCorrelation:
    """Correlate a score with the mean measured error across layers, with a bootstrap."""

    def correlate(layers: Any, sequences: Any) -> float:
        rho = spearman_correlation(score_M[layers], error_MS[layers][:, sequences].mean(axis=1))
        return np.nan if rho is None else rho

    rng = np.random.default_rng(0)  # the same resamples for all scores
    num_layers, num_sequences = error_MS.shape
    draws = [
        correlate(
            rng.integers(num_layers, size=num_layers),
            rng.integers(num_sequences, size=num_sequences),
        )
        for _ in range(NUM_BOOTSTRAP_RESAMPLES)
    ]
    return BootstrapCorrelation(correlate(slice(None), slice(None)), np.array(draws))


def evaluate_checkpoint(checkpoint: str, text: str, args: argparse.Namespace) -> None:
    """Evaluate the scores on one checkpoint and print a Markdown table."""
    path, model = resolve_model_path(checkpoint), Path(checkpoint).name
    config = ProbeConfig(
        ckpt=path, text=text, num_sequences=args.seen + args.unseen, seq_len=args.length
    )
    loaded = load_checkpoint(path)
    if loaded.model is None:
        raise SystemExit(loaded.why_no_model)
    seen, unseen = load_text_calibration_data(config, loaded).split(args.seen)
    prober = Prober(loaded.model, seen)
    calibration = calibrate(prober)
    name = f"{model}-{args.seen}-{args.length}.json"
    cache = ResultCache(Path(args.keep) / name if args.keep else None)
    scores = cache.get("scores", compute_scores, prober, calibration)
    errors, together = measure_layer_errors(prober, calibration, unseen, cache, args.most_s)
    names = [name for name, values in errors.items() if sum(values) > 0]
    error_MS = np.array([errors[name] for name in names])
    num_sequences = error_MS.shape[1]
    print(f"\n{model}: {len(names)} layers of {len(prober.linears)}, {prober.kind}")
    print(
        f"{len(seen.ids)} calibration and {num_sequences} held-out sequences of up to "
        f"{args.length} tokens"
    )
    print(
        f"error: {error_MS.mean(axis=1).sum():.4g} summed over single layers, "
        f"{np.mean(together[:num_sequences]):.4g} with all layers quantized\n"
    )
    print("| score | rank correlation (95% CI) | improvement over output SQNR (95% CI) |")
    print("| --- | ---: | ---: |")
    correlations = {
        title: bootstrap_correlation(np.array([score[name] for name in names]), error_MS)
        for title, score in scores.items()
    }
    for title, estimate in correlations.items():
        print(
            f"| {title} | {estimate.format_with_ci()} | "
            f"{estimate.format_with_ci(correlations[SQNR_SCORE])} |",
            flush=True,
        )
    predicted = sum(scores["probe score"][name] for name in names)
    print(f"\nsum of the probe's predicted errors: {predicted:.4g}")


def main() -> None:
    """Evaluate each checkpoint on the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("checkpoints", nargs="+", metavar="CHECKPOINT[=TEXT]")
    parser.add_argument("--seen", type=int, default=8)
    parser.add_argument("--unseen", type=int, default=8)
    parser.add_argument("--length", type=int, default=256)
    parser.add_argument("--keep")
    parser.add_argument("--most-s", type=float, default=math.inf)
    args = parse_arguments(
        parser, checkpoints=lambda: [write_tiny_model()], seen=2, unseen=2, length=32
    )
    torch.set_num_threads(1)
    for argument in args.checkpoints:
        checkpoint, _, text = argument.partition("=")
        evaluate_checkpoint(checkpoint, text, args)


if __name__ == "__main__":
    main()
