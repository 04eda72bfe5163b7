"""How well cheap scores rank matrices by the damage that int8 does to each alone.

Run: python benchmarks/quant_ranking.py CHECKPOINT[=TEXT] ... [--seen 8] [--unseen 8]
     [--length 256] [--keep FOLDER] [--most-s SECONDS]

Scores are computed on the first sequences of a text. On the sequences after them each matrix is
quantized alone (w8a8), and the damage to the output is measured: the divergence in nats a position,
or the squared error of hidden states over their squares. Printed is Spearman's rank correlation of
each score with that, over all matrices that do any damage, and by how much it is better than that
of output SQNR. The 95 % intervals are of a bootstrap that draws both matrices and unseen sequences
anew, the same for all scores.

g is the gradient of logits times random numbers of the Fisher information's covariance (of hidden
states times independent ones), e the error that w8a8 makes, t a token, o an output feature:

  fisher diagonal     sum over o of mean_t g_to^2 times mean_t e_to^2
  per token           sum over t of (g_t . e_t)^2, summed over calls before it is squared
  coherent            sum over sequences of (sum over t of g_t . e_t)^2
  words drawn         per token, with g of the log-probability of words drawn from the model
  the probe's         per token, on fewer and shorter sequences

A text that ends in .npy holds token ids. One thread is used. With --keep all numbers are kept in a
folder, and another run goes on from there. Matrices are taken in a drawn order, sequence after
sequence: with --most-s, the sequences that were reached by then count, or a draw of the matrices.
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
from torch.nn import functional as F

from mlscale.core.comparison import spearman
from mlscale.core.data.hub_models import local_model
from mlscale.quant.analysis.damage import fisher_draw, judge
from mlscale.quant.analysis.intercept import intercepted
from mlscale.quant.analysis.prober import JUDGED, Prober
from mlscale.quant.analysis.sweep import Sweep
from mlscale.quant.calibration.sequences import sequences_of
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.schemes.quantizers import round_trip_rows

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from torch import Tensor

    from mlscale.core.stats import FloatArray
    from mlscale.quant.analysis.intercept import Product
    from mlscale.quant.analysis.prober import Calibration
    from mlscale.quant.calibration.examples import Examples
    from mlscale.quant.linears import Linear

RESAMPLES = 2_000
HIDDEN = "hidden states"
SQNR = "output SQNR, negative"
MEASURES = ("crest", "relative_rmse", "kurtosis", "max_abs", "token_std", "num_outlier_features")


class Gradients:
    """Sums of three scores over sequences that are run forwards and backwards.

    Args:
        prober: Of the model.
        rounded: Its weights (O, I) as w8a8 rounds them, by name.
        draws_words: Whether gradients are those of words drawn from the model.
    """

    def __init__(
        self, prober: Prober, rounded: Mapping[str, Tensor], *, draws_words: bool = False
    ) -> None:
        self._prober, self._rounded, self._draws_words = prober, rounded, draws_words
        self._rng = torch.Generator().manual_seed(0)
        names = list(prober.linears)
        self.per_token = dict.fromkeys(names, 0.0)
        self.coherent = dict.fromkeys(names, 0.0)
        self._gradients: dict[str, Tensor] = {}
        self._errors: dict[str, Tensor] = {}
        self._sums = dict.fromkeys(names, 0.0)
        self._changes: dict[tuple[str, int], Tensor] = {}

    def add(self, ids_N: Tensor) -> None:
        """Run a sequence."""
        prober = self._prober
        prober.model.requires_grad_(False)
        self._sums = dict.fromkeys(self._sums, 0.0)
        with intercepted(prober.model, prober.coverage.linears, self._watch):
            self._projected(prober.forward({"input_ids": ids_N[None]}).rows).backward()
        for name, total in self._sums.items():
            self.coherent[name] += total**2
        for (name, _), changes_R in self._changes.items():
            self.per_token[name] += float(changes_R.square().sum())
        self._changes = {}

    def _projected(self, values_RV: Tensor) -> Tensor:
        exact_RV = values_RV.detach()
        if self._draws_words and self._prober.kind != HIDDEN:
            words_R = torch.multinomial(exact_RV.softmax(dim=1), 1, generator=self._rng)
            return -F.cross_entropy(values_RV, words_R.flatten(), reduction="sum")
        random_RV = torch.randn(exact_RV.shape, generator=self._rng)
        if self._prober.kind != HIDDEN:
            random_RV = fisher_draw(exact_RV, random_RV)
        return (values_RV * random_RV).sum()

    def fisher_diagonal(self) -> dict[str, float]:
        """Return the sum over output features of mean squares multiplied."""
        return {name: float(self._gradients[name] @ self._errors[name]) for name in self._gradients}

    def _watch(self, product: Product) -> Tensor:
        y, name = product.exact(), product.linear.name
        with torch.no_grad():
            rounded = round_trip_rows(product.rows) @ self._rounded[name].T
            error_RO = (product.shaped(rounded) - y).flatten(0, -2)
            add_to(self._errors, name, error_RO.square().sum(dim=0))

        def take(gradient: Tensor) -> None:
            gradient_RO = gradient.flatten(0, -2)
            add_to(self._gradients, name, gradient_RO.square().sum(dim=0))
            changes_R = (gradient_RO * error_RO).sum(dim=1)
            add_to(self._changes, (name, len(changes_R)), changes_R)
            self._sums[name] += float(changes_R.sum())

        if not y.requires_grad:
            y.requires_grad_(True)
        y.register_hook(take)
        return y


def add_to(sums: dict[Any, Tensor], key: Any, value: Tensor) -> None:
    """Add to what a key has, which may be nothing yet."""
    sums[key] = sums[key] + value if key in sums else value


def scores_of(prober: Prober, calibration: Calibration) -> dict[str, Mapping[str, float]]:
    """Return all scores by name, each from the name of a matrix to a number."""
    outputs, _ = prober.measure(calibration, schemes=(JUDGED,), whole=())
    weights = {name: round_trip_rows(linear.weight) for name, linear in prober.linears.items()}
    gradients, of_words = Gradients(prober, weights), Gradients(prober, weights, draws_words=True)
    for ids_N in prober.examples.ids:
        gradients.add(ids_N)
        if prober.kind != HIDDEN:
            of_words.add(ids_N)
    rows = {name: one.row() for name, one in calibration.inputs.by_name.items()}
    scores: dict[str, Mapping[str, float]] = {
        SQNR: {n: -one.db()[JUDGED] for n, one in outputs.by_name.items()},
        "fisher diagonal": gradients.fisher_diagonal(),
        "per token": gradients.per_token,
        "coherent": gradients.coherent,
        "the probe's": prober.predict(),
    }
    if prober.kind != HIDDEN:
        scores["words drawn"] = of_words.per_token
    return scores | {key: {name: row[key] for name, row in rows.items()} for key in MEASURES}


class Kept:
    """Numbers by their names that outlive a run.

    Args:
        path: Of their file; None to keep them in memory alone.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._found: dict[str, Any] = json.loads(path.read_text()) if path and path.exists() else {}

    def __contains__(self, name: str) -> bool:
        """Return whether something has a name."""
        return name in self._found

    def get(self, name: str, make: Callable[..., Any], *arguments: Any) -> Any:
        """Return what has a name, made of the arguments where it is missing."""
        if name not in self._found:
            self._found[name] = make(*arguments)
            if self._path:
                self._path.write_text(json.dumps(self._found))
        return self._found[name]


