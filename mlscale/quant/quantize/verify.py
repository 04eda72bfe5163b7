"""Reload an export with its consumers' loaders and compare it with the in-memory model.

Comparing two W8A8 models end to end needs a uselessly loose tolerance. Loaders round activations
slightly differently (steps of max/127 or max/127.5), and after a few layers two correct models
differ as much as either differs from float32. So the comparison has three parts:

1. Every weight, dequantized, and every other stored tensor must be equal.
2. On the same input, each quantized layer's output must be equal up to activation rounding.
3. With activation rounding bypassed in both models, their outputs must be equal up to float32
   rounding. This covers the config, the architecture and everything between the layers.

Transformers fuses and dequantizes experts on loading, so part 2 does not apply to them there.

Shape letters: T tokens, or images of a convolution; I input and O output features.
"""

from __future__ import annotations

import contextlib
import gc
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.core.errors import MlscaleError, WorkFailed, summarize_error
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.streaming.tensor import materialize
from mlscale.quant.analysis.forward import make_forward
from mlscale.quant.equivalence import EQUIVALENCE_TOLERANCE, l2_norm, relative_error
from mlscale.quant.formatting import sanitize_for_display
from mlscale.quant.linears import is_weight_transposed
from mlscale.quant.quantize.consumers import ExportLoader, silence_loaders
from mlscale.quant.quantize.transforms import compute_output_error, is_output_finite
from mlscale.quant.runtime.convolution import CONV_INNER_LAYER, QuantizedConv
from mlscale.quant.runtime.experts import find_expert_slices
from mlscale.quant.runtime.fp8 import Fp8Linear
from mlscale.quant.runtime.gpt2 import can_export_as_opt, map_gpt2_to_opt_names
from mlscale.quant.runtime.layers import QUANTIZED_LINEAR_CLASSES, Int8Linear, SmoothedInt8Linear
from mlscale.quant.schemes.quantizers import compute_row_scales

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from mlscale.quant.analysis.forward import ForwardBinder, ForwardOutput
    from mlscale.quant.calibration.examples import ModelInputs
    from mlscale.quant.quantize.rows import LoaderVerificationRow

OUTPUT_TOLERANCE = 1e-3
"""Maximum relative error of the model's output with activation rounding bypassed."""
WEIGHT_TOLERANCE = 1e-6
"""Maximum relative error of a dequantized weight: a few float32 roundoffs."""
ROUNDING_ERROR_MARGIN = 3.0
"""Two independent roundings of the inputs differ by step / sqrt(6) per feature (RMS), which makes
step * ||W|| / sqrt(6) at the output. The limit of 3 * step * ||W|| is seven times that."""
FP8_RELATIVE_STEP = 1 / 8
"""The largest distance between adjacent normal E4M3 values, relative to their magnitude."""
MIN_WEIGHTS_FOR_GC = 10**7
"""A full garbage collection takes longer than verifying a smaller model."""


class ExportMismatchError(Exception):
    """The reloaded model differs from the in-memory model."""


@dataclass(frozen=True, slots=True)
class ReferenceLayer:
    """The in-memory layer that a reloaded layer must reproduce.

    Args:
        layer: In-memory integer layer or convolution.
        part: Index of the output block; OPT splits GPT-2's fused projection into three layers.
        num_parts: Number of equal output blocks.
    """

    layer: Any
    part: int = 0
    num_parts: int = 1

    def select(self, values: Tensor, dim: int) -> Tensor:
        """Return the block of output features that belongs to the reloaded layer."""
        return values.chunk(self.num_parts, dim)[self.part]

    def dequantize(self) -> tuple[Tensor, Tensor | None]:
        """Return the weight and bias in float32; unpacking the weight is slow."""
        bias = self.layer.bias
        return self.select(self.layer.weight, 0), None if bias is None else self.select(bias, 0)


