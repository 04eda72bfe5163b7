"""Which format a quantised model is written in: the first that has a place for all of it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from transformers.conversion_mapping import (  # noqa: TID253 - nothing imports this early
    get_model_conversion_mapping,
)

from mlscale.core.errors import UserError
from mlscale.quant.int8.compressed import METHOD
from mlscale.quant.int8.gpt2 import has_twin
from mlscale.quant.loading.words import listed
from mlscale.quant.quantize.fold import fold
from mlscale.quant.quantize.gguf import check_gguf
from mlscale.quant.quantize.matrices import calibrate

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.runs import Run
    from mlscale.quant.linears import Linear
    from mlscale.quant.probing.prober import Prober
    from mlscale.quant.quantize.config import QuantizeConfig

KINDS = {"conv1d": "Conv1D", "conv2d": "convolutions", "temporal": "convolutions"}
"""Of matrices that compressed-tensors does not know; GPT-2's `Conv1D` can be written as others."""

ONE_GROUP = ("t5", "mt5", "umt5", "longt5")
"""Architectures that transformers sets up with dequantised weights alone."""


@dataclass(frozen=True, slots=True)
class Work:
    """How matrices are rounded and written.

    Args:
        form: "compressed-tensors", "mlscale" or "gguf".
        scheme: How each is computed: plain where norms took up the smoothing.
    """

    form: str
    scheme: str


FEW = 0.1
"""Share of weights that stay in 16 bit where only they keep a model from a format others read."""


def without_few(
    config: QuantizeConfig, model: Any, chosen: Sequence[Linear], run: Run
) -> tuple[list[Linear], list[str]]:
    """Return matrices without the few that compressed-tensors does not know, and their names.

    ViT's patches go through a convolution, for one, and all else through `nn.Linear`.
    """
    others = [one for one in chosen if one.kind in KINDS]
    share = sum(one.num_weights for one in others) / sum(one.num_weights for one in chosen)
    is_wanted = config.format in ("auto", METHOD) and not _obstacle(config, model)
    if not others or share > FEW or not is_wanted:
        return list(chosen), []
    names = [one.name for one in others]
    run.note(f"in 16 bit, since {METHOD} has no place for convolutions: {listed(names, 2)}")
    return [one for one in chosen if one.kind not in KINDS], names


def _obstacle(config: QuantizeConfig, model: Any) -> str:
    """Return why a model cannot be written for transformers, whatever its matrices are, or ""."""
    if config.scheme == "llm-int8":
        return "llm-int8 keeps features in 16 bit"
    if config.has_target and model.config.model_type in ONE_GROUP:
        return f"transformers reads {type(model).__name__} only with the same bits everywhere"
    # DINOv2's kind, whose matrices transformers may split as it loads them: with integers it fails
    if any(len(one.target_patterns) > 1 for one in get_model_conversion_mapping(model)):
        return f"transformers does not read {type(model).__name__} quantised"
    return ""


def format_of(config: QuantizeConfig, model: Any, chosen: Sequence[Linear], run: Run) -> str:
    """Return the format that is asked for, or the first that fits.

    Raises:
        UserError: The one asked for does not fit.
    """
    if config.format == "gguf":
        if config.has_target:
            raise UserError("a target chooses between layers that GGUF files do not have")
        check_gguf(model, config.scheme)
    if config.format in ("gguf", "mlscale"):
        return config.format
    kinds = sorted({KINDS[one.kind] for one in chosen if one.kind in KINDS})
    if has_twin(model):
        kinds = []
    reason = _obstacle(config, model)
    if kinds and not reason:
        reason = f"{type(model).__name__} has {' and '.join(kinds)}"
    if not reason:
        return METHOD
    if config.format == METHOD:
        raise UserError(
            f"{METHOD} has no place for this model: {reason}",
            "--format mlscale is our own, which load_quantized reads",
        )
    run.note(f"written in our own format, since {METHOD} has no place for it: {reason}")
    return "mlscale"


def prepare(
    config: QuantizeConfig, prober: Prober, chosen: Sequence[Linear], form: str, run: Run
) -> Work:
    """Return the work to do; smoothing goes into norms where the format knows no other place.

    Raises:
        UserError: The format asked for has none at all.
    """
    if config.scheme != "smoothquant" or form != METHOD:
        return Work(form, config.scheme)
    _, divisors = calibrate(prober, chosen, config.alpha, run)
    if folded := fold(prober, chosen, divisors):
        rest = [one.name for one in chosen if one.name not in folded]
        if rest:
            run.note(f"no norm takes up the smoothing of {listed(rest, 2)}: without it")
        return Work(form, "w8a8")
    reason = f"the norms of {type(prober.model).__name__} feed more than matrices"
    if config.format == METHOD:
        raise UserError(f"{reason}: {METHOD} has no place for smoothing", "use --format mlscale")
    run.note(f"{reason}: written in our own format")
    return Work("mlscale", config.scheme)
