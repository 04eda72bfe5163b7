"""Run a model of any modality and normalize its output for comparison.

Shape letters: B examples; N positions; V vocabulary, classes or features; R rows of all examples; Q
object queries of a detector.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.system.signatures import read_signature
from mlscale.core.training.logit_transform import (
    IDENTITY_TRANSFORM,
    LogitTransform,
    measure_logit_transform,
)
from mlscale.core.training.precision import autocast
from mlscale.quant.calibration.examples import (
    DECODER_INPUT_IDS_KEY,
    INPUT_IDS_KEY,
    SCORED_MASK_KEY,
    ModelInputs,
)
from mlscale.quant.structure.multimodal import get_text_config, is_prefix_lm

if TYPE_CHECKING:
    ForwardBinder = Callable[[nn.Module], Callable[[ModelInputs], "ForwardOutput"]]
    """Returns the function that runs an instance of a model, like `make_forward`."""

OutputKind = Literal["words", "classes", "scores", "hidden states", "labels"]
"""Kind of model output.

"words": vocabulary logits. "classes": logits of mutually exclusive classes. "scores": independent
values, as in ranking, regression and multi-label classification. "hidden states": the final
activations of a headless model. "labels": integers or booleans, such as actions or a mask.
"""
SCORE_PROBLEM_TYPES = ("regression", "multi_label_classification")
"""Transformers `problem_type` values whose outputs are not normalized by a softmax."""


class OutputShapeError(UserError):
    """The outputs of two models cannot be paired value by value, as for a detector's boxes."""

    def __init__(self, message: str, hint: str | None = None) -> None:
        super().__init__(
            message,
            hint
            or "let the module return a tensor of a fixed shape, such as its scores before "
            "thresholding and NMS; or run `mlscale quant quantize --task FILE.py:FUNCTION` with "
            "your own metric",
        )


@dataclass(frozen=True, slots=True)
class ForwardOutput:
    """A model's output for one batch.

    Args:
        kind: How to interpret the values.
        values: (B, N, V), or (B, V) for one prediction per example.
        boxes_BQ4: Bounding boxes relative to the image size; None unless the model is a detector.
        has_token_vectors: False if the values at a position are no embedding, like the channels of
            a pixel. Only a whole example has a meaningful direction then.
        name: The key of the output in the model's result, if it has one.
        shape: The shape that the model returns, if its channels may have different scales.
        others: The model's further outputs.
    """

    kind: OutputKind
    values: Tensor
    boxes_BQ4: Tensor | None = None
    has_token_vectors: bool = True
    name: str = ""
    shape: torch.Size | None = None
    others: tuple[ForwardOutput, ...] = ()

    @property
    def num_bytes(self) -> int:
        """The size of the values of all outputs."""
        return sum(output.values.nbytes for output in (self, *self.others))

    def map_tensors(self, function: Callable[[Any], Any]) -> ForwardOutput:
        """Return a copy with a function applied to the tensors of all outputs."""
        return replace(
            self,
            values=function(self.values),
            boxes_BQ4=None if self.boxes_BQ4 is None else function(self.boxes_BQ4),
            others=tuple(output.map_tensors(function) for output in self.others),
        )

    def unflatten(self) -> Tensor:
        """Return the values with the axes of `shape`."""
        if self.shape is None or len(self.shape) < 4:
            return self.values
        return self.values.transpose(1, 2).reshape(self.shape)

    @property
    def rows(self) -> Tensor:
        """The values flattened to (R, V), with one row per position or example."""
        return self.values.flatten(0, -2)

    @property
    def vectors(self) -> Tensor:
        """The values as the matrix whose rows are compared by cosine similarity."""
        return self.rows if self.has_token_vectors else self.values.flatten(1)

    def get_example(self, index: int) -> Tensor:
        """Return one example's values as (N, V); N is 1 for per-example predictions."""
        values = self.values[index]
        return values[None] if values.dim() == 1 else values


