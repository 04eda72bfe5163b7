"""Run a custom module and interpret its output.

Shape letters: B examples; C classes or features.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import is_dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs.run import Run
from mlscale.core.seeding import seed_torch_rngs
from mlscale.core.trees import list_tensors, map_tensors
from mlscale.core.user_code.loading import translate_user_errors
from mlscale.quant.analysis.block_replay import StopForward
from mlscale.quant.analysis.forward import ForwardOutput, OutputShapeError
from mlscale.quant.analysis.variation import MAX_PREDICTION_WIDTH
from mlscale.quant.calibration.examples import CalibrationData, ModelInputs, to_truncated_batch
from mlscale.quant.custom.batches import ForwardArguments, UserBatches
from mlscale.quant.options import ModelOutput

if TYPE_CHECKING:
    from mlscale.quant.analysis.forward import ForwardBinder, OutputKind

OUTPUT_KINDS: dict[str, OutputKind] = {
    "logits": "classes",
    "scores": "scores",
    "features": "hidden states",
}
OUTPUT_METRIC_DESCRIPTIONS = {
    "logits": "KL divergence and top-1 agreement",
    "scores": "root mean square error",
    "features": "signal-to-noise ratio",
}
CLASSIFIER_NAMES = frozenset({"fc", "classifier", "head", "heads", "lm_head"})
"""Top-level modules that produce logits in torchvision, timm and most language models."""
PREFERRED_OUTPUT_KEYS = ("logits", "out", "output", "last_hidden_state")


class ModuleForward(NamedTuple):
    """The functions that run any instance of a module, such as a reloaded export.

    Attributes:
        bind: Returns the function that runs an instance on one of the user's batches, or on images.
        to_logits: Reads such an output as logits instead, if its kind is unknown.
        is_comparable: False if the outputs of two models cannot be paired value by value. `bind`
            then returns all values in one row, which only tells whether two models are equal.
    """

    bind: ForwardBinder
    to_logits: Callable[[ForwardOutput], ForwardOutput] | None = None
    is_comparable: bool = True


def inspect_module_output(
    model: nn.Module,
    examples: CalibrationData,
    output: ModelOutput,
    run: Run,
    *,
    allows_detections: bool = False,
) -> ModuleForward:
    """Run a module to determine which of its outputs to compare, and by which metric.

    Args:
        model: The module.
        examples: The user's batches, or images.
        output: The value of `--model-output`.
        run: Receives notes.
        allows_detections: Whether another metric, such as the user's own, measures the module.

    Raises:
        UserError: The forward pass fails, or returns detections or no floating-point tensor.
        WorkFailed: The unquantized output is not finite.
    """
    name = type(model).__name__
    inputs = to_truncated_batch(examples.inputs[0], 1)
    arguments = _get_arguments(examples, inputs)

    # Not in inference mode: tensors that the module caches must be usable in the backward pass.
    with torch.no_grad():
        with _find_token_tables(model, arguments) as vocab_sizes:
            result = _call_module(model, examples, inputs)
        has_detections = _has_detections(result, arguments.size)
        if allows_detections and (has_detections or not _find_tensor(result)):
            return ModuleForward(_bind_concatenated(examples), is_comparable=False)
        if has_detections:
            raise OutputShapeError(f"{name} returns a list of detections")
        key, first = _select_tensor(result, name)
        _, second = _select_tensor(_call_module(model, examples, inputs), name)
    if not first.isfinite().all():
        raise WorkFailed(f"the output of {name} is NaN or infinite before any quantization")
    if first.shape != second.shape or not torch.allclose(first, second, rtol=1e-4, atol=1e-6):
        raise UserError(
            f"{name} returns different outputs for the same batch",
            "quantization error cannot be measured while forward() keeps state between calls",
        )
    if key:
        run.note(f"{name} returns a container; its item {key} is compared")
    width = _flatten(first).shape[-1]
    is_unknown = False
    if output == "auto":
        predicts_tokens = first.dim() in (2, 3) and width in vocab_sizes
        is_unknown = not (key == "logits" or predicts_tokens or _is_classifier(model, first))
        output = "features" if is_unknown else "logits"
        if output == "logits" and width == 1:
            output = "scores"  # the head of a regressor has the same name
        example = " (logits for a classifier, scores for a regressor)" if output != "logits" else ""
        run.note(
            f"the output of {name} is treated as {output} and compared by "
            f"{OUTPUT_METRIC_DESCRIPTIONS[output]}; --model-output changes this{example}"
        )
    reader = _OutputReader(examples, output, _is_distribution(_flatten(first)), allows_detections)
    may_be_logits = is_unknown and width > 1
    return ModuleForward(reader.bind, reader.to_logits if may_be_logits else None)


class _OutputReader(NamedTuple):
    """Runs a module, and reads its main output as "logits", "scores" or "features"."""

    examples: CalibrationData
    reading: str
    are_probabilities: bool
    allows_detections: bool

    def bind(self, instance: nn.Module) -> Callable[[ModelInputs], ForwardOutput]:
        return functools.partial(self._run, instance)

    def _run(self, instance: nn.Module, inputs: ModelInputs) -> ForwardOutput:
        name = type(instance).__name__
        result = _call_module(instance, self.examples, inputs)
        if not _find_tensor(result):  # e.g. no object was found in this batch
            if self.allows_detections:
                return _concatenate_outputs(result)
            raise OutputShapeError(f"{name} returns no values for some inputs")
        output = _select_tensor(result, name)[1]
        values = _flatten(output).float()
        has_token_vectors = output.dim() < 4 and values.shape[-1] > MAX_PREDICTION_WIDTH
        read = ForwardOutput(
            OUTPUT_KINDS[self.reading], values, has_token_vectors=has_token_vectors
        )
        return self.to_logits(read) if self.reading == "logits" else read

    def to_logits(self, output: ForwardOutput) -> ForwardOutput:
        values = output.values
        if values.shape[-1] == 1:
            # The sigmoid of z is the softmax of (0, z), so a decision changes with the sign of z.
            values = torch.cat([torch.zeros_like(values), values], dim=-1)
        elif self.are_probabilities:
            values = values.clamp_min(torch.finfo(values.dtype).tiny).log()
        return replace(output, kind="classes", values=values)


def _has_detections(result: Any, batch_size: int) -> bool:
    """Return whether an output lists the objects in each image, in no fixed number or order.

    torchvision returns a dict of boxes and scores per image, and YOLO a matrix with a row per box.
    """
    if not isinstance(result, list) or not result:
        return False
    if all(isinstance(item, Mapping) for item in result):
        return all("boxes" in item and len(item) > 1 for item in result)
    are_matrices = all(isinstance(item, Tensor) and item.dim() == 2 for item in result)
    return (
        are_matrices
        and len(result) == batch_size
        and len({item.shape[1] for item in result}) == 1
        and (len({len(item) for item in result}) > 1 or not len(result[0]))
    )


def _bind_concatenated(examples: CalibrationData) -> ForwardBinder:
    def forward(instance: nn.Module, inputs: ModelInputs) -> ForwardOutput:
        return _concatenate_outputs(_call_module(instance, examples, inputs))

    return lambda instance: functools.partial(forward, instance)


def _concatenate_outputs(result: Any) -> ForwardOutput:
    """Return all values of an output as one row, after a 1 that keeps it from being empty."""
    parts = [tensor.flatten().float().cpu() for tensor in list_tensors(result)]
    return ForwardOutput("hidden states", torch.cat([torch.ones(1), *parts])[None])


@contextlib.contextmanager
def _find_token_tables(model: nn.Module, arguments: ForwardArguments) -> Iterator[set[int]]:
    """Collect the number of rows of each embedding that looks up an integer input.

    A table of positions does not count: it can have as many rows as a model has features.
    """
    sizes: set[int] = set()
    id_sets = [torch.unique(x) for x in arguments.tensors if not x.is_floating_point()]

    def record(table: Any, args: tuple[Any, ...]) -> None:
        if args and isinstance(args[0], Tensor):
            looked_up = torch.unique(args[0]).tolist()
            if any(looked_up == ids.tolist() for ids in id_sets):
                sizes.add(table.num_embeddings)

    with contextlib.ExitStack() as hooks:
        for module in model.modules():
            if isinstance(module, nn.Embedding):
                hooks.enter_context(module.register_forward_pre_hook(record))
        yield sizes


def _get_arguments(examples: CalibrationData, inputs: ModelInputs) -> ForwardArguments:
    if isinstance(examples, UserBatches):
        return examples.get_call(inputs)
    return ForwardArguments((inputs["pixel_values"],), {})


def _call_module(model: nn.Module, examples: CalibrationData, inputs: ModelInputs) -> Any:
    batch = _get_arguments(examples, inputs)
    weight = _find_weight(model)
    # The module may modify its inputs in place, or sample noise even in evaluation mode.
    args, kwargs = map_tensors(make_input_copier(model), (batch.args, batch.kwargs), as_dicts=True)
    with (
        seed_torch_rngs(0, "cpu" if weight is None else weight.device),
        translate_user_errors(f"the forward pass of {type(model).__name__}"),
        contextlib.suppress(StopForward),
    ):
        return model(*args, **kwargs)
    raise StopForward  # Calibration ended the pass early, which is no error in the user's code.


def make_input_copier(model: nn.Module) -> Callable[[Tensor], Tensor]:
    """Return a function that copies an input to the device and floating-point dtype of a model."""
    weight = _find_weight(model)
    if weight is None:
        return Tensor.clone
    device = weight.device
    dtype = weight.dtype
    return lambda x: x.to(device, dtype if x.is_floating_point() else x.dtype, copy=True)


def _find_weight(model: nn.Module) -> Tensor | None:
    """Return a tensor that has the model's device and floating-point dtype."""
    tensors = itertools.chain(model.parameters(), model.buffers())  # int8 layers have only buffers
    return next((tensor for tensor in tensors if tensor.is_floating_point()), None)


