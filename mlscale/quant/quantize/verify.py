"""Reload an export with its consumers' loaders and compare it with the in-memory model.

Comparing two W8A8 models end to end needs a uselessly loose tolerance. Loaders round activations
slightly differently (steps of max/127 or max/127.5), and after a few layers two correct models
differ as much as either differs from float32. So the comparison has three parts:

1. Every weight, dequantized, and every other stored tensor must be equal.
2. On the same input, each quantized layer's output must be equal up to activation rounding.
3. With activation rounding bypassed in both models, their outputs must be equal up to float32
   rounding. This covers the config, the architecture and everything between the layers.

Transformers fuses and dequantizes experts on loading, so part 2 does not apply to them there.
"""

from __future__ import annotations

import contextlib
import functools
import gc
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from mlscale.core.errors import MlscaleError, WorkFailed, summarize_error
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.streaming.tensor import has_lazy_tensors
from mlscale.quant.analysis.forward import make_forward, run_on_device
from mlscale.quant.calibration.examples import ModelInputs
from mlscale.quant.formatting import sanitize_for_display
from mlscale.quant.quantize.consumers import ExportLoader, find_device, silence_loaders
from mlscale.quant.quantize.first_call import make_first_call
from mlscale.quant.quantize.rows import LoaderVerificationRow
from mlscale.quant.quantize.transforms import compute_output_error, is_output_finite
from mlscale.quant.quantize.verify_layers import (
    ExportMismatchError,
    LayerCheck,
    ReferenceLayer,
    compare_tensor,
)
from mlscale.quant.runtime.base import QuantizedLinear
from mlscale.quant.runtime.convolution import CONV_INNER_LAYER, QuantizedConv
from mlscale.quant.runtime.experts import find_expert_slices
from mlscale.quant.runtime.gpt2 import can_export_as_opt, map_gpt2_to_opt_names
from mlscale.quant.structure.linears import is_weight_transposed

if TYPE_CHECKING:
    from mlscale.quant.analysis.forward import ForwardBinder, ForwardOutput

OUTPUT_TOLERANCE = 1e-3
"""Maximum relative error of the model's output with activation rounding bypassed."""
MIN_WEIGHTS_FOR_GC = 10**7
"""A full garbage collection takes longer than verifying a smaller model."""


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
        loaders: The loaders of its format, whose models must be on the same device.
        inputs: A batch to run the models on.
        on_progress: Progress callback, called once for each layer of each model.
        bind_forward: Returns the function that runs either model.

    Returns:
        One row per loader: `loader`, `status` ("passed" or "skipped"), `output_error`, `reason`.

    Raises:
        WorkFailed: A loader fails, its model differs, or the output is not finite.
    """

    def run_model(instance: nn.Module) -> ForwardOutput:
        return run_on_device(bind_forward(instance), find_device(model))(inputs)

    layers = _find_quantized_layers(model)
    with _report_first_calls(model, layers, on_progress, "the quantized model"):
        expected = _run_unrounded(model, layers, run_model)
    if not is_output_finite(expected):
        raise WorkFailed("the output of the quantized model is NaN or infinite")
    num_weights = sum(tensor.numel() for tensor in model.parameters()) + sum(
        module.in_features * module.out_features
        for module in model.modules()
        if isinstance(module, QuantizedLinear)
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
                reloaded = loader.load(directory)
                first_call = make_first_call(reloaded, model, inputs)
                with _report_first_calls(reloaded, layers, on_progress, loader.name):
                    error = _compare_reloaded_model(reloaded, model, layers, run_model, expected)
                del reloaded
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
        rows.append(row | {"status": "passed", "output_error": error, "first_call": first_call})
        if num_weights >= MIN_WEIGHTS_FOR_GC and not has_lazy_tensors(model):
            gc.collect()  # models have reference cycles; hold only one reloaded model at a time
            return_freed_memory()
    return rows


@contextlib.contextmanager
def _report_first_calls(
    model: nn.Module, names: Collection[str], on_progress: Callable[[str], None], subject: str
) -> Iterator[None]:
    """Report one step per name: when its module has run, or else at the end of the context."""
    pending = set(names)

    def report(name: str, *_: object) -> None:
        if name in pending:
            pending.remove(name)
            on_progress(f"verifying {subject}")

    with contextlib.ExitStack() as hooks:
        for name, module in model.named_modules():
            if name in pending:
                hooks.enter_context(module.register_forward_hook(functools.partial(report, name)))
        yield
    for name in list(pending):
        report(name)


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
    modules = {name: counterpart for name, counterpart in layers.items() if name not in fused}
    actual = _run_and_compare_layers(reloaded, modules, run_model)
    # `load_quantized` compares the same tensors under their GPT-2 names.
    if not is_converted_to_opt:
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
            compare_tensor(f"{name}.weight", weight, layers[name].layer.weight)
            names.add(name)
    return names


def _find_quantized_layers(model: nn.Module) -> dict[str, ReferenceLayer]:
    """Return the quantized layers by name, listing each convolution instead of its inner layer."""
    layers = {
        name: ReferenceLayer(module)
        for name, module in model.named_modules()
        if isinstance(module, QuantizedLinear | QuantizedConv)
    }
    inner = {f"{name}.{CONV_INNER_LAYER}" for name in layers}
    return {name: counterpart for name, counterpart in layers.items() if name not in inner}


def _run_unrounded(
    model: nn.Module,
    layers: Mapping[str, ReferenceLayer],
    run_model: Callable[[nn.Module], ForwardOutput],
) -> ForwardOutput:
    """Run the in-memory model with activation quantization bypassed in every quantized layer."""
    with contextlib.ExitStack() as stack, torch.no_grad():
        for counterpart in layers.values():
            counterpart.layer.forward = counterpart.compute_unrounded
            stack.callback(delattr, counterpart.layer, "forward")
        return run_model(model)


def _run_and_compare_layers(
    reloaded: nn.Module,
    layers: Mapping[str, ReferenceLayer],
    run_model: Callable[[nn.Module], ForwardOutput],
) -> ForwardOutput:
    """Like `_run_unrounded`, for a reloaded model. Each layer is compared at its first call."""
    checks = [LayerCheck(name, reloaded.get_submodule(name), item) for name, item in layers.items()]
    with contextlib.ExitStack() as hooks, torch.no_grad():
        for check in checks:
            hooks.enter_context(check.module.register_forward_pre_hook(check.sample_inputs))
            hooks.enter_context(check.module.register_forward_hook(check.replace_output))
        output = run_model(reloaded)
    # This comes last because compressed-tensors dequantizes the weights during the forward pass.
    for check in checks:
        check.finish()
    return output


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
