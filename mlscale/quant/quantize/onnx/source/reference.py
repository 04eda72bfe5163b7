"""Compare a converted or quantized graph with the original file, both in ONNX Runtime."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import onnx_ir as ir
import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.calibration.examples import BATCH_INDEX_KEY, ModelInputs
from mlscale.quant.custom.batches import UserBatches
from mlscale.quant.custom.forward import inspect_module_output
from mlscale.quant.formatting import format_name_list, sanitize_for_display
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.options import ModelOutput
from mlscale.quant.quantize.onnx.session import Session, SessionError
from mlscale.quant.quantize.onnx.source.arrays import get_sizes, is_numeric
from mlscale.quant.quantize.onnx.source.options import ONNX_CHECKPOINT_KIND
from mlscale.quant.quantize.onnx.source.read import OnnxFile, OnnxModel
from mlscale.quant.quantize.onnx.trace import (
    MAX_CAUSE_LENGTH,
    MAX_CHECKED_BATCHES,
    GraphMismatchError,
    TracedModel,
    compare_outputs,
    format_shapes,
)

if TYPE_CHECKING:
    from mlscale.quant.analysis.forward import ForwardOutput
    from mlscale.quant.quantize.onnx.session import Feeds

UNSTABLE_OPERATORS = ("NonMaxSuppression", "TopK", "Random", "Bernoulli", "Multinomial")
"""Prefixes of the operators whose results are random, or change their order with any rounding."""
MAX_CHANGED_INTEGERS = 0.01
"""The fraction of an integer output that float32 rounding may change, as in a segmentation mask."""
MAX_CACHED_OUTPUT_BYTES = 2**21
GENERATED_BATCH_SIZE = 2
GENERATED_LENGTH = 32


class OnnxGraph(nn.Module):
    """A graph as a module that returns a dict of tensors, with the methods of its session.

    Attributes:
        is_sequence_classifier: Whether it makes one prediction for a whole text.
    """

    def __init__(self, session: Session) -> None:
        super().__init__()
        self.session = session
        self.is_sequence_classifier = False
        self.run = session.runtime.run
        self.get_inputs = session.runtime.get_inputs
        self.get_outputs = session.runtime.get_outputs
        self.get_modelmeta = session.runtime.get_modelmeta

    def can_generate(self) -> bool:
        """Return False, as a Transformers encoder does."""
        return False

    def forward(self, /, *args: Any, **kwargs: Any) -> dict[str, Tensor]:
        """Run the graph on tensors or arrays, in the order of its inputs or under their names.

        Raises:
            UserError: The graph does not take these arguments.
        """
        names = list(self.session.input_shapes)
        given = dict(zip(names, args, strict=False)) | kwargs
        if len(args) + len(kwargs) != len(names) or given.keys() != set(names):
            raise UserError(f"the ONNX model takes exactly these inputs: {', '.join(names)}")
        feeds = {name: torch.as_tensor(value) for name, value in given.items()}
        try:
            return self.session.run(feeds)
        except SessionError as error:
            reason = sanitize_for_display(summarize_error(error), MAX_CAUSE_LENGTH)
            raise UserError(f"ONNX Runtime cannot run {format_shapes(feeds)}: {reason}") from None


class Graph(OnnxGraph):
    """Returns only what can be compared: no unstable outputs, and no padded positions."""

    def __init__(self, session: Session, unstable: Sequence[str]) -> None:
        super().__init__(session)
        self._unstable = unstable
        self._ragged = {
            output.name
            for output in self.get_outputs()
            if len(output.shape) != 2 or not isinstance(output.shape[1], int)
        }

    def forward(self, /, *args: Any, **kwargs: Any) -> dict[str, Tensor]:
        """Run the graph on its inputs by name."""
        outputs = {n: x for n, x in super().forward(**kwargs).items() if n not in self._unstable}
        mask_BN = kwargs.get("attention_mask")
        if mask_BN is None or mask_BN.dim() != 2 or mask_BN.all():
            return outputs
        return {
            name: x[mask_BN != 0][None]
            if name in self._ragged and x.shape[:2] == mask_BN.shape
            else x
            for name, x in outputs.items()
        }


class Reference:
    """Measures the error of graphs on the user's examples.

    Args:
        file: The original.
        examples: Any of the user's batches, which all selections share. There may be none.
        model_output: The value of `--model-output`.
        run: Receives notes.

    Attributes:
        obstacle: Why no error can be measured, or "".
        kind: The kind of the output, if there are examples.
    """

    def __init__(
        self, file: OnnxModel, examples: UserBatches, model_output: ModelOutput, run: Run
    ) -> None:
        self._unstable = list_unstable_outputs(file.model.graph)
        self._file = file
        self._outputs: dict[int, ForwardOutput] = {}
        self.obstacle = ""
        if not examples.inputs:
            self.obstacle = "there are no examples; pass --text, --images or --inputs"
            return
        original = Graph(file.session, self._unstable)
        forward = inspect_module_output(
            original, examples, model_output, run, allows_detections=True
        )
        numeric = file.session.run(examples.get_call(examples.inputs[0]).kwargs)
        if others := [name for name in file.session.output_names if name not in numeric]:
            run.note(f"strings and sequences are not compared: {format_name_list(others)}")
        self._bind = forward.bind
        self.kind = forward.bind(original)(examples.inputs[0]).kind
        if not forward.is_comparable:
            problem = "are random or sorted by score" if self._unstable else "are not numbers"
            self.obstacle = f"the outputs {problem}; --task FILE.py:FUNCTION can score them"

    def bind(self, session: Session) -> Callable[[ModelInputs], ForwardOutput]:
        """Return the function that runs a graph on one of the user's batches."""
        graph = Graph(session, self._unstable)
        return lambda inputs: self._bind(graph)(inputs)

    def compare(self, session: Session, examples: UserBatches) -> ModelComparison:
        """Compare a graph with the original on one or more batches.

        Raises:
            OutputShapeError: Their outputs have different shapes.
        """
        original, other = map(self.bind, (self._file.session, session))
        comparison = ModelComparison(self.kind)
        for batch in examples.batches(1):
            key = int(batch.inputs[BATCH_INDEX_KEY])
            expected = self._outputs.get(key) or original(batch.inputs)
            if expected.num_bytes <= MAX_CACHED_OUTPUT_BYTES:
                self._outputs[key] = expected
            comparison.add(batch, expected, other(batch.inputs))
        return comparison


