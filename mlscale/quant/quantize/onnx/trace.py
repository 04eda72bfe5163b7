"""Export a module with `torch.onnx.export`, and check the float32 graph against PyTorch.

The exporter may make any axis of an input dynamic, except the channels and the size of images that
are equal in all batches. It fixes the axes that the module determines, such as features. It also
drops conditions on shapes, as in `if len(x) > 4`, so the graph is run on other shapes than the
traced one. If it fails there, only the first axis and those that vary in the data stay dynamic.
"""

from __future__ import annotations

import contextlib
import io
import linecache
import logging
import sys
import traceback
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import onnx_ir as ir
import torch
from torch import Tensor

from mlscale.core.errors import UserError, summarize_error
from mlscale.quant.equivalence import relative_error
from mlscale.quant.formatting import sanitize_for_display
from mlscale.quant.loading.sentence_model import Text
from mlscale.quant.quantize.onnx.graph import FloatGraph, simplify_graph
from mlscale.quant.quantize.onnx.heads import SentenceHead
from mlscale.quant.quantize.onnx.interface import ModuleInterface
from mlscale.quant.quantize.onnx.session import Session, SessionError

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds

    Axes = Mapping[str, set[int]]
    """Some axes of each input, by its name."""

OPSET_VERSION = 21
"""The first in which `QuantizeLinear` takes a scale for each token. ONNX Runtime 1.20 runs it."""
FLOAT_TOLERANCE = 1e-3
"""Maximum relative error of the float32 graph, as for the other formats."""
MAX_CHECKED_BATCHES = 3
MAX_CAUSE_LENGTH = 300
EXPORTER_PACKAGES = frozenset({"mlscale", "onnx", "onnx_ir", "onnxscript", "sympy", "torch"})
"""Their frames in a traceback are not the model's code."""


class TracedModel(NamedTuple):
    """The float32 graph, and the outcome of its check.

    Attributes:
        graph: The graph.
        checked: The inputs of the check, each with whether PyTorch's outputs are finite, by name.
        error: The largest relative error of an output.
    """

    graph: FloatGraph
    checked: list[tuple[Feeds, dict[str, bool]]]
    error: float


class GraphMismatchError(Exception):
    """The graph fails on some inputs, or computes something else than the original."""


def trace_model(
    interface: ModuleInterface, batches: Sequence[Feeds], alternative: str = "omit --format onnx"
) -> TracedModel:
    """Export a module, and check the graph on some of the batches and on resized ones.

    Args:
        interface: The module.
        batches: Its inputs.
        alternative: What a user can do instead, for the hint of an error.

    Raises:
        UserError: PyTorch cannot export the module, or the graph differs from it.
    """
    example = _select_example(interface, batches)
    varying = {
        name: {
            axis
            for axis in range(tensor.dim())
            if axis == 0 or len({batch[name].shape[axis : axis + 1] for batch in batches}) > 1
        }
        for name, tensor in example.items()
    }
    candidates = {
        name: varying[name] if tensor.dim() > 3 else set(range(tensor.dim()))
        for name, tensor in example.items()
    }
    for name in _list_state_inputs(interface, example):
        candidates[name].discard(2)
    name = _name_model(interface)
    problem = ""
    hint = f"change that part of forward(), or {alternative}"
    for axes in (candidates, varying) if candidates != varying else (varying,):
        with silence_exporter():
            graph = simplify_graph(_export(interface, example, axes, hint), interface)
        _name_axes(graph.model.graph, interface.takes_text)
        try:
            return _check_graph(graph, interface, example, batches)
        except GraphMismatchError as error:
            problem = str(error)
    raise UserError(f"the float32 ONNX graph of {name} is incorrect: {problem}", hint)


def check_sentence_outputs(
    traced: TracedModel, interface: ModuleInterface, head: SentenceHead, texts: Sequence[Text]
) -> TracedModel:
    """Check the graph against `encode` or `predict` of sentence-transformers, in every mode.

    Raises:
        UserError: The graph differs from the library.
    """
    session = Session.from_graph(traced.graph.model)
    errors = [traced.error]
    name = head.model.output_name
    for mode in head.model.modes:
        features = head.model.preprocess(texts, mode)
        feeds = {key: features.get(key, features["input_ids"] * 0) for key in interface.example}
        expected = head.model.encode(texts, mode)
        try:
            actual = head.select_rows(session.run(feeds), mode)
            joined = [{name: torch.cat([x.flatten() for x in rows])} for rows in (actual, expected)]
            errors.append(compare_outputs(*joined))
        except (SessionError, GraphMismatchError) as error:
            reason = sanitize_for_display(summarize_error(error), MAX_CAUSE_LENGTH)
            raise UserError(
                f"the float32 ONNX graph does not reproduce the {head.model.description} in the "
                f"mode {mode.name or 'default'!r}: {reason}",
                "omit --format onnx",
            ) from None
    return traced._replace(error=max(errors))