def _select_tensor(result: Any, name: str) -> tuple[str, Tensor]:
    """Return the main output tensor and its key; the key is empty for a bare tensor."""
    if selected := _find_tensor(result, allow_scalar=False) or _find_tensor(result):
        return selected
    raise UserError(f"{name} returned {type(result).__name__} without a floating-point tensor")


def _find_tensor(value: Any, *, allow_scalar: bool = True) -> tuple[str, Tensor] | None:
    if isinstance(value, Tensor):
        is_usable = value.is_floating_point() and value.numel() and (allow_scalar or value.dim())
        return ("", value) if is_usable else None
    items: list[tuple[Any, Any]] = []
    if isinstance(value, Mapping) or is_dataclass(value):
        fields = value if isinstance(value, Mapping) else vars(value)
        items = sorted(fields.items(), key=lambda item: item[0] not in PREFERRED_OUTPUT_KEYS)
    elif isinstance(value, tuple | list):
        items = list(enumerate(value))
    for key, item in items:
        if inner := _find_tensor(item, allow_scalar=allow_scalar):
            return ".".join(filter(None, (str(key), inner[0]))), inner[1]
    return None


def _is_classifier(model: nn.Module, values: Tensor) -> bool:
    """Return whether the output comes from a layer that is named like a classifier."""
    if values.dim() not in (2, 3) or values.shape[-1] == 1:
        return False
    return (
        any(
            isinstance(module, nn.Linear)
            and module.out_features == values.shape[-1]
            and name.partition(".")[0] in CLASSIFIER_NAMES
            for name, module in model.named_modules()
        )
        or getattr(model, "num_classes", None) == values.shape[-1]
    )


def _is_distribution(values: Tensor) -> bool:
    sums = values.sum(dim=-1)
    return bool((values >= 0).all()) and torch.allclose(sums, torch.ones_like(sums), atol=1e-4)


def _flatten(values: Tensor) -> Tensor:
    """Reshape an output to (B, C) or (B, positions, C); images and volumes are channels first."""
    if values.dim() < 2:
        return values.reshape(-1, 1)
    return values.flatten(2).transpose(1, 2) if values.dim() > 3 else values
