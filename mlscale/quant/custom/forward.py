"""Run a custom module and interpret its outputs."""

from __future__ import annotations

import contextlib
import functools
import itertools
import re
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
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
from mlscale.quant.calibration.examples import CalibrationData, ModelInputs, to_truncated_batch
from mlscale.quant.custom.batches import ForwardArguments, UserBatches
from mlscale.quant.custom.outputs import (
    OutputReader,
    find_encoding,
    find_main_output,
    flatten_positions,
    list_outputs,
)
from mlscale.quant.formatting import format_name_list, sanitize_for_display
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
CLASSIFIER_NAMES = ("classifier", "lm_head")
HEAD_NAMES = ("fc", "head", "heads")
"""The last modules of torchvision's and timm's classifiers, and of many regressors."""
LOGIT_LIBRARIES = ("torchvision", "timm")
"""Libraries whose models return logits, even if all are within [0, 1] early in training."""
AUXILIARY_OUTPUT = re.compile(r"(?:^|[._])loss$|^present[._]|^past_key_values")
"""A training loss and the key-value cache of Transformers and Optimum, which are no predictions."""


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
    """Run a module to determine by which metric to compare each of its outputs.

    Args:
        model: The module.
        examples: The user's batches, or images.
        output: The value of `--model-output`.
        run: Receives notes.
        allows_detections: Whether another metric, such as the user's own, measures the module.

    Raises:
        UserError: The forward pass fails, or returns detections or no tensor.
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
        outputs = list_outputs(result)
        main = find_main_output(outputs)
        if allows_detections and (has_detections or main is None):
            return ModuleForward(_bind_concatenated(examples), is_comparable=False)
        if has_detections:
            raise OutputShapeError(f"{name} returns a list of detections")
        if main is None:
            raise UserError(f"{name} returned {type(result).__name__} without a tensor")
        first = outputs[main]
        if not first.isfinite().all():
            raise WorkFailed(f"the output of {name} is NaN or infinite before any quantization")
        again = list_outputs(_call_module(model, examples, inputs))
        unstable = [key for key, x in outputs.items() if not _is_repeated(x, again.get(key))]
        if main in unstable:
            raise UserError(
                f"{name} returns different outputs for the same batch",
                "quantization error cannot be measured while forward() keeps state between calls",
            )
        skipped = [key for key in outputs if key != main and AUXILIARY_OUTPUT.search(key)]
        if skipped := list(dict.fromkeys([*skipped, *unstable])):
            run.note(
                "these outputs are losses, caches or not repeatable, and are not compared: "
                f"{format_name_list(skipped)}"
            )
        samples = _Samples(model, examples, outputs)
        reader = OutputReader(
            main=main,
            kind="hidden states",
            encodings={},
            skipped=skipped,
            takes_tokens=isinstance(examples, UserBatches) and examples.takes_tokens,
        )
        reader = _choose_readings(reader, samples, output, vocab_sizes, run)

    def forward(instance: nn.Module, inputs: ModelInputs) -> ForwardOutput:
        result = _call_module(instance, examples, inputs)
        named = list_outputs(result)
        if reader.main in named and named[reader.main].numel():
            return reader.read(named)
        if allows_detections:  # e.g. no object was found in this batch
            return _concatenate_outputs(result)
        raise OutputShapeError(f"{type(instance).__name__} returns no values for some inputs")

    may_be_logits = reader.kind == "hidden states" and reader.main in reader.encodings
    return ModuleForward(
        lambda instance: functools.partial(forward, instance),
        reader.to_logits if may_be_logits else None,
    )


@dataclass(frozen=True, slots=True)
class _Samples:
    """The outputs of a module on its examples. Those after the first are computed when read."""

    model: nn.Module
    examples: CalibrationData
    first: Mapping[str, Tensor]

    def __iter__(self) -> Iterator[Mapping[str, Tensor]]:
        yield self.first
        for inputs in self.examples.inputs[1:]:
            yield list_outputs(
                _call_module(self.model, self.examples, to_truncated_batch(inputs, 1))
            )


def _choose_readings(
    reader: OutputReader,
    samples: _Samples,
    requested: ModelOutput,
    vocab_sizes: Container[int],
    run: Run,
) -> OutputReader:
    """Complete a reader with the kind of the main output, and with the outputs that are logits."""
    outputs = {key: x for key, x in samples.first.items() if key not in reader.skipped}
    floats = [key for key, x in outputs.items() if x.is_floating_point() and x.numel()]
    logits = [key for key in floats if key.endswith("logits") and outputs[key].dim() > 1]
    if requested == "logits" and reader.main in floats:
        logits.append(reader.main)
    if requested in ("auto", "logits") and not reader.takes_tokens:
        reader = _find_detector(reader, samples, floats, logits)
    main = reader.main
    first = outputs[main]
    width = flatten_positions(first).shape[-1]
    output = requested
    if output == "auto":
        predicts_tokens = first.dim() in (2, 3) and width in vocab_sizes
        is_classifier = main in logits or _predicts_classes(samples.model, samples.examples, first)
        output = "logits" if is_classifier or predicts_tokens else "features"
        if output == "logits" and width == 1:
            output = "scores"  # the head of a regressor has the same name
        output = "logits" if reader.boxes else output
    # A further output with one value may be a regressor's too.
    names = [key for key in logits if outputs[key].shape[-1] > 1 and key != reader.boxes]
    may_be_logits = requested == "auto" and output == "features" and width > 1 and main in floats
    names += [main] if output == "logits" or may_be_logits else []
    returns_logits = type(samples.model).__module__.partition(".")[0] in LOGIT_LIBRARIES
    encodings = {key: "logits" if returns_logits else find_encoding(samples, key) for key in names}
    kind = OUTPUT_KINDS[output] if main in floats else "labels"
    reader = replace(reader, kind=kind, encodings=encodings)
    if note := _describe_reading(reader, output, requested, type(samples.model).__name__):
        run.note(note)
    return reader


def _describe_reading(reader: OutputReader, output: str, requested: str, model_name: str) -> str:
    key = f" {sanitize_for_display(reader.main, 160)!r}" if reader.main else ""
    subject = f"the output{key} of {model_name}"
    if reader.kind == "labels":
        return "" if requested == "auto" else "--model-output is not used for integer outputs"
    if reader.kind == "classes" and reader.encodings[reader.main] != "logits":
        return f"{subject} is within [0, 1], so it is treated as probabilities"
    if requested != "auto":
        return ""
    example = " (logits for a classifier, scores for a regressor)" if output != "logits" else ""
    return (
        f"{subject} is treated as {output} and compared by "
        f"{OUTPUT_METRIC_DESCRIPTIONS[output]}; --model-output changes this{example}"
    )


def _find_detector(
    reader: OutputReader, samples: _Samples, floats: Sequence[str], logits: Container[str]
) -> OutputReader:
    """Make class scores the main output, if another output has a box for each of their slots."""
    shapes = {key: samples.first[key].shape for key in floats if samples.first[key].dim() == 3}
    for boxes, classes in itertools.permutations(shapes, 2):
        are_boxes = shapes[boxes][2] == 4 and ("box" in boxes.lower() or boxes.isdigit())
        if (
            are_boxes
            and shapes[boxes][:2] == shapes[classes][:2]
            and (classes in logits or find_encoding(samples, classes) != "logits")
        ):
            return replace(reader, main=classes, boxes=boxes)
    return reader


def _is_repeated(first: Tensor, second: Tensor | None) -> bool:
    if second is None or first.shape != second.shape:
        return False
    return torch.allclose(first, second, rtol=1e-4, atol=1e-6, equal_nan=True)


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


def _predicts_classes(model: nn.Module, examples: CalibrationData, values: Tensor) -> bool:
    """Return whether an output has class scores, by the model's head and the batches' labels.

    A regressor's head is called `fc` too, so such a name counts only with integer labels, or in an
    architecture of torchvision or timm. Nothing counts with floating-point labels.
    """
    width = values.shape[-1] if values.dim() in (2, 3) else 1
    has_classes = (
        examples.calls[0].has_integer_labels if isinstance(examples, UserBatches) else True
    )
    if width == 1 or has_classes is False:
        return False
    names = (*CLASSIFIER_NAMES, *HEAD_NAMES) if has_classes else CLASSIFIER_NAMES
    return getattr(model, "num_classes", None) == width or any(
        isinstance(module, nn.Linear)
        and module.out_features == width
        and name.partition(".")[0] in names
        for name, module in model.named_modules()
    )
