"""How much quantization changes a model's output: measured batch by batch, or predicted.

The prediction takes one backward pass. A small change dz of the logits makes a divergence of
dz F dz / 2 to second order, where F is the Fisher information of the words' distribution. Logits
are multiplied by random numbers whose covariance is F, and the gradient g of the sum is taken at
the output of each matrix. An error e there then changes the sum by g . e, and the mean square of
that is dz F dz. So for each matrix (g_t . e_t)^2 is summed over tokens t, with the error that a
scheme makes of that very token; errors of different tokens are taken as independent. Those of a
matrix that a token meets several times, as in layers that share their weights, are not: there
g_t . e_t is summed over its calls before it is squared.

The log-probability of words drawn from the model has gradients of the same covariance, but where
the model is nearly sure of a word it is the words that are hardly ever drawn that count.

The hidden states of a model without words to predict are multiplied by independent random numbers,
and the same sum predicts their squared error; it is given relative to their squares. That of scores
is given as it is. One short sequence at a time is run, since gradients need all that its layers
computed.

Shape letters: R rows, as in positions; N positions; V words, classes or features; S sequences; O
output features.

Source: for the divergence as a quadratic form of the Fisher information, Kullback 1959.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

import torch
from torch.nn import functional as F

from mlscale.quant.analysis.intercept import intercepted
from mlscale.quant.calibration.examples import IDS, NO_TARGET
from mlscale.quant.metrics.outputs import (
    Sqnr,
    agreement_rows,
    kl_rows,
    mean_interval,
    nll_rows,
    perplexity_change,
)
from mlscale.quant.schemes.registry import SCHEMES

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch import Tensor, nn

    from mlscale.quant.analysis.forward import Kind, Output
    from mlscale.quant.analysis.intercept import Product
    from mlscale.quant.calibration.examples import Batch, Examples, Inputs
    from mlscale.quant.linears import Linear


MEASURES = (
    "kl", "kl_ci95", "top1", "perplexity", "exact_perplexity", "perplexity_change",
    "hidden_sqnr_db", "hidden_cosine", "score_error", "score_spread", "box_error", "damage",
)  # fmt: skip


class Judge(Protocol):
    """One quantized model against the exact one, in a single number."""

    def add(self, batch: Batch, exact: Output, quantised: Output) -> None:
        """Take in the outputs of a batch."""

    @property
    def damage(self) -> float:
        """What quantization is judged by; 0 is none."""


class Comparison(Judge, Protocol):
    """The same in all measures."""

    def row(self) -> dict[str, Any]:
        """Return all of `MEASURES`, None where a model of this kind has none."""


def compare(kind: Kind) -> Comparison:
    """Return a comparison of models with that kind of output."""
    return NUMBERS[kind]() if kind in NUMBERS else Words()


def judge(kind: Kind) -> Judge:
    """Return what finds the damage and nothing else, for models with that kind of output."""
    return NUMBERS[kind]() if kind in NUMBERS else Divergence()


class Divergence:
    """Models that predict words, or classes: their damage is the divergence in nats a position."""

    def __init__(self) -> None:
        self._kl: list[Tensor] = []

    def add(self, batch: Batch, exact: Output, quantised: Output) -> None:
        """Take in the outputs of a batch."""
        for place in range(len(exact.values)):
            self._kl.append(kl_rows(exact.of_example(place), quantised.of_example(place)))

    @property
    def damage(self) -> float:
        """Mean divergence in nats a position."""
        return float(torch.cat(self._kl).double().mean())


class Words(Divergence):
    """The same models in all measures."""

    def __init__(self) -> None:
        super().__init__()
        self._agrees: list[Tensor] = []
        self._exact_nll: list[Tensor] = []
        self._nll: list[Tensor] = []
        self._box_errors: list[Tensor] = []

    def add(self, batch: Batch, exact: Output, quantised: Output) -> None:
        """Take in the outputs of a batch."""
        for place in range(len(exact.values)):
            p_NV, q_NV = exact.of_example(place), quantised.of_example(place)
            self._kl.append(kl_rows(p_NV, q_NV))
            self._agrees.append(agreement_rows(p_NV, q_NV))
            if exact.kind == "words":
                self._exact_nll.append(nll_of(p_NV, batch, place))
                self._nll.append(nll_of(q_NV, batch, place))
            del q_NV  # before the next is computed
        if exact.boxes_BQ4 is not None and quantised.boxes_BQ4 is not None:
            is_thing_BQ = exact.values.argmax(dim=2) < exact.values.shape[2] - 1  # last: nothing
            errors_BQ = (exact.boxes_BQ4 - quantised.boxes_BQ4).abs().mean(dim=2)
            self._box_errors.append(errors_BQ[is_thing_BQ])

    def row(self) -> dict[str, Any]:
        """Return the measures."""
        found: dict[str, Any] = dict.fromkeys(MEASURES)
        found |= {
            "kl": self.damage,
            "kl_ci95": mean_interval(self._kl, log_scale=True),
            "top1": float(torch.cat(self._agrees).double().mean()),
            "damage": self.damage,
        }
        if sum(map(len, self._nll)):
            change = perplexity_change(self._exact_nll, self._nll)
            found["perplexity"] = float(torch.cat(self._nll).double().mean().exp())
            found["exact_perplexity"] = float(torch.cat(self._exact_nll).double().mean().exp())
            found["perplexity_change"] = {"value": change.value, "ci95": change.ci95}
        if sum(map(len, self._box_errors)):
            found["box_error"] = float(torch.cat(self._box_errors).double().mean())
        return found


class HiddenStates:
    """Models without a head: their damage is the squared error over the squares."""

    def __init__(self) -> None:
        self._sqnr = Sqnr()
        self._cosines: list[Tensor] = []

    def add(self, batch: Batch, exact: Output, quantised: Output) -> None:
        """Take in the outputs of a batch."""
        self._sqnr.add(exact.values, quantised.values)
        self._cosines.append(F.cosine_similarity(exact.rows, quantised.rows, dim=1))

    @property
    def damage(self) -> float:
        """Squared error of the hidden states over their squares."""
        return self._sqnr.noise / self._sqnr.signal

    def row(self) -> dict[str, Any]:
        """Return the measures."""
        return dict.fromkeys(MEASURES) | {
            "hidden_sqnr_db": self._sqnr.db,
            "hidden_cosine": float(torch.cat(self._cosines).double().mean()),
            "damage": self.damage,
        }


class Scores:
    """Models whose outputs are no probabilities: their damage is the mean squared error."""

    def __init__(self) -> None:
        self._exact: list[Tensor] = []
        self._errors: list[Tensor] = []

    def add(self, batch: Batch, exact: Output, quantised: Output) -> None:
        """Take in the outputs of a batch."""
        self._exact.append(exact.rows.double())
        self._errors.append(quantised.rows.double() - exact.rows.double())

    @property
    def damage(self) -> float:
        """Mean squared error of a score."""
        return float(torch.cat(self._errors).square().mean())

    def row(self) -> dict[str, Any]:
        """Return the measures; the spread is what the error is to be seen against."""
        exact_RV = torch.cat(self._exact)
        spread = exact_RV.std(dim=0).mean() if len(exact_RV) > 1 else None
        return dict.fromkeys(MEASURES) | {
            "score_error": self.damage**0.5,
            "score_spread": None if spread is None else float(spread),
            "damage": self.damage,
        }


NUMBERS: dict[Kind, type[HiddenStates | Scores]] = {
    "hidden states": HiddenStates,
    "scores": Scores,
}
"""Kinds of output that are no logits of a distribution."""


def nll_of(logits_NV: Tensor, batch: Batch, place: int) -> Tensor:
    """Return the nats of what an example is to predict, or of what comes next in it.

    Args:
        logits_NV: (N, V) of the example.
        batch: That it is from.
        place: Its own there.
    """
    if batch.targets_BN is None:
        return nll_rows(logits_NV[:-1], batch.inputs[IDS][place, 1:])
    targets_N = batch.targets_BN[place]
    known_N = targets_N != NO_TARGET
    return nll_rows(logits_NV[known_N], targets_N[known_N])


PREDICTED = "damage predicted by one backward pass"
POSITIONS = 128
"""Of a text, the first so many are run."""
TOKENS = 512
"""Examples are run until they have so many positions."""


def parts_of(examples: Examples) -> list[Inputs]:
    """Return the examples (1, ...) that are run, texts cut."""
    return examples.parts(POSITIONS, TOKENS)


class Sensitivity:
    """Sums for the predicted change of the output, by the name of a matrix.

    Args:
        model: Whose gradients are taken; its parameters are left without any.
        linears: Its matrices.
        forward: From its arguments (B, ...) to its output.
        scheme: Whose errors are looked at; one that needs no calibration.
        seed: Of the random numbers.
    """

    def __init__(
        self,
        model: nn.Module,
        linears: Sequence[Linear],
        forward: Callable[[Inputs], Output],
        *,
        scheme: str = "w8a8",
        seed: int = 0,
    ) -> None:
        self._model, self._linears, self._forward = model, linears, forward
        self._scheme = SCHEMES[scheme]
        self._rng = torch.Generator().manual_seed(seed)
        self._sums = {linear.name: 0.0 for linear in linears}
        self._changes: dict[tuple[str, int], Tensor] = {}
        self._scale = 0.0

    def add(self, inputs: Inputs) -> None:
        """Run an example (1, ...) forwards and backwards."""
        self._changes = {}
        required = [one for one in self._model.parameters() if one.requires_grad]
        for one in required:
            one.requires_grad_(False)
        try:
            with torch.enable_grad(), intercepted(self._model, self._linears, self._watch):
                output = self._forward(inputs)
                self._projected(output).backward()  # type: ignore[no-untyped-call]
        finally:
            for one in required:
                one.requires_grad_(True)
        for (name, _), changes_R in self._changes.items():
            self._sums[name] += float(changes_R.square().sum())

    def predicted(self) -> dict[str, float]:
        """Return the predicted change of the output, were a matrix quantized alone.

        Returns:
            The divergence in nats a position; the squared error of hidden states over their
            squares; the mean squared error of scores.
        """
        return {name: total / self._scale for name, total in self._sums.items()}

    def _projected(self, output: Output) -> Tensor:
        """Return the output's values times random numbers, summed up."""
        values_RV = output.rows
        exact_RV = values_RV.detach()
        random_RV = torch.randn(exact_RV.shape, generator=self._rng)
        if output.kind == "hidden states":
            self._scale += float(exact_RV.square().sum())
        elif output.kind == "scores":
            self._scale += exact_RV.numel()
        else:
            self._scale += 2 * len(exact_RV)
            random_RV = fisher_draw(exact_RV, random_RV)
        return (values_RV * random_RV).sum()

    def _watch(self, product: Product) -> Tensor:
        y = product.exact()
        if not len(product.rows):
            return y
        name = product.linear.name
        with torch.no_grad():
            rounded = self._scheme.prepare(product.linear.weight, None)
            error = product.shaped(rounded.output(product.rows)) - y

        def take(gradient: Tensor) -> None:
            changes_R = (gradient * error).flatten(0, -2).sum(dim=1)
            key = (name, len(changes_R))
            before_R = self._changes.get(key)
            self._changes[key] = changes_R if before_R is None else before_R + changes_R

        if not y.requires_grad:  # nothing before it has a gradient: it is the first
            y = y.requires_grad_(True).clone()  # an in-place activation may not modify a leaf
        y.register_hook(take)  # type: ignore[no-untyped-call]
        return y


def fisher_draw(logits_RV: Tensor, random_RV: Tensor) -> Tensor:
    """Return random numbers (R, V) whose covariance is diag(p) - p p^T in each row.

    Args:
        logits_RV: (R, V) of probabilities p.
        random_RV: (R, V) independent, of mean 0 and variance 1.
    """
    p_RV = logits_RV.softmax(dim=1)
    drawn_RV = p_RV.sqrt().mul_(random_RV)
    return drawn_RV.sub_(p_RV.mul_(drawn_RV.sum(dim=1, keepdim=True)))
