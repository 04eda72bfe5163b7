"""Which format a quantized model is written in: the first that has a place for all of it."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
import transformers
from transformers.conversion_mapping import (
    get_model_conversion_mapping,
)
from transformers.quantizers import base as quantizers_base

from mlscale.core.errors import UserError
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.analysis.forward import make_forward
from mlscale.quant.equivalence import TOLERANCE
from mlscale.quant.loading.words import listed
from mlscale.quant.quantize.fold import apply_folds, plan_folds
from mlscale.quant.quantize.gguf import check_gguf
from mlscale.quant.quantize.matrices import calibrate
from mlscale.quant.quantize.transforms import Skipped
from mlscale.quant.runtime.compressed import METHOD
from mlscale.quant.runtime.gpt2 import as_twin, has_twin, twin_names, twin_settings
from mlscale.quant.schemes.plain import group_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mlscale.core.runs import Run
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.linears import Linear
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.config import QuantizeConfig
    from mlscale.quant.quantize.transforms import Reference

KINDS = {"conv1d": "Conv1D", "conv2d": "convolutions", "temporal": "convolutions"}
"""Of matrices that compressed-tensors does not know; GPT-2's `Conv1D` can be written as others."""

FOUR_BIT_SCHEMES = ("w4-group", "gptq")
MIN_FOLDED_FRACTION = 0.5
"""If fewer of the norms can take SmoothQuant's scales, `--format auto` applies them at run time."""


@dataclass(frozen=True, slots=True)
class Work:
    """How matrices are rounded and written.

    Args:
        form: "compressed-tensors", "mlscale" or "gguf".
        scheme: How each is computed: plain where norms took up the smoothing.
        skipped: Layers that stay unsmoothed.
    """

    form: str
    scheme: str
    skipped: Sequence[Skipped] = ()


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
    # DINOv2's kind, whose matrices transformers may split as it loads them: with integers it fails
    if any(len(one.target_patterns) > 1 for one in get_model_conversion_mapping(model)):
        return f"transformers does not read {type(model).__name__} quantised"
    # Llama 4's fused experts, which it replaces with modules whose weights are not in the export
    patched = getattr(quantizers_base, "MODULES_TO_PATCH_FOR_QUANTIZATION", {})
    for name in dict.fromkeys(type(module).__name__ for module in model.modules()):
        if name in patched and METHOD in patched[name]["quantization_methods"]:
            return f"transformers expects another weight layout for {name}"
    return ""


def check_format(config: QuantizeConfig, checkpoint: Checkpoint, run: Run) -> None:
    """Reject a GGUF export that cannot be written, before the model runs.

    Raises:
        UserError: GGUF does not support the model, the tokenizer or the settings.
    """
    if config.format != "gguf":
        return
    if config.has_target:
        raise UserError("--format gguf does not support --target-mb or --target-kl")
    for note in check_gguf(checkpoint.model, config.scheme, checkpoint.tokenizer):
        run.note(note)


def select_format(
    config: QuantizeConfig,
    prober: Prober,
    schemes: Mapping[str, str],
    reference: Reference,
    run: Run,
) -> str:
    """Return the requested format, or for `auto` the first that supports the model.

    Args:
        config: Settings of the run.
        prober: Holds the model, still unmodified.
        schemes: Scheme by name for each layer that will be quantized.
        reference: Output of the unmodified model.
        run: Receives a note when compressed-tensors cannot be used.

    Raises:
        UserError: The requested format does not support the model.
    """
    if config.format in ("gguf", "mlscale"):
        return config.format
    model = prober.model
    chosen = [prober.linears[name] for name in schemes]
    reason = (
        _obstacle(config, model)
        or _find_unsupported_layers(model, chosen, reference)
        or _find_packing_obstacle(model, chosen, schemes)
    )
    return _fall_back(config, reason, run) if reason else METHOD


def _fall_back(config: QuantizeConfig, reason: str, run: Run) -> str:
    if config.format == METHOD:
        raise UserError(
            f"{METHOD} does not support this model: {reason}",
            "use --format mlscale and load it with load_quantized()",
        )
    run.note(f"using the mlscale format because {METHOD} does not support this model: {reason}")
    return "mlscale"


def _find_unsupported_layers(model: Any, chosen: Sequence[Linear], reference: Reference) -> str:
    name = type(model).__name__
    if has_twin(model):
        is_same = (
            reference.measure_error(lambda x: make_forward(_build_twin(model))(x)) <= TOLERANCE
        )
        return "" if is_same else f"this {name} computes a different function when written as OPT"
    kinds = sorted({KINDS[linear.kind] for linear in chosen if linear.kind in KINDS})
    return f"{name} has {' and '.join(kinds)}" if kinds else ""


def _build_twin(model: Any) -> Any:
    """Return a float GPT-2 converted to OPT as the export converts it, sharing its memory."""
    settings = model.config.to_dict() | {"architectures": [type(model).__name__]}
    tensors = as_twin(model.state_dict(), twin_names(settings))
    settings = twin_settings(settings)
    with quiet_transformers(), torch.device("meta"):
        config = transformers.OPTConfig.from_dict(settings)
        twin = getattr(transformers, settings["architectures"][0])(config)
    twin.load_state_dict(tensors, assign=True)
    return twin.eval()


def _find_packing_obstacle(model: Any, chosen: Sequence[Linear], schemes: Mapping[str, str]) -> str:
    """Return why transformers cannot load this mix of layer formats, or "".

    With more than one format, transformers keeps 4-bit layers packed while it loads, so they have
    no `weight`. It then runs the model's initialization code, which in T5 and others reads it.
    """
    packed = [linear for linear in chosen if schemes[linear.name] in FOUR_BIT_SCHEMES]
    group_sizes = {group_of(linear.weight.shape[1]) for linear in packed}
    is_uniform = len(packed) == len(chosen) and len(group_sizes) == 1
    if not packed or is_uniform or has_twin(model):
        return ""
    with quiet_transformers(), torch.device("meta"):
        skeleton = type(model)(copy.deepcopy(model.config))
    for module in skeleton.modules():
        module._is_hf_initialized = False
    for linear in packed:
        del skeleton.get_submodule(linear.module_name).weight
    try:
        skeleton.initialize_weights()
    except AttributeError:
        return (
            f"transformers cannot load {type(model).__name__} with mixed bit widths or group sizes"
        )
    return ""


def prepare(
    config: QuantizeConfig,
    prober: Prober,
    chosen: Sequence[Linear],
    form: str,
    reference: Reference,
    run: Run,
) -> Work:
    """Fold SmoothQuant's scales into the norms if the format cannot store them.

    Raises:
        UserError: compressed-tensors was requested, and no norm can take the scales.
    """
    if config.scheme != "smoothquant" or form != METHOD:
        return Work(form, config.scheme)
    _, divisors = calibrate(prober, chosen, config.alpha, run)
    plan = plan_folds(prober, chosen, divisors, reference)
    min_folds = 1 if config.format == METHOD else max(1, MIN_FOLDED_FRACTION * plan.num_norms)
    if len(plan.folds) >= min_folds:
        apply_folds(plan.folds, reference)
        return Work(form, "w8a8", plan.skipped)
    reason = f"SmoothQuant scales cannot be folded into the norms of {type(prober.model).__name__}"
    return Work(_fall_back(config, reason, run), config.scheme)