def check_same_shape(reference: ForwardOutput, quantized: ForwardOutput) -> None:
    """Raise an `OutputShapeError` if quantization has changed the shape of an output."""
    if reference.kind == "words":  # lazy logits have the shape of the hidden states
        return
    if reference.values.shape != quantized.values.shape:
        raise OutputShapeError(
            f"quantization changes the shape of the output from {list(reference.values.shape)} to "
            f"{list(quantized.values.shape)}, so its values cannot be compared"
        )


@dataclass(frozen=True, slots=True)
class LazyLogitsOutput(ForwardOutput):
    """Language model output whose logits are computed lazily, one example at a time.

    The logits of a whole batch can take as much memory as the model.

    Args:
        head: Output head that maps the hidden states in `values` to logits.
        transform: The model's post-processing of the logits.
    """

    head: torch.nn.Linear = field(kw_only=True)
    transform: LogitTransform = field(default=IDENTITY_TRANSFORM, kw_only=True)

    def get_example(self, index: int) -> Tensor:
        """Return the logits (N, V) of one example."""
        with torch.inference_mode():
            return self.transform.apply_(self.head(self.values[index]))


class _HeadReached(Exception):
    """Ends a forward pass at the LM head. The argument is the input of the head.

    It is distinct from `StopForward`, which must propagate through a lazy forward pass.
    """


def find_lm_head(
    model: Any, forward: Callable[[ModelInputs], ForwardOutput], sample_inputs: ModelInputs
) -> tuple[nn.Linear, LogitTransform] | None:
    """Return the LM head and the transform that reproduce a model's logits, or None.

    Args:
        model: Transformers model that outputs vocabulary logits.
        forward: Full forward pass of the model.
        sample_inputs: Short example used to verify that the lazy logits are identical.
    """
    head = getattr(model, "get_output_embeddings", lambda: None)()
    if not isinstance(head, torch.nn.Linear):
        return None

    head_inputs: list[Tensor] = []
    with torch.inference_mode():
        with head.register_forward_pre_hook(lambda _, arguments: head_inputs.append(arguments[0])):
            logits = forward(sample_inputs).values
        if len(head_inputs) != 1:
            return None
        head_output = head(head_inputs[0])
        if head_output.shape != logits.shape:
            return None
        if torch.equal(head_output, logits):
            return head, IDENTITY_TRANSFORM
        transform = measure_logit_transform(head, lambda: forward(sample_inputs).values)
        if transform is None:
            return None
        is_equal = torch.allclose(transform.apply_(head_output), logits, rtol=1e-6, atol=0)
    return (head, transform) if is_equal else None


def make_lazy_logits_forward(
    forward: Callable[[ModelInputs], ForwardOutput], head: nn.Linear, transform: LogitTransform
) -> Callable[[ModelInputs], ForwardOutput]:
    """Wrap `forward` so that it stops before the LM head and returns lazy float32 logits."""

    def stop(_: nn.Module, arguments: tuple[Tensor, ...]) -> None:
        raise _HeadReached(arguments[0])

    def run_until_head(inputs: ModelInputs) -> ForwardOutput:
        try:
            with head.register_forward_pre_hook(stop):
                return forward(inputs)
        except _HeadReached as reached:
            return LazyLogitsOutput(
                "words", reached.args[0].float(), head=head, transform=transform
            )

    return run_until_head


