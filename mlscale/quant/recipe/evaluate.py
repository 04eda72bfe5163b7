"""What quantization does to a trained model, and what its activations and weights look like.

Shape letters: W sequences of the validation; B of a batch; T tokens; R rows or positions of a
batch; V words; I, O input and output features of a matrix.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch

from mlscale.quant.analysis.inputs import InputStatistics, Residual
from mlscale.quant.analysis.intercept import intercepted
from mlscale.quant.linears import find_linears
from mlscale.quant.metrics.outputs import Sqnr, agreement_rows, kl_rows, nll_rows
from mlscale.quant.metrics.values import (
    OutlierFeatures,
    at_least,
    beyond_deviations,
    crest_rows,
    gain_std,
    spectral_norm,
)
from mlscale.quant.recipe.model import block_norms, blocks_of, logits_of, products
from mlscale.quant.recipe.quantities import BY_SITE, SITES
from mlscale.quant.schemes.plain import W8A8, W4Column

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from torch import Tensor, nn

    from mlscale.quant.analysis.intercept import Product
    from mlscale.quant.linears import Linear
    from mlscale.quant.schemes.registry import Scheme


SCHEMES: dict[str, Scheme] = {"w8a8": W8A8(), "w4": W4Column()}
MOST_LOGITS = 1 << 24
"""Logits of a batch."""


@dataclass(slots=True)
class Sums:
    """Sums over positions.

    Attributes:
        nll: Of the negative log-likelihood, in nats.
        kl: Of the divergence from the exact model, in nats.
        agreed: Positions with the same most likely token.
    """

    nll: float = 0.0
    kl: float = 0.0
    agreed: float = 0.0

    def add(self, exact_RV: Tensor, logits_RV: Tensor, targets_R: Tensor) -> None:
        """Take in the logits of a batch."""
        self.nll += float(nll_rows(logits_RV, targets_R).cpu().sum(dtype=torch.float64))
        if logits_RV is not exact_RV:
            self.kl += float(kl_rows(exact_RV, logits_RV).cpu().sum(dtype=torch.float64))
            self.agreed += float(agreement_rows(exact_RV, logits_RV).sum())


class Rounded:
    """Multiplies by matrices as a scheme does; a handler of `intercepted`."""

    def __init__(self, scheme: Scheme, linears: Sequence[Linear]) -> None:
        self._prepared = {
            one.name: scheme.prepare(one.weight.contiguous(), None) for one in linears
        }

    def output(self, name: str, x_RI: Tensor) -> Tensor:
        """Return the product (R, O) of tokens with a matrix, by its name."""
        return self._prepared[name].output(x_RI)

    def __call__(self, product: Product) -> Tensor:
        """Return the product that the model is to use."""
        return product.shaped(self.output(product.linear.name, product.rows))


@torch.no_grad()
def quantised_losses(
    exact: nn.Module, trained: nn.Module, number_format: str, windows_WT: Tensor
) -> dict[str, float]:
    """Return losses before and after quantization, and what lies between them.

    Args:
        exact: The model in float32.
        trained: The same in the format it was trained in.
        number_format: That format.
        windows_WT: (W, T + 1) token ids, on the models' device.

    Returns:
        The entries of `quantities.LOSSES` and `quantities.DAMAGE`.
    """
    linears = find_linears(exact).linears
    rounded = {name: Rounded(scheme, linears) for name, scheme in SCHEMES.items()}
    sums = {name: Sums() for name in ("exact", "format", *SCHEMES)}
    num_positions = 0
    for ids_BT, targets_R in _batches(windows_WT, exact):
        exact_RV = logits_of(exact, ids_BT).flatten(0, 1)
        sums["exact"].add(exact_RV, exact_RV, targets_R)
        with products(number_format, ids_BT.device.type):
            sums["format"].add(
                exact_RV, logits_of(trained, ids_BT).float().flatten(0, 1), targets_R
            )
        for name, handler in rounded.items():
            with intercepted(exact, linears, handler):
                sums[name].add(exact_RV, logits_of(exact, ids_BT).flatten(0, 1), targets_R)
        num_positions += len(targets_R)
    return _described(sums, num_positions)


def _batches(windows_WT: Tensor, model: nn.Module) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield inputs (B, T) and the tokens after each (R,)."""
    num_words = next(p for name, p in model.named_parameters() if "lm_head" in name).shape[0]
    size = max(1, MOST_LOGITS // (windows_WT.shape[1] * num_words))
    for part_BT in torch.split(windows_WT, size):
        yield part_BT[:, :-1], part_BT[:, 1:].flatten()


def _described(sums: dict[str, Sums], num_positions: int) -> dict[str, float]:
    means = {name: one.nll / num_positions for name, one in sums.items()}
    before = means["exact"]
    found = {"loss": before, "loss_format": means["format"]}
    for name in SCHEMES:
        found[f"loss_{name}"] = means[name]
        found[f"{name}_change"] = means[name] / before - 1
        found[f"{name}_kl"] = sums[name].kl / num_positions
        found[f"{name}_top1"] = sums[name].agreed / num_positions
    found["format_change"] = means["format"] / before - 1
    return found


RULES = {
    "features_6": at_least(6.0),
    "features_4_2": at_least(4.2),
    "features_4_sigma": beyond_deviations(4.0),
}
FED_BY_NORMS = ("attn.c_attn", "mlp.c_fc")
"""The sites of the rule: inputs of attention projections and of the first matrix after."""
BATCH = 16
"""Sequences at once."""


@torch.no_grad()
def measure(model: nn.Module, windows_WT: Tensor) -> dict[str, float]:
    """Return what activations and weights look like.

    Args:
        model: In float32, without dropout.
        windows_WT: (W, T + 1) token ids, on the model's device.

    Returns:
        The entries of `quantities.PAPERS`, `SHAPE` and `OUTLIERS`, and those of `BY_SITE` by site,
        as in "crest/attention in".
    """
    linears = find_linears(model).linears
    inputs, sqnr = {}, {one.name: Sqnr() for one in linears}
    for one in linears:
        zeros_I = torch.zeros(one.weight.shape[1], device=one.weight.device)
        inputs[one.name] = InputStatistics(zeros_I, zeros_I, most_rows=None)
    w8a8 = Rounded(SCHEMES["w8a8"], linears)
    rules = {name: OutlierFeatures(marks) for name, marks in RULES.items()}
    residual = Residual(model, [f"transformer.h.{k}" for k in range(len(blocks_of(model)))])

    def handler(product: Product) -> Tensor:
        name, x_RI = product.linear.name, product.rows
        inputs[name].add(x_RI)
        sqnr[name].add(x_RI @ product.linear.weight.T, w8a8.output(name, x_RI))
        if name.endswith(FED_BY_NORMS):
            for rule in rules.values():
                rule.add(name, x_RI)
        return product.exact()

    with intercepted(model, linears, handler):
        for part_BT in torch.split(windows_WT, BATCH):
            with residual.watching(tuple(range(len(part_BT)))):
                logits_of(model, part_BT[:, :-1])
    by_linear = {name: {**one.row(), "sqnr_db": sqnr[name].db} for name, one in inputs.items()}
    weights = [one.weight.float().cpu() for one in linears]
    return {
        **_pooled(by_linear),
        "gain_std": float(np.mean([gain_std(norm.weight.detach()) for norm in block_norms(model)])),
        "spectral_norm": float(np.mean([spectral_norm(w_OI) for w_OI in weights])),
        "weight_rms": float(np.mean([float(w_OI.square().mean().sqrt()) for w_OI in weights])),
        "weight_crest": float(np.mean([float(crest_rows(w_OI).mean()) for w_OI in weights])),
        "residual_max_abs": max(one["max_abs"] for one in residual.largest()),
        "massive": float(sum(one["hits"] for one in residual.massive())),
        **{name: float(len(rule.pooled())) for name, rule in rules.items()},
    }


def _pooled(by_linear: dict[str, dict[str, float]]) -> dict[str, float]:
    """Return measures over all matrices, and by site: means, of maxima the largest."""

    def pool(name: str, values: list[float]) -> float:
        return max(values) if name == "max_abs" else float(np.mean(values))

    found = {name: pool(name, [one[name] for one in by_linear.values()]) for name in BY_SITE}
    for end, site in SITES.items():
        own = [one for name, one in by_linear.items() if name.endswith(end)]
        for name in BY_SITE:
            found[f"{name}/{site}"] = pool(name, [one[name] for one in own])
    return found
