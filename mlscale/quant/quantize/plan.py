"""Bits for each matrix, so that a model reaches a size or stays below a damage.

All matrices begin in 4 bit. Those go up to 8, and from there to 16, whose damage falls most for a
byte: predicted, by one backward pass, for each matrix alone. The order is the same whatever the
target. How far to go follows from the sizes, or is searched by halving, each time measuring the
whole model. The layers of a fused group (q/k/v, gate/up) always move together.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

from mlscale.core.errors import UserError
from mlscale.quant.analysis.damage import judge
from mlscale.quant.analysis.intercept import intercepted
from mlscale.quant.fused import Group, split_into_units
from mlscale.quant.loading.words import amount
from mlscale.quant.runtime.convert import stored_in_half
from mlscale.quant.schemes.plain import group_of
from mlscale.quant.schemes.registry import SCHEMES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from torch import Tensor

    from mlscale.core.runs import Run
    from mlscale.quant.analysis.damage import Judge
    from mlscale.quant.analysis.forward import Output
    from mlscale.quant.analysis.intercept import Product
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.calibration.examples import Batch
    from mlscale.quant.linears import Linear
    from mlscale.quant.quantize.config import QuantizeConfig

FOUR, EIGHT, SIXTEEN = "gptq", "w8a8", ""
"""How a matrix is computed that is kept in so many bits."""
TRIED = {FOUR: "w4-group", EIGHT: "w8a8"}
"""What stands for them before they are there; GPTQ does less damage than that."""


@dataclass(frozen=True, slots=True)
class Step:
    """An increase in precision for one layer or one fused group.

    Args:
        names: Layer names.
        scheme: How it is computed from then on.
        num_bytes: By which the model grows.
        gain: By which its predicted damage falls.
    """

    names: Group
    scheme: str
    num_bytes: int
    gain: float


def plan(
    config: QuantizeConfig,
    prober: Prober,
    chosen: Sequence[Linear],
    batches: Sequence[Batch],
    exact: Sequence[Output],
    run: Run,
) -> dict[str, str]:
    """Return how each matrix is computed, by name; those that stay in 16 bit are missing.

    Args:
        config: With a target.
        prober: Of the model.
        chosen: Its matrices.
        batches: To measure damage on.
        exact: What the model makes of them.
        run: Notes what was chosen.

    Raises:
        UserError: The target cannot be reached.
    """
    damages = {scheme: prober.predict(scheme=TRIED[scheme]) for scheme in (FOUR, EIGHT)}
    steps = ladder(chosen, damages, prober.wiring.fused)
    if config.target_mb:
        taken = _below_size(config, prober.model, chosen, steps)
    else:
        taken = _below_damage(config, prober, chosen, steps, batches, exact)
    schemes = _after(chosen, taken)
    if not schemes:
        raise UserError("all matrices would stay in 16 bit", "ask for less: a smaller target")
    counts = {one: list(schemes.values()).count(one) for one in (FOUR, EIGHT)}
    run.note(
        f"{counts[FOUR]} matrices in 4 bit, {counts[EIGHT]} in 8, "
        f"{len(chosen) - len(schemes)} in 16"
    )
    return schemes


def ladder(
    chosen: Sequence[Linear],
    damages: Mapping[str, Mapping[str, float]],
    groups: Sequence[Group] = (),
) -> list[Step]:
    """Return the steps up from 4 bits, by decreasing error reduction per byte.

    Args:
        chosen: Layers to quantize, in whole fused groups.
        damages: Predicted quantization error by scheme and layer name.
        groups: Fused groups; the sizes and errors of their layers add up.
    """
    linears = {linear.name: linear for linear in chosen}
    steps = []
    for unit in split_into_units(linears, groups):
        sizes = {
            scheme: sum(num_bytes(linears[name], scheme) for name in unit)
            for scheme in (FOUR, EIGHT, SIXTEEN)
        }
        four, eight = (
            sum(max(0.0, damages[scheme][name]) for name in unit) for scheme in (FOUR, EIGHT)
        )
        first = Step(unit, EIGHT, sizes[EIGHT] - sizes[FOUR], four - eight)
        second = Step(unit, SIXTEEN, sizes[SIXTEEN] - sizes[EIGHT], eight)
        if worth(second) > worth(first):  # 8 bit are a detour
            steps.append(Step(unit, SIXTEEN, sizes[SIXTEEN] - sizes[FOUR], four))
        else:
            steps += [first, second]
    return sorted(steps, key=worth, reverse=True)


def worth(step: Step) -> float:
    """Return the damage that each byte of a step saves."""
    return step.gain / max(1, step.num_bytes)


def num_bytes(linear: Linear, scheme: str) -> int:
    """Return the size of a matrix as it is stored, with its scales."""
    num_out, num_in = linear.weight.shape
    if scheme == FOUR:
        return num_out * (-(-num_in // 2) + 4 * (num_in // group_of(num_in)))
    return num_out * (num_in + 4) if scheme == EIGHT else 2 * num_out * num_in


def _after(chosen: Sequence[Linear], taken: Sequence[Step]) -> dict[str, str]:
    """Return how matrices are computed after steps."""
    schemes = {linear.name: FOUR for linear in chosen}
    schemes |= {name: step.scheme for step in taken for name in step.names}
    return {name: scheme for name, scheme in schemes.items() if scheme != SIXTEEN}


def _below_size(
    config: QuantizeConfig, model: torch.nn.Module, chosen: Sequence[Linear], steps: Sequence[Step]
) -> list[Step]:
    narrow = {id(one) for one in stored_in_half(model)}
    whole = sum((2 if id(one) in narrow else 4) * one.numel() for one in model.parameters())
    size = whole - sum(num_bytes(one, SIXTEEN) - num_bytes(one, FOUR) for one in chosen)
    room = int(1e6 * (config.target_mb or 0)) - size
    if room < 0:
        raise UserError(
            f"{config.ckpt} cannot be brought below {config.target_mb:g} MB: it has "
            f"{amount(size)} with all these matrices in 4 bit",
            f"the nearest is --target-mb {-(-size // 10**6)}",
        )
    taken: list[Step] = []
    passed: set[Group] = set()
    for step in steps:  # smaller ones may still fit after one that does not
        if step.num_bytes <= room and step.names not in passed:
            taken.append(step)
            room -= step.num_bytes
        else:
            passed.add(step.names)
    return taken


def _below_damage(
    config: QuantizeConfig,
    prober: Prober,
    chosen: Sequence[Linear],
    steps: Sequence[Step],
    batches: Sequence[Batch],
    exact: Sequence[Output],
) -> list[Step]:
    """Return the fewest steps that bring the measured damage below the target."""
    target = config.target_kl or 0.0
    too_few, enough = -1, len(steps)  # with all of them nothing is rounded
    nearest = float("inf")
    while enough - too_few > 1:
        middle = (too_few + enough) // 2
        found = judge(prober.kind)
        schemes = _after(chosen, steps[:middle])
        compare_rounded(prober, chosen, schemes, batches, exact, found)
        damage = found.damage
        if damage <= target:
            enough = middle
        else:
            too_few, nearest = middle, min(nearest, damage)
    if enough == len(steps):
        raise UserError(
            f"no damage below {target:g} is reached while a matrix is quantised: the nearest is "
            f"{nearest:.2g}",
            f"--target-kl {nearest:.2g}",
        )
    return list(steps[:enough])


@torch.inference_mode()
def compare_rounded(
    prober: Prober,
    chosen: Sequence[Linear],
    schemes: Mapping[str, str],
    batches: Sequence[Batch],
    exact: Sequence[Output],
    found: Judge,
) -> None:
    """Compare the model with some matrices rounded, which stay as they are, with the exact one.

    Args:
        prober: Of the model.
        chosen: Its matrices.
        schemes: How those are computed that are rounded, by name.
        batches: What is run.
        exact: What the exact model makes of it.
        found: Takes in the outputs.
    """

    def handle(product: Product) -> Tensor:
        scheme = SCHEMES[TRIED[schemes[product.linear.name]]]
        if not len(product.rows):
            return product.exact()
        prepared = scheme.prepare(product.linear.weight, None)
        return product.shaped(prepared.output(product.rows))

    rounded = [one for one in chosen if one.name in schemes]
    for batch, before in zip(batches, exact, strict=True):
        with intercepted(prober.model, rounded, handle):
            found.add(batch, before, prober.lean_forward(batch.inputs))
