"""Putting layers of integers in place of matrices, each by its own scheme.

Shape letters: O, I output and input features.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from mlscale.core.errors import WorkFailed
from mlscale.quant.equivalence import preserves_product
from mlscale.quant.loading.words import listed
from mlscale.quant.quantize.sequential import in_turn
from mlscale.quant.quantize.transforms import Skipped
from mlscale.quant.runtime.convert import int8_linear, quantise_matrix
from mlscale.quant.runtime.layers import Int4Linear, packed
from mlscale.quant.schemes.gptq import HessianError, gptq
from mlscale.quant.schemes.plain import group_of
from mlscale.quant.schemes.smoothquant import smoothing_scale

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from torch import Tensor, nn

    from mlscale.core.runs import Run
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.calibration.examples import Batch
    from mlscale.quant.linears import Linear
    from mlscale.quant.runtime.convert import Replaced

CALIBRATED = ("llm-int8", "smoothquant", "gptq")
"""Schemes that have to know what matrices are fed."""
SCALES_CHANGE_OUTPUT = "the scales change the layer's output"


def quantise(
    prober: Prober,
    chosen: Sequence[Linear],
    schemes: Mapping[str, str],
    batches: Sequence[Batch],
    *,
    alpha: float,
    run: Run,
    tell: Callable[[str], None],
) -> tuple[list[Replaced], list[Skipped]]:
    """Quantize layers; return them in processing order, and those that could not be smoothed.

    Args:
        prober: Of the model, which changes.
        chosen: The matrices.
        schemes: By the name of a matrix, how it is computed afterwards.
        batches: To calibrate on.
        alpha: Of smoothquant.
        run: Notes which matrices were never used.
        tell: Called after each matrix.

    Raises:
        WorkFailed: A layer's GPTQ Hessian is not finite or cannot be inverted.
    """
    done: list[Replaced] = []
    used = set(schemes.values())
    maxima: dict[str, Tensor] = {}
    divisors: dict[str, Tensor] = {}
    if used & {"llm-int8", "smoothquant"}:
        maxima, divisors = calibrate(prober, chosen, alpha, run)
    skipped = []
    for linear in chosen:
        if schemes[linear.name] == "smoothquant" and not _can_smooth(linear, divisors[linear.name]):
            divisors[linear.name] = divisors[linear.name].new_ones(linear.weight.shape[1])
            skipped.append(Skipped(linear.name, "smoothing", SCALES_CHANGE_OUTPUT))

    def replace(linear: Linear, products_II: Tensor | None) -> None:
        scheme, name = schemes[linear.name], linear.name
        if scheme == "gptq" and products_II is not None:
            make: Callable[..., nn.Module] = partial(by_gptq, products_II=products_II)
        else:  # one that was never fed anything is rounded to nearest
            own = "w4-group" if scheme == "gptq" else scheme
            make = partial(
                int8_linear, own, maxima_I=maxima.get(name), divisor_I=divisors.get(name)
            )
        try:
            done.extend(quantise_matrix(prober.model, linear, make))
        except HessianError as error:
            raise WorkFailed(
                f"the GPTQ Hessian of {name} {error}",
                "check the checkpoint for divergence, or exclude the layer with --keep",
            ) from None
        tell(name)

    if "gptq" in used:
        in_turn(prober, chosen, batches, replace)
    else:
        for linear in chosen:
            replace(linear, None)
    return done, skipped


def _can_smooth(linear: Linear, divisor_I: Tensor) -> bool:
    w_OI = linear.weight
    return preserves_product(w_OI, w_OI * divisor_I, lambda x_TI: x_TI / divisor_I)


def by_gptq(w_OI: Tensor, bias_O: Tensor | None, *, products_II: Tensor) -> Int4Linear:
    """Return the layer of four bits that GPTQ makes of a weight."""
    group = group_of(w_OI.shape[1])
    found = gptq(w_OI.float(), products_II, group)
    return Int4Linear(packed(found.codes), found.scale, w_OI.shape[1], group, bias_O)


def calibrate(
    prober: Prober, linears: Sequence[Linear], alpha: float, run: Run
) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return largest magnitudes and what smoothing divides by, by the name of a matrix."""
    inputs = prober.calibrate().inputs.by_name
    chosen = {one.name: one for one in linears}
    maxima = {name: inputs[name].maxima_I for name in chosen}
    if unseen := [name for name in chosen if not prober.wiring.calls[name]]:
        run.note(f"matrices never used in calibration: {listed(unseen, 3)}")
    divisors: dict[str, Tensor] = {}
    for group in prober.wiring.groups():
        own = [name for name in group if name in chosen]
        if own:
            weights = [chosen[name].weight for name in own]
            divisors |= dict.fromkeys(own, smoothing_scale(maxima[own[0]], weights, alpha))
    return maxima, divisors