def _select_example(interface: ModuleInterface, batches: Sequence[Feeds]) -> Feeds:
    """Return a small batch with few axes of size 1, which the exporter would fix."""

    def rank(feeds: Feeds) -> tuple[int, int]:
        num_ones = sum(x.shape[1:].count(1) for x in feeds.values())
        return num_ones, sum(x.shape[1:].numel() for x in feeds.values())

    example = min(batches, key=rank)
    first = next(iter(example.values()))
    if first.shape[:1] == (1,) or interface.takes_text or first.dim() > 3:
        axes = {name: {0} for name, x in example.items() if x.shape[:1] == first.shape[:1]}
        resized = _resize(example, axes, 2)
        if _try_module(interface, resized) is not None:
            example = resized
    return _add_padding(example) if interface.takes_text else example


def _list_state_inputs(interface: ModuleInterface, example: Feeds) -> list[str]:
    """Return the inputs that are states of an LSTM or a GRU, whose size the exporter must know."""
    sizes = {x.hidden_size for x in interface.modules() if isinstance(x, torch.nn.RNNBase)}
    names: list[str] = []
    for size in sizes:
        axes = {name: {2} for name, x in example.items() if x.shape[2:] == (size,)}
        if axes and _try_module(interface, _resize(example, axes, size + 1)) is None:
            names += axes
    return names


def _name_model(interface: ModuleInterface) -> str:
    head = interface.head
    return (
        head.model.description if isinstance(head, SentenceHead) else type(interface.model).__name__
    )


def _resize(feeds: Feeds, axes: Axes, size: int) -> Feeds:
    """Truncate or repeat the inputs along some axes."""
    resized = dict(feeds)
    for name, indices in axes.items():
        for axis in indices:
            tensor = resized[name]
            resized[name] = tensor.index_select(axis, torch.arange(size) % tensor.shape[axis])
    return resized