def wrap_as_checkpoint(file: OnnxModel) -> Checkpoint:
    """Return a file in the form that the loaders of examples and tasks take."""
    model = OnnxGraph(file.session)
    model.is_sequence_classifier = file.is_per_example
    return Checkpoint(
        path=file.path,
        kind=ONNX_CHECKPOINT_KIND,
        family=None,
        model=model,
        state={},
        config=None,
        tokenizer=None,
        why_no_model="",
        weights_note="",
        notes=(),
    )


def note_unstable_outputs(file: OnnxModel, run: Run) -> None:
    """Name the outputs that cannot be compared value by value."""
    if unstable := list_unstable_outputs(file.model.graph):
        run.note(
            "these outputs are random or sorted by score, so their values are not compared with "
            f"the original's: {format_name_list(unstable)}"
        )


def list_unstable_outputs(graph: ir.Graph) -> list[str]:
    """Return the outputs that depend on one of `UNSTABLE_OPERATORS`."""
    unstable: set[ir.Value] = set()
    for node in graph:
        bodies = (
            x.as_graph() for x in node.attributes.values() if x.type == ir.AttributeType.GRAPH
        )
        parts = [node, *(part for body in bodies for part in body.all_nodes())]
        if any(
            part.op_type.startswith(UNSTABLE_OPERATORS) or not unstable.isdisjoint(part.inputs)
            for part in parts
        ):
            unstable.update(node.outputs)
    return [str(value.name) for value in graph.outputs if value in unstable]


def check_conversion(file: OnnxFile, examples: Sequence[Feeds], run: Run) -> TracedModel:
    """Check the float32 graph against the file, on some examples and on generated inputs.

    Raises:
        UserError: The file does not run on the examples, or the two differ.
    """
    run.reporter.progress(0, None, "checking the float32 graph")
    unstable = list_unstable_outputs(file.graph.model.graph)
    cases = [(x, OnnxGraph(file.session)(**x)) for x in examples[:MAX_CHECKED_BATCHES]]
    for feeds in _generate_feeds(file.inputs):
        with contextlib.suppress(SessionError):  # most graphs constrain their inputs further
            cases.append((feeds, file.session.run(feeds)))
            break
    errors = [0.0]
    try:
        session = Session.from_graph(file.graph.model)
        for feeds, outputs in cases:
            actual = session.run(feeds)
            expected = {name: x for name, x in outputs.items() if name not in unstable}
            errors.append(compare_outputs(actual, _drop_similar_integers(actual, expected)))
    except (SessionError, GraphMismatchError) as error:
        reason = sanitize_for_display(summarize_error(error), MAX_CAUSE_LENGTH)
        raise UserError(
            f"the graph that was converted from {file.path} does not reproduce it: {reason}",
            "export the model again with a newer opset",
        ) from None
    if cases:
        note_unstable_outputs(file, run)
    checked = [(x, {n: bool(y.isfinite().all()) for n, y in ys.items()}) for x, ys in cases]
    return TracedModel(file.graph, checked, max(errors))


def _drop_similar_integers(actual: Feeds, expected: Feeds) -> dict[str, Tensor]:
    return {
        name: x
        for name, x in expected.items()
        if x.is_floating_point()
        or x.shape != actual[name].shape
        or (x != actual[name]).sum() > MAX_CHANGED_INTEGERS * x.numel()
    }


def _generate_feeds(inputs: Sequence[ir.Value]) -> Iterator[Feeds]:
    """Yield random floats and constant integers, in some shapes that the graph may accept."""
    if not all(is_numeric(value) and value.shape is not None for value in inputs):
        return
    rng = np.random.default_rng(0)
    for batch_size, integer in ((GENERATED_BATCH_SIZE, 1), (1, 1), (1, 0)):
        feeds = {}
        for value in inputs:
            shape = [
                size if size is not None else GENERATED_LENGTH if axis else batch_size
                for axis, size in enumerate(get_sizes(value))
            ]
            dtype = (value.dtype or ir.DataType.FLOAT).numpy()
            array = rng.random(shape) if dtype.kind == "f" else np.full(shape, integer)
            feeds[str(value.name)] = torch.from_numpy(np.asarray(array, dtype))
        yield feeds