def make_forward(model: nn.Module) -> Callable[[ModelInputs], ForwardOutput]:
    """Return a function from the arguments (B, ...) of a transformers model to its output.

    For image-text examples, the output has only the scored text positions.
    """
    accepted = read_signature(model.forward).parameters
    config = get_text_config(model)
    has_decoder = DECODER_INPUT_IDS_KEY in accepted
    needs_token_types = is_prefix_lm(model)
    vocab_size = int(getattr(config, "vocab_size", None) or 0)
    are_scores = (
        getattr(getattr(model, "config", None), "problem_type", None) in SCORE_PROBLEM_TYPES
    )

    def forward(inputs: ModelInputs) -> ForwardOutput:
        options: dict[str, Any] = {"use_cache": False} if "use_cache" in accepted else {}
        num_scored = int(inputs[SCORED_MASK_KEY][0].sum()) if SCORED_MASK_KEY in inputs else 0
        inputs = {name: value for name, value in inputs.items() if name != SCORED_MASK_KEY}
        if num_scored and "logits_to_keep" in accepted:
            options["logits_to_keep"] = num_scored
        if INPUT_IDS_KEY in inputs:
            if "attention_mask" in accepted:
                options["attention_mask"] = torch.ones_like(inputs[INPUT_IDS_KEY])
            if needs_token_types:  # otherwise each position would see the token that it predicts
                options["token_type_ids"] = torch.ones_like(inputs[INPUT_IDS_KEY])
            if has_decoder:
                options[DECODER_INPUT_IDS_KEY] = inputs[
                    INPUT_IDS_KEY
                ]  # overridden if the inputs include decoder tokens
        try:
            with _ensure_pad_token_id(config):
                result = model(**{**options, **inputs})
            is_text = INPUT_IDS_KEY in inputs or DECODER_INPUT_IDS_KEY in inputs
            output = _convert_output(result, vocab_size if is_text else None, are_scores=are_scores)
        except (IndexError, RuntimeError, TypeError, ValueError) as error:
            raise UserError(
                f"the model cannot run with only {' and '.join(inputs)} as input: "
                f"{summarize_error(error)}",
                "only text, image and audio models are supported",
            ) from error
        if num_scored and output.values.dim() == 3:
            return replace(output, values=output.values[:, -num_scored:])
        return output

    return forward


def run_on_device(
    forward: Callable[[ModelInputs], ForwardOutput], device: torch.device, dtype: str = "float32"
) -> Callable[[ModelInputs], ForwardOutput]:
    """Wrap a forward function so that it takes inputs from any device and returns float32."""

    def run(inputs: ModelInputs) -> ForwardOutput:
        if device.type != "cpu":
            inputs = {name: value.to(device) for name, value in inputs.items()}
        with autocast(dtype, device):
            output = forward(inputs)
        return output.map_tensors(Tensor.float)

    return run


@contextlib.contextmanager
def _ensure_pad_token_id(config: Any) -> Iterator[None]:
    """Set a dummy `pad_token_id`, which decoder classifiers need for batch sizes above 1."""
    is_missing = config is not None and getattr(config, "pad_token_id", 0) is None
    if is_missing:
        config.pad_token_id = -1
    try:
        yield
    finally:
        if is_missing:
            config.pad_token_id = None


def _convert_output(result: Any, vocab_size: int | None, *, are_scores: bool) -> ForwardOutput:
    """Extract the tensor to compare from a Transformers model output.

    Args:
        result: Output of the model's forward pass.
        vocab_size: Vocabulary size; None if the model does not output text.
        are_scores: Whether the logits are independent scores.
    """
    logits = getattr(result, "logits", None)
    if isinstance(logits, Tensor):
        logits = _flatten_spatial(logits)
        if are_scores or logits.shape[-1] == 1:  # a softmax over one class is constant
            return ForwardOutput("scores", logits)
        is_text = vocab_size is not None and logits.dim() == 3 and logits.shape[-1] >= vocab_size
        boxes = getattr(result, "pred_boxes", None)
        return ForwardOutput("words" if is_text else "classes", logits, boxes)
    if isinstance(getattr(result, "start_logits", None), Tensor):  # extractive question answering
        return ForwardOutput("classes", torch.stack([result.start_logits, result.end_logits], 1))
    for name in ("prediction_logits", "last_hidden_state"):
        values = getattr(result, name, None)
        if isinstance(values, Tensor):
            kind: OutputKind = "hidden states" if name == "last_hidden_state" else "words"
            return ForwardOutput(kind, _flatten_spatial(values), has_token_vectors=values.dim() < 4)
    raise TypeError(
        f"expected logits or hidden states in the model's {type(result).__name__} output"
    )


def _flatten_spatial(values: Tensor) -> Tensor:
    """Reshape feature maps (B, V, H, W) to (B, N, V); return other tensors unchanged."""
    return values.flatten(2).transpose(1, 2) if values.dim() == 4 else values
