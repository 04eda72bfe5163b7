"""Read an ONNX file, and reject it before any work if it cannot be quantized.

A file is valid if ONNX Runtime loads it. `onnx.checker` would also reject files that are in use,
such as those of ONNX Runtime's optimizer, which has operators of its own in the standard domain.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import onnx
import onnx_ir as ir
from onnx_ir.passes.common import NameFixPass

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.inputs.recorder import track_inputs
from mlscale.core.resources.allocations import Allocation, format_bytes
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.run import Run
from mlscale.quant.formatting import sanitize_for_display
from mlscale.quant.quantize.onnx.convert import MAX_FILE_BYTES
from mlscale.quant.quantize.onnx.graph import FloatGraph, read_weight
from mlscale.quant.quantize.onnx.session import Session, SessionError, onnxruntime
from mlscale.quant.quantize.onnx.source.normalize import normalize_graph
from mlscale.quant.quantize.onnx.trace import MAX_CAUSE_LENGTH, silence_exporter
from mlscale.quant.quantize.results import InputSize

QUANTIZED_OPERATOR_PATTERN = re.compile(r"[Qq]uantize|Integer|NBits|Bnb4|^Q[A-Z]")
"""Matches e.g. DequantizeLinear, MatMulInteger, MatMulNBits, QLinearConv and QAttention."""
NUM_WEIGHT_COPIES = 3
"""The file's own weights, those of the converted graph, and those of the original's session."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OnnxModel:
    """An ONNX file that ONNX Runtime runs.

    Args:
        files: The file, followed by its external data.
        session: The unchanged file in ONNX Runtime.
        model: Its graph, or an equivalent one.
        size: The sizes of the file and of its weights.
        map_types: The serialized types that the outputs of `model` lack, by their index.
    """

    files: list[Path]
    session: Session
    model: ir.Model
    size: InputSize
    map_types: dict[int, bytes]

    @property
    def path(self) -> Path:
        """The file that the user named."""
        return self.files[0]

    @property
    def inputs(self) -> list[ir.Value]:
        """The inputs without a default."""
        return [value for value in self.model.graph.inputs if not value.is_initializer()]

    @property
    def is_per_example(self) -> bool:
        """Whether the graph makes one prediction for each example, as a classifier does."""
        return all(len(output.shape) <= 2 for output in self.session.runtime.get_outputs())


@dataclass(frozen=True, slots=True, kw_only=True)
class OnnxFile(OnnxModel):
    """An ONNX file that can be quantized.

    Args:
        graph: The graph for the quantizer, with the same inputs, outputs and metadata.
        aliases: The layers of `graph` that each node or weight of the file belongs to, if any.
    """

    graph: FloatGraph
    aliases: dict[str, list[str]]

    def restore_types(self, content: bytes) -> bytes:
        """Give the outputs of a serialized copy of `graph` the types that it lacks."""
        if not self.map_types:
            return content
        model = onnx.load_from_string(content)
        for index, serialized in self.map_types.items():
            model.graph.output[index].type.ParseFromString(serialized)
        return bytes(model.SerializeToString())


def read_onnx_file(path: Path, run: Run) -> OnnxFile:
    """Check a file, open it in ONNX Runtime, and convert its graph.

    Raises:
        UserError: The file is invalid, quantized or too large, or has no float32 layer.
    """
    file = open_onnx_file(path, run, check=_check_contents)
    tensors = list(_iter_tensors(file.model))
    try:
        with silence_exporter():
            graph, aliases = normalize_graph(file.model)
    except Exception as error:  # noqa: BLE001 - the converter has many error types
        hint = "export the model again with a newer opset"
        raise _make_error(f"cannot convert the graph of {path}", error, hint) from None
    _check_layers(path, graph, tensors)
    return OnnxFile(
        files=file.files,
        session=file.session,
        model=graph.model,
        size=file.size,
        map_types=file.map_types,
        graph=graph,
        aliases=aliases,
    )


def open_onnx_file(
    path: Path,
    run: Run,
    check: Callable[[Path, ir.Model, list[ir.TensorProtocol]], None] | None = None,
) -> OnnxModel:
    """Open any file in ONNX Runtime, after `check` has seen its graph without external data.

    Raises:
        UserError: The file is invalid, or does not fit in memory.
    """
    run.reporter.progress(0, None, f"reading {path.name}")
    onnxruntime.set_seed(0)  # random operators would otherwise make calibration irreproducible
    with silence_exporter():
        try:
            proto = onnx.load(path, format="protobuf", load_external_data=False)
            map_types = _remove_map_types(proto.graph)
            model = ir.from_proto(proto)
            tensors = list(_iter_tensors(model))
            num_bytes = sum(tensor.nbytes for tensor in tensors)
        except Exception as error:  # noqa: BLE001 - protobuf and onnx_ir have many error types
            raise _make_error(f"{path} is not a valid ONNX file", error) from None
        if check is not None:
            check(path, model, tensors)
        allocation = Allocation(f"the weights of {path}", NUM_WEIGHT_COPIES * num_bytes, ())
        check_sizes(run.config, lambda _: [allocation])
        locations = (x.location for x in tensors if isinstance(x, ir.ExternalTensor))
        files = [path, *(path.parent / name for name in dict.fromkeys(locations))]
        if files[1:]:
            model = _load_external_data(path, proto)
        track_inputs(files)
        session = _open_original(path, model)
    num_weights = sum(tensor.size for tensor in tensors if tensor.dtype.is_floating_point())
    num_file_bytes = sum(file.stat().st_size for file in files)
    size = InputSize(num_weights, num_bytes, num_file_bytes, num_file_bytes)
    return OnnxModel(files=files, session=session, model=model, size=size, map_types=map_types)