def verify_export(
    directory: Path,
    model: nn.Module,
    loaders: Sequence[ExportLoader],
    inputs: ModelInputs,
    on_progress: Callable[[str], None],
    bind_forward: ForwardBinder = make_forward,
) -> list[LoaderVerificationRow]:
    """Load an export with each available loader and compare it with the in-memory model.

    Args:
        directory: Directory of the exported model.
        model: The quantized model that was saved.
        loaders: The loaders of its format.
        inputs: A batch to run the models on.
        on_progress: Progress callback, called after each loader.
        bind_forward: Returns the function that runs either model.

    Returns:
        One row per loader: `loader`, `status` ("passed" or "skipped"), `output_error`, `reason`.

    Raises:
        WorkFailed: A loader fails, its model differs, or the output is not finite.
    """

    def run_model(instance: nn.Module) -> ForwardOutput:
        return bind_forward(instance)(inputs)

    layers = _find_quantized_layers(model)
    expected = _run_unrounded(model, layers, run_model, unchecked=set())
    if not is_output_finite(expected):
        raise WorkFailed("the output of the quantized model is NaN or infinite")
    num_weights = sum(tensor.numel() for tensor in model.parameters()) + sum(
        module.in_features * module.out_features
        for module in model.modules()
        if isinstance(module, QUANTIZED_LINEAR_CLASSES)
    )
    rows: list[LoaderVerificationRow] = []
    for loader in loaders:
        row: LoaderVerificationRow = {
            "loader": loader.name,
            "status": "skipped",
            "output_error": None,
            "reason": None,
        }
        if loader.unavailable:
            rows.append(row | {"reason": loader.unavailable})
            continue
        try:
            with silence_loaders():
                error = _compare_reloaded_model(
                    loader.load(directory), model, layers, run_model, expected
                )
        except ExportMismatchError as mismatch:
            raise WorkFailed(
                f"the export differs when loaded by {loader.name}: {mismatch}"
            ) from None
        except Exception as failure:
            cause = (
                failure.message if isinstance(failure, MlscaleError) else summarize_error(failure)
            )
            raise WorkFailed(
                f"the export does not load or run with {loader.name}: "
                f"{sanitize_for_display(cause, 300)}"
            ) from failure
        rows.append(row | {"status": "passed", "output_error": error})
        if num_weights >= MIN_WEIGHTS_FOR_GC:
            gc.collect()  # models have reference cycles; hold only one reloaded model at a time
            return_freed_memory()
        on_progress(f"verified with {loader.name}")
    return rows


def _compare_reloaded_model(
    reloaded: nn.Module,
    model: Any,
    layers: Mapping[str, ReferenceLayer],
    run_model: Callable[[nn.Module], ForwardOutput],
    expected: ForwardOutput,
) -> float:
    """Return the relative error of the reloaded model's output, or raise `ExportMismatchError`."""
    is_converted_to_opt = can_export_as_opt(model) and type(reloaded) is not type(model)
    if is_converted_to_opt:
        names = map_gpt2_to_opt_names(
            model.config.to_dict() | {"architectures": [type(model).__name__]}
        )
        layers = {
            opt_name: ReferenceLayer(counterpart.layer, part, len(names.get(name, [name])))
            for name, counterpart in layers.items()
            for part, opt_name in enumerate(names.get(name, [name]))
        }
    fused = _compare_fused_experts(reloaded, model, layers)
    # The forward pass comes first because compressed-tensors dequantizes the weights during it
    modules = {name: counterpart for name, counterpart in layers.items() if name not in fused}
    unchecked = set(modules)
    actual = _run_unrounded(reloaded, modules, run_model, unchecked)
    for name in sorted(unchecked):
        _compare_weights(name, reloaded.get_submodule(name), *layers[name].dequantize())
    if (
        not is_converted_to_opt
    ):  # `load_quantized` compares the same tensors under their GPT-2 names
        _compare_other_tensors(reloaded, model, layers)
    error = compute_output_error(actual, expected)
    if error > OUTPUT_TOLERANCE:
        raise ExportMismatchError(
            f"the model output has relative error {error:.2g} (tolerance {OUTPUT_TOLERANCE:g})"
        )
    return error


def _compare_fused_experts(
    reloaded: nn.Module, model: nn.Module, layers: Mapping[str, ReferenceLayer]
) -> set[str]:
    """Compare the weights of all experts that the loader fused, and return their layer names."""
    names = set()
    for name, location in find_expert_slices(model).items():
        experts = reloaded.get_submodule(location.module)
        parameter = getattr(experts, location.parameter)
        if isinstance(parameter, Tensor):
            weight = parameter.detach()[location.index]
            weight = weight.T if is_weight_transposed(experts) else weight
            _compare_tensor(f"{name}.weight", weight, layers[name].dequantize()[0])
            names.add(name)
    return names


def _find_quantized_layers(model: nn.Module) -> dict[str, ReferenceLayer]:
    """Return the quantized layers by name, listing each convolution instead of its inner layer."""
    layers = {
        name: ReferenceLayer(module)
        for name, module in model.named_modules()
        if isinstance(module, (*QUANTIZED_LINEAR_CLASSES, QuantizedConv))
    }
    inner = {f"{name}.{CONV_INNER_LAYER}" for name in layers}
    return {name: counterpart for name, counterpart in layers.items() if name not in inner}


