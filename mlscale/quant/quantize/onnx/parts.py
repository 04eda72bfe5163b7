"""Run many variants of a graph that each differ in one layer, without a whole session for each.

Building a session takes time in proportion to its graph. So the graph is cut into consecutive
parts of a few layers, which each get a session once. A variant replaces only the parts that call
its layer, and does not run the parts before them again.
"""

from __future__ import annotations

import copy
import functools
import hashlib
import itertools
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any

import onnx_ir as ir

from mlscale.quant.quantize.onnx.graph import FloatGraph, get_only_consumer
from mlscale.quant.quantize.onnx.session import Session

type Arrays = dict[str, Any]
MAX_CACHED_BYTES = 10**9
"""Batches whose values do not fit run from the start of the graph for every layer."""
LAYER_CALLS_PER_PART = 6
"""Smaller parts are built sooner, but each one has its own threads, and adds time to every run."""
TRANSFERABLE_TYPES = {
    "tensor(float)": ir.DataType.FLOAT,
    **{
        f"tensor({name})": ir.DataType[name.upper()]
        for name in ("double", "float16", "bool", "uint8", "int8", "int32", "int64")
    },
}
"""The types of the values that can pass between two parts, by their names in ONNX Runtime."""


class SplitGraph:
    """A float32 graph as a chain of sessions.

    Args:
        graph: The graph, which is not changed.
        whole: A session with the same inputs and outputs, which describes them.
    """

    def __init__(self, graph: FloatGraph, whole: Session) -> None:
        self._graph = graph = replace(graph, model=graph.model.clone())
        self._whole = whole
        self._nodes = list(graph.model.graph)
        positions = {
            inner: index for index, node in enumerate(self._nodes) for inner in _iter_nested(node)
        }
        self._last_uses = {
            value: index
            for inner, index in positions.items()
            for value in inner.inputs
            if value is not None
        }
        # The first and the last position of each call of a layer. Quantization also rewrites the
        # bias or the ReLU that follows it.
        self._calls: dict[str, list[tuple[int, int]]] = {}
        for layer in graph.find_layers():
            for node in layer.nodes:
                last = get_only_consumer(node.outputs[0]) or node
                for name in layer.names:
                    self._calls.setdefault(name, []).append((positions[node], positions[last]))
        self._ranges = list(itertools.pairwise(self._choose_cuts()))
        self._sessions = [_open(self._extract(*bounds).model) for bounds in self._ranges]
        self._prefixes = _Prefixes(self._sessions, whole.output_names)

    def open_variant(
        self, name: str, rewrite: Callable[[set[str], FloatGraph], ir.Model]
    ) -> Session:
        """Return a session in which `rewrite({name}, part)` replaces the part that has a layer."""
        first = min(start for start, _ in self._calls[name])
        last = max(end for _, end in self._calls[name])
        before = sum(stop <= first for _, stop in self._ranges)
        after = sum(start <= last for start, _ in self._ranges)
        part = self._extract(self._ranges[before][0], self._ranges[after - 1][1])
        sessions = [_open(rewrite({name}, part)), *self._sessions[after:]]
        prefix = functools.partial(self._prefixes.run, num_parts=before)
        variant = copy.copy(self._whole)
        variant.runtime = _Chain(prefix, sessions, self._whole)
        return variant

    def _choose_cuts(self) -> list[int]:
        """Return the position of the first node of each part, and the number of nodes."""
        calls = dict(itertools.chain(*self._calls.values()))
        opaque = self._infer_types()
        cuts = [0]
        num_calls = 0
        joined_until = -1
        for index, node in enumerate(self._nodes):
            if index in calls and num_calls >= LAYER_CALLS_PER_PART and index > joined_until:
                cuts.append(index)
                num_calls = 0
            if index in calls:
                num_calls += 1
            ends = (self._last_uses.get(value, index) for value in node.outputs if value in opaque)
            joined_until = max(joined_until, calls.get(index, index), *ends)
        return [*cuts, len(self._nodes)]

    def _infer_types(self) -> set[ir.Value]:
        """Set the type of each value that can pass between parts, and return the other values.

        Unlike onnx, ONNX Runtime also knows the results of its own operators.
        """
        values = {str(x.name): x for node in self._nodes for x in node.outputs if x.uses()}
        opaque = set()
        for output in Session.from_graph(self._graph.model, list(values)).runtime.get_outputs():
            if output.name in values and output.type in TRANSFERABLE_TYPES:
                values[output.name].dtype = TRANSFERABLE_TYPES[output.type]
            elif output.name in values:  # e.g. a sequence
                opaque.add(values[output.name])
        return opaque

    def _extract(self, start: int, stop: int) -> FloatGraph:
        """Return a copy of some consecutive nodes, whose outputs are the values needed later."""
        model = self._graph.model
        nodes = self._nodes[start:stop]
        results = dict.fromkeys(value for node in nodes for value in node.outputs)
        outputs = [x for x in results if x.is_graph_output() or self._last_uses.get(x, 0) >= stop]
        if stop == len(self._nodes):
            outputs += [value for value in model.graph.outputs if value.is_initializer()]
        used = (x for node in nodes for inner in _iter_nested(node) for x in inner.inputs)
        sources = [
            value
            for value in dict.fromkeys([*used, *outputs])
            if value is not None and value.graph is model.graph and value not in results
        ]
        view = ir.GraphView(
            [value for value in sources if not value.is_initializer()],
            outputs,
            nodes=nodes,
            initializers=[value for value in sources if value.is_initializer()],
            opset_imports=model.opset_imports,
            name="part",
        )
        return replace(self._graph, model=ir.Model(view.clone(), ir_version=model.ir_version))