def measured_damage(
    prober: Prober, calibration: Calibration, unseen: Examples, kept: Kept, most_s: float
) -> tuple[dict[str, list[float]], list[float]]:
    """Return the damage of each matrix alone to each sequence, and that of all together."""
    end_s = time.monotonic() + most_s
    handler = prober.swap(calibration, JUDGED)
    names = np.random.default_rng(0).permutation(list(prober.linears)).tolist()
    alone: dict[str, list[float]] = {name: [] for name in names}
    together: list[float] = []

    def damage(one: Sweep, linears: Sequence[Linear]) -> float:
        found = judge(prober.kind)
        one.add_to(found, linears, handler)
        return found.damage

    for batch in sorted(unseen.batches(1), key=lambda batch: batch.numbers):
        number = batch.numbers[0]
        one = Sweep(prober.model, prober.wiring.blocks, prober.forward, batch)
        together.append(kept.get(f"all {number}", damage, one, prober.coverage.linears))
        for name in names:
            key = f"{name} {number}"
            if key not in kept and time.monotonic() > end_s:
                return complete(alone), together
            value = kept.get(key, damage, one, [prober.linears[name]])
            alone[name].append(value)
    return alone, together


def complete(alone: dict[str, list[float]]) -> dict[str, list[float]]:
    """Return the sequences that all matrices have, or the matrices that have the first."""
    fewest = max(1, min(map(len, alone.values())))
    return {name: values[:fewest] for name, values in alone.items() if values}