def _run_unrounded(
    model: nn.Module,
    layers: Mapping[str, ReferenceLayer],
    run_model: Callable[[nn.Module], ForwardOutput],
    unchecked: set[str],
) -> ForwardOutput:
    """Run a model with activation quantization bypassed in every quantized layer.

    Layers named in `unchecked` are compared at their first call and removed from the set.
    """

    def make_hook(name: str, counterpart: ReferenceLayer) -> Callable[..., Tensor]:
        def hook(module: nn.Module, args: tuple[Tensor, ...], output: Tensor) -> Tensor:
            x = args[0]
            weight, bias = counterpart.dequantize()
            if name in unchecked and output.numel():
                _compare_weights(name, module, weight, bias)
                _compare_layer_output(name, x, output, counterpart, weight.flatten(1))
                unchecked.remove(name)
            if isinstance(counterpart.layer, QuantizedConv):
                return counterpart.layer.convolve(x)
            return F.linear(x, weight, bias)

        return hook

    with contextlib.ExitStack() as hooks, torch.no_grad():
        for name, counterpart in layers.items():
            module = model.get_submodule(name)
            hooks.enter_context(module.register_forward_hook(make_hook(name, counterpart)))
        return run_model(model)


def _compare_layer_output(
    name: str, x: Tensor, actual: Tensor, counterpart: ReferenceLayer, w_OI: Tensor
) -> None:
    expected = counterpart.select(counterpart.layer.forward(x), -1)
    limit = EQUIVALENCE_TOLERANCE * l2_norm(expected) + _bound_rounding_error(
        x, expected, counterpart.layer, w_OI
    )
    if actual.shape != expected.shape or not l2_norm(actual - expected) <= limit:
        error = relative_error(actual, expected)
        raise ExportMismatchError(f"the output of {name} has relative error {error:.2g}")


def _bound_rounding_error(x: Tensor, output: Tensor, module: nn.Module, w_OI: Tensor) -> float:
    """Return an upper bound on the output error from rounding `x` to 8 bits differently."""
    if isinstance(module, Fp8Linear):
        # Errors of different features are independent, unless the features have equal values.
        independent = l2_norm(x * torch.linalg.vector_norm(w_OI, dim=0))
        return FP8_RELATIVE_STEP * max(independent, l2_norm(output))
    is_convolution = isinstance(module, QuantizedConv)
    layer = module.matrix if is_convolution else module
    if not isinstance(layer, Int8Linear):
        return 0.0
    x_TI = x.flatten(1) if is_convolution else x.reshape(-1, x.shape[-1])
    if isinstance(layer, SmoothedInt8Linear) and not is_convolution:
        x_TI = x_TI / layer.divisor
        w_OI = w_OI * layer.divisor
    rows_per_step = output.numel() / (len(w_OI) * len(x_TI))
    bound = l2_norm(compute_row_scales(x_TI)) * l2_norm(w_OI) * math.sqrt(rows_per_step)
    # A single token is not rounded in memory, so the errors are not independent: the worst case
    return bound * (
        math.sqrt(w_OI.shape[1]) if output.numel() == len(w_OI) else ROUNDING_ERROR_MARGIN
    )


def _compare_weights(name: str, reloaded: nn.Module, weight: Tensor, bias: Tensor | None) -> None:
    for part, expected in (("weight", weight), ("bias", bias)):
        _compare_tensor(f"{name}.{part}", getattr(reloaded, part, None), expected)


def _compare_tensor(name: str, actual: Tensor | None, expected: Tensor | None) -> None:
    if actual is None and expected is None:
        return
    error = math.inf
    if actual is not None and expected is not None:
        error = _compute_weight_error(materialize(actual.detach()), expected)
    if error > WEIGHT_TOLERANCE:
        raise ExportMismatchError(f"the reloaded tensor {name} has relative error {error:.2g}")


def _compute_weight_error(actual: Tensor, expected: Tensor) -> float:
    """Return the relative error; testing for equality first is several times faster."""
    actual = actual.float()
    return 0.0 if torch.equal(actual, expected) else relative_error(actual, expected)


def _is_persistent(module: nn.Module, key: str) -> bool:
    """Return whether a module's own parameter or buffer is part of its state dict."""
    if hasattr(module, "_non_persistent_buffers_set"):  # private, but it visits no submodules
        return key not in module._non_persistent_buffers_set
    return key in module.state_dict()


def _compare_other_tensors(
    reloaded: nn.Module, model: nn.Module, layers: Mapping[str, ReferenceLayer]
) -> None:
    """Compare the stored tensors outside the quantized layers, even those the input never uses."""
    inside = {module for counterpart in layers.values() for module in counterpart.layer.modules()}
    for prefix, module in model.named_modules():
        if module in inside:
            continue
        tensors = [*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)]
        for key, expected in tensors:
            if not _is_persistent(module, key):
                continue
            actual = getattr(reloaded.get_submodule(prefix), key, None)
            if not isinstance(actual, Tensor) or not torch.equal(actual, expected):
                name = f"{prefix}.{key}".lstrip(".")
                raise ExportMismatchError(f"the reloaded tensor {name} has different values")