class _Prefixes:
    """Runs the unchanged parts before a layer, continuing from where each batch last stopped."""

    def __init__(self, sessions: Sequence[Session], output_names: Collection[str]) -> None:
        self._sessions = sessions
        self._last_readers = {
            name: index for index, session in enumerate(sessions) for name in session.input_shapes
        } | dict.fromkeys(output_names, len(sessions))
        self._cached: dict[bytes, tuple[int, Arrays]] = {}
        self._num_bytes = 0

    def run(self, feeds: Arrays, num_parts: int) -> Arrays:
        """Return the values that are still needed after the first parts."""
        digest = hashlib.sha256()
        for name, array in feeds.items():
            digest.update(f"{name} {array.shape}".encode() + array.tobytes())
        key = digest.digest()
        num_done, values = self._cached.pop(key, (0, {}))
        self._num_bytes -= _count_bytes(values)
        if num_done > num_parts:
            num_done, values = 0, {}
        for index in range(num_done, num_parts):
            values = values | _run(self._sessions[index], feeds | values)
            values = {name: x for name, x in values.items() if self._last_readers[name] > index}
        if self._num_bytes + _count_bytes(values) <= MAX_CACHED_BYTES:
            self._cached[key] = (num_parts, values)
            self._num_bytes += _count_bytes(values)
        return feeds | values


class _Chain:
    """Runs some sessions after a prefix, with the methods of one `InferenceSession`."""

    def __init__(
        self, prefix: Callable[[Arrays], Arrays], sessions: Sequence[Session], whole: Session
    ) -> None:
        self._prefix = prefix
        self._sessions = sessions
        self._output_names = whole.output_names
        self.get_inputs = whole.runtime.get_inputs
        self.get_outputs = whole.runtime.get_outputs
        self.get_modelmeta = whole.runtime.get_modelmeta
        last_readers = {name: session for session in sessions for name in session.input_shapes}
        self._expired: dict[Session, list[str]] = {}
        for name, session in last_readers.items():
            if name not in self._output_names:
                self._expired.setdefault(session, []).append(name)

    def run(self, output_names: Sequence[str] | None, feeds: Arrays) -> list[Any]:
        values = self._prefix(feeds)
        for session in self._sessions:
            values.update(_run(session, values))
            for name in self._expired.get(session, ()):
                del values[name]
        return [values[name] for name in output_names or self._output_names]


def _run(session: Session, values: Arrays) -> Arrays:
    inputs = {name: values[name] for name in session.input_shapes}
    outputs = session.runtime.run(session.output_names, inputs)
    return dict(zip(session.output_names, outputs, strict=True))


def _count_bytes(values: Arrays) -> int:
    return sum(getattr(value, "nbytes", 0) for value in values.values())  # an output may be a list


def _open(model: ir.Model) -> Session:
    return Session.from_graph(model, is_part=True)


def _iter_nested(node: ir.Node) -> Iterator[ir.Node]:
    """Yield a node, and those in the bodies of a loop or a condition."""
    yield node
    for attribute in node.attributes.values():
        if attribute.type == ir.AttributeType.GRAPH:
            yield from attribute.as_graph().all_nodes()