class Resampled(NamedTuple):
    """A rank correlation, and what it would be on other matrices and sequences.

    Attributes:
        value: Of all of them.
        draws: (B,) of resamples.
    """

    value: float
    draws: FloatArray

    def shown(self, other: Resampled | None = None) -> str:
        """Return it with its 95 % interval, or by how much it is larger than another."""
        value, draws = self
        if other is not None:
            value, draws = value - other.value, draws - other.draws
        low, high = np.nanpercentile(draws, [2.5, 97.5])
        return f"{value:.3f} ({low:.3f} to {high:.3f})"


def correlation(score_M: FloatArray, damage_MS: FloatArray) -> Resampled:
    """Return the correlation over matrices of a score and the mean damage to sequences."""

    def at(matrices: Any, sequences: Any) -> float:
        found = spearman(score_M[matrices], damage_MS[matrices][:, sequences].mean(axis=1))
        return np.nan if found is None else found

    rng = np.random.default_rng(0)  # the same draws for all scores
    num_matrices, num_sequences = damage_MS.shape
    draws = [
        at(
            rng.integers(num_matrices, size=num_matrices),
            rng.integers(num_sequences, size=num_sequences),
        )
        for _ in range(RESAMPLES)
    ]
    return Resampled(at(slice(None), slice(None)), np.array(draws))


def study(checkpoint: str, text: str, given: argparse.Namespace) -> None:
    """Measure one checkpoint and print its table."""
    path, model = local_model(checkpoint), Path(checkpoint).name
    config = ProbeConfig(
        ckpt=path, text=text, sequences=given.seen + given.unseen, length=given.length
    )
    loaded = load_checkpoint(path)
    if loaded.model is None:
        raise SystemExit(loaded.why_no_model)
    seen, unseen = sequences_of(config, loaded).split(given.seen)
    prober = Prober(loaded.model, seen)
    calibration = prober.calibrate()
    name = f"{model}-{given.seen}-{given.length}.json"
    kept = Kept(Path(given.keep) / name if given.keep else None)
    scores = kept.get("scores", scores_of, prober, calibration)
    damages, together = measured_damage(prober, calibration, unseen, kept, given.most_s)
    names = [name for name, values in damages.items() if sum(values) > 0]
    damage_MS = np.array([damages[name] for name in names])
    num_sequences = damage_MS.shape[1]
    print(f"\n{model}: {len(names)} matrices of {len(prober.linears)}, {prober.kind}")
    print(f"seen {len(seen.ids)} sequences, unseen {num_sequences}, of {given.length} at most")
    print(
        f"damages: {damage_MS.mean(axis=1).sum():.4g} in sum, "
        f"{np.mean(together[:num_sequences]):.4g} all together\n"
    )
    print("| score | rank correlation (95 %) | better than output SQNR by (95 %) |")
    print("| --- | ---: | ---: |")
    found = {
        title: correlation(np.array([score[name] for name in names]), damage_MS)
        for title, score in scores.items()
    }
    for title, one in found.items():
        print(f"| {title} | {one.shown()} | {one.shown(found[SQNR])} |", flush=True)
    predicted = sum(scores["the probe's"][name] for name in names)
    print(f"\nthe probe predicts {predicted:.4g} in sum")


def main() -> None:
    """Study each checkpoint."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("checkpoints", nargs="+", metavar="CHECKPOINT[=TEXT]")
    parser.add_argument("--seen", type=int, default=8)
    parser.add_argument("--unseen", type=int, default=8)
    parser.add_argument("--length", type=int, default=256)
    parser.add_argument("--keep")
    parser.add_argument("--most-s", type=float, default=math.inf)
    given = parser.parse_args()
    torch.set_num_threads(1)
    for one in given.checkpoints:
        checkpoint, _, text = one.partition("=")
        study(checkpoint, text, given)


if __name__ == "__main__":
    main()