def _make_error(problem: str, error: BaseException, hint: str | None = None) -> UserError:
    while error.__cause__ is not None:  # the outer errors only name a step
        error = error.__cause__
    reason = sanitize_for_display(summarize_error(error), MAX_CAUSE_LENGTH)
    return UserError(f"{problem}: {reason}", hint or "download or export it again")


def _remove_map_types(graph: onnx.GraphProto) -> dict[int, bytes]:
    """onnx_ir has no type for the dicts of probabilities that scikit-learn's classifiers return."""
    graph.ClearField("value_info")
    types = {}
    for index, value in enumerate(graph.output):
        if value.type.sequence_type.elem_type.HasField("map_type"):
            types[index] = value.type.SerializeToString()
            value.ClearField("type")
    return types


def _iter_tensors(model: ir.Model) -> Iterator[ir.TensorProtocol]:
    """Yield the initializers and the constants, also of subgraphs."""
    for graph in model.graphs():
        yield from (x.const_value for x in graph.initializers.values() if x.const_value is not None)
    for node in _iter_nodes(model):
        attributes = (x for x in node.attributes.values() if not x.is_ref())
        yield from (x.as_tensor() for x in attributes if x.type == ir.AttributeType.TENSOR)


def _iter_nodes(model: ir.Model) -> Iterator[ir.Node]:
    yield from model.graph.all_nodes()
    for function in model.functions.values():
        yield from function.all_nodes()


def _check_contents(path: Path, model: ir.Model, tensors: list[ir.TensorProtocol]) -> None:
    """Run the checks that need no values of weights."""
    operators = (node.op_type for node in _iter_nodes(model))
    evidence = [f"the operator {x}" for x in operators if QUANTIZED_OPERATOR_PATTERN.search(x)]
    if any(x.dtype == ir.DataType.INT8 and len(x.shape) > 1 for x in tensors):
        evidence.append("int8 weights")
    if evidence:
        raise UserError(
            f"{path} is already quantized: it has {sanitize_for_display(evidence[0])}",
            "pass the float32 file, or measure this one with `mlscale quant diff ORIGINAL FILE`",
        )
    num_bytes = sum(x.size if len(x.shape) > 1 else x.nbytes for x in tensors)
    if num_bytes > MAX_FILE_BYTES:
        raise UserError(
            f"{path} is too large: it takes {format_bytes(num_bytes)} in int8, but an ONNX file "
            "holds 2 GiB",
            "quantize the PyTorch model to another format",
        )


def _load_external_data(path: Path, proto: onnx.ModelProto) -> ir.Model:
    try:
        onnx.load_external_data_for_model(proto, str(path.absolute().parent))
    except (OSError, ValueError, onnx.checker.ValidationError) as error:
        hint = "its data files must be in its directory, complete, and not links"
        raise _make_error(f"cannot read the external data of {path}", error, hint) from None
    return ir.from_proto(proto)


def _open_original(path: Path, model: ir.Model) -> Session:
    names = [node.name for node in model.graph if node.name]
    try:
        if len(set(names)) == len(names):
            return Session(path)
        renamed = model.clone()  # ONNX allows equal names of nodes, but ONNX Runtime does not
        NameFixPass()(renamed)
        return Session.from_graph(renamed)
    except (SessionError, ValueError, ir.passes.PassError) as error:
        hint = f"the file must run on the CPU in onnxruntime {Session.version}"
        raise _make_error(f"ONNX Runtime cannot load {path}", error, hint) from None


def _check_layers(path: Path, graph: FloatGraph, tensors: list[ir.TensorProtocol]) -> None:
    layers = graph.find_layers()
    largest = max(tensors, key=lambda tensor: tensor.size, default=None)
    dtype = ir.DataType.FLOAT if largest is None else largest.dtype
    if not layers and dtype.is_floating_point() and dtype != ir.DataType.FLOAT:
        raise UserError(f"{path} has {dtype.numpy()} weights", "export the model in float32")
    if not layers:
        raise UserError(
            f"{path} has no layer to quantize: no MatMul, Gemm, Conv or Gather has float32 weights",
            "if ONNX Runtime has optimized the graph, pass the plain export",
        )
    for layer in layers:
        if not read_weight(layer).isfinite().all():
            raise UserError(
                f"{path} has NaN or infinite weights in {sanitize_for_display(layer.names[0])}",
                "check the model for divergence",
            )