def _add_padding(feeds: Feeds) -> Feeds:
    """Mask the end of the last text, since Transformers skips a mask that has only ones."""
    if "attention_mask" not in feeds:
        return feeds
    mask_BN = feeds["attention_mask"].clone()
    mask_BN[-1, mask_BN.shape[1] // 2 + 1 :] = 0
    return {**feeds, "attention_mask": mask_BN}


def _try_module(interface: ModuleInterface, feeds: Feeds) -> dict[str, Tensor] | None:
    try:
        return interface.run(feeds)
    except Exception:  # noqa: BLE001 - a module may reject a shape with any exception
        return None


@contextlib.contextmanager
def silence_exporter() -> Iterator[None]:
    """Hide its warnings about optional libraries, and the partial graphs that it prints."""
    level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        with (
            warnings.catch_warnings(action="ignore"),
            contextlib.redirect_stdout(io.StringIO()),
            contextlib.redirect_stderr(io.StringIO()),
        ):
            yield
    finally:
        logging.disable(level)


def _export(interface: ModuleInterface, example: Feeds, axes: Axes, hint: str) -> ir.Model:
    shapes = tuple(dict.fromkeys(sorted(axes[name]), torch.export.Dim.AUTO) for name in example)
    try:
        program = torch.onnx.export(
            interface,
            tuple(tensor.clone() for tensor in example.values()),
            input_names=list(example),
            output_names=interface.output_names,
            dynamic_shapes=(shapes,),
            opset_version=OPSET_VERSION,
            dynamo=True,
            optimize=False,  # it would lose the names of the weights
            verbose=False,
        )
    except Exception as error:  # noqa: BLE001 - the exporter runs the user's code
        cause: BaseException = error
        location = _locate_in_model(cause)
        while cause.__cause__ is not None:  # the outer errors only name the exporter's step
            cause = cause.__cause__
            location = _locate_in_model(cause) or location
        raise UserError(
            f"torch.onnx.export cannot export {_name_model(interface)}: "
            f"{sanitize_for_display(summarize_error(cause), MAX_CAUSE_LENGTH)}",
            f"it failed at {location}; {hint}" if location else hint,
        ) from None
    assert program is not None  # noqa: S101 - only the earlier exporter returns None
    model: ir.Model = program.model
    return model


def _locate_in_model(error: BaseException) -> str:
    """Return the last line of the model's code in a traceback, also in a library; "" if none."""
    for frame, number in reversed(list(traceback.walk_tb(error.__traceback__))):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        path = frame.f_code.co_filename
        is_generated = path.startswith("<")
        if not (is_generated or package in EXPORTER_PACKAGES or package in sys.stdlib_module_names):
            line = sanitize_for_display(linecache.getline(path, number).strip(), MAX_CAUSE_LENGTH)
            return f"{path}:{number}, `{line}`" if line else f"{path}:{number}"
    return ""


def _list_dynamic_axes(graph: ir.Graph) -> Iterator[tuple[str, int, str]]:
    """Yield the input's name, the index and the symbol of each dynamic axis."""
    for value in graph.inputs:
        for axis, size in enumerate(value.shape or ()):
            if not isinstance(size, int):
                yield str(value.name), axis, str(size)


def _name_axes(graph: ir.Graph, takes_text: bool) -> None:
    """Replace symbols such as "s77" in the inputs and outputs, and drop the inferred shapes."""
    names: dict[str, str] = {}
    for name, axis, symbol in _list_dynamic_axes(graph):
        label = "sequence" if takes_text and axis else f"{name}_dim_{axis}"
        is_batch = axis == 0 and (takes_text or "batch" not in names.values())
        names.setdefault(symbol, "batch" if is_batch else label)
    for value in (*graph.inputs, *(output for node in graph for output in node.outputs)):
        if value.shape is not None:
            value.shape = ir.Shape(
                [size if isinstance(size, int) else names.get(str(size)) for size in value.shape]
            )


def _vary_shapes(graph: ir.Graph, example: Feeds) -> Iterator[Feeds]:
    """Yield the example with a smaller and a larger size of each dynamic axis."""
    # Axes of equal size may have to stay equal, although the exporter does not know that.
    groups: dict[tuple[int, int], dict[str, set[int]]] = {}
    keys: dict[str, tuple[int, int]] = {}
    for name, axis, symbol in _list_dynamic_axes(graph):
        key = keys.setdefault(symbol, (axis, example[name].shape[axis]))
        groups.setdefault(key, {}).setdefault(name, set()).add(axis)
    for (axis, size), axes in groups.items():
        for other in (1 if axis == 0 else size // 2 + 1, size + 1 + 2 * (axis == 0)):
            yield _resize(example, axes, other)


def _check_graph(
    graph: FloatGraph, interface: ModuleInterface, example: Feeds, batches: Sequence[Feeds]
) -> TracedModel:
    by_shape = {format_shapes(feeds): feeds for feeds in batches}
    real = sorted(by_shape.values(), key=lambda feeds: sum(x.numel() for x in feeds.values()))
    if len(real) > MAX_CHECKED_BATCHES:
        real = [real[0], real[len(real) // 2], real[-1]]
    checked = []
    errors = []
    feeds = example
    try:
        session = Session.from_graph(graph.model)
        for feeds in (example, *real, *_vary_shapes(graph.model.graph, example)):
            if (expected := _try_module(interface, feeds)) is not None:
                errors.append(compare_outputs(session.run(feeds), expected))
                checked.append((feeds, {n: bool(x.isfinite().all()) for n, x in expected.items()}))
    except (SessionError, GraphMismatchError) as error:
        reason = sanitize_for_display(summarize_error(error), MAX_CAUSE_LENGTH)
        raise GraphMismatchError(f"for {format_shapes(feeds)}, {reason}") from None
    return TracedModel(graph, checked, max(errors))


def format_shapes(feeds: Feeds) -> str:
    """Describe a batch, e.g. "x [2, 8], mask [2]"."""
    return ", ".join(f"{name} {list(tensor.shape)}" for name, tensor in feeds.items())


def compare_outputs(actual: Mapping[str, Tensor], expected: Mapping[str, Tensor]) -> float:
    """Return the largest relative error of an output, or raise a `GraphMismatchError`."""
    errors = [0.0]
    for name, tensor in expected.items():
        if actual[name].shape != tensor.shape:
            raise GraphMismatchError(
                f"{name} has the shape {list(actual[name].shape)} instead of {list(tensor.shape)}"
            )
        # Outputs for padding can be NaN, and masked logits infinite.
        is_finite = tensor.isfinite()
        errors.append(relative_error(actual[name][is_finite].float(), tensor[is_finite].float()))
        if not errors[-1] <= FLOAT_TOLERANCE:
            raise GraphMismatchError(f"{name} differs from the original's by {errors[-1]:.2g}")
    return max(errors)
