"""Run graphs in ONNX Runtime, on the CPU and without its telemetry."""

from __future__ import annotations

import importlib
import os
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import onnx
import onnx_ir as ir
import torch
from torch import Tensor

from mlscale.core.system.files import translate_write_errors

if TYPE_CHECKING:
    Feeds = Mapping[str, Tensor]
    """The inputs of a graph by name."""

# The official builds send usage data to Microsoft, unless this is set before they are loaded.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
onnxruntime: Any = importlib.import_module("onnxruntime")

FATAL_LOG_LEVEL = 4
"""ONNX Runtime would otherwise print each error that it also raises."""
MAX_INLINE_BYTES = 4096
"""Shape inference reads small constants, so they must be part of the graph."""


class SessionError(Exception):
    """ONNX Runtime cannot load or run a graph. Its own errors have no common base class."""


class Session:
    """A serialized model in ONNX Runtime, with as many threads as PyTorch has.

    Args:
        model: The contents of an ONNX file, or its path.
        weights: The initializers that the model marks as external.
        optimized_path: Where to save the graph after ONNX Runtime has fused its operators.
        is_part: Whether it is one of many sessions that run in turn, so that it must hold neither
            the processor nor the memory of its activations between two runs.

    Attributes:
        runtime: The `InferenceSession`.

    Raises:
        SessionError: The model is invalid, or has an operator that the CPU provider lacks.
    """

    version: str = onnxruntime.__version__

    def __init__(
        self,
        model: bytes | Path,
        weights: Mapping[str, Any] | None = None,
        optimized_path: Path | None = None,
        *,
        is_part: bool = False,
    ) -> None:
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = torch.get_num_threads()
        options.log_severity_level = FATAL_LOG_LEVEL
        if optimized_path is not None:
            options.optimized_model_filepath = str(optimized_path)
        if is_part:
            options.add_session_config_entry("session.force_spinning_stop", "1")
            options.enable_cpu_mem_arena = False
        # The session does not own these values.
        self._weights = [
            onnxruntime.OrtValue.ortvalue_from_numpy(array) for array in (weights or {}).values()
        ]
        if weights:
            options.add_external_initializers(list(weights), self._weights)
        try:
            self.runtime = onnxruntime.InferenceSession(model, options, ["CPUExecutionProvider"])
        except Exception as error:
            raise SessionError(str(error)) from error
        inputs = self.runtime.get_inputs()
        self.input_shapes: dict[str, list[int | str]] = {item.name: item.shape for item in inputs}
        self.output_names: list[str] = [item.name for item in self.runtime.get_outputs()]

    @classmethod
    def from_graph(
        cls, model: ir.Model, extra_outputs: Sequence[str] = (), *, is_part: bool = False
    ) -> Session:
        """Open a model of any size, with some intermediate values as further outputs."""
        model = model.clone()  # it shares the tensors
        values = ir.convenience.create_value_mapping(model.graph)
        model.graph.outputs.extend(
            values[name] for name in extra_outputs if not values[name].is_graph_output()
        )
        # A serialized model is limited to 2 GB, so the weights are passed separately.
        weights = {}
        for name, value in model.graph.initializers.items():
            tensor = value.const_value
            if tensor is None or tensor.dtype.numpy().kind not in "biuf":  # e.g. a vocabulary
                continue
            if tensor.nbytes > MAX_INLINE_BYTES and value.uses():
                weights[name] = np.ascontiguousarray(tensor.numpy())
                value.const_value = ir.ExternalTensor(
                    "weights",
                    0,
                    tensor.nbytes,
                    tensor.dtype,
                    shape=ir.Shape(tensor.shape.numpy()),
                    name=name,
                )
        return cls(ir.to_proto(model).SerializeToString(), weights, is_part=is_part)

    def run(self, feeds: Feeds) -> dict[str, Tensor]:
        """Return the numeric outputs by name. Feeds that the graph does not need are ignored.

        Raises:
            SessionError: The graph fails on these inputs.
        """
        arrays = {name: feeds[name].detach().cpu().numpy() for name in self.input_shapes}
        try:
            outputs = self.runtime.run(None, arrays)
        except Exception as error:
            raise SessionError(str(error)) from error
        tensors = zip(self.output_names, map(_to_tensor, outputs), strict=True)
        return {name: tensor for name, tensor in tensors if tensor is not None}


def _to_tensor(output: Any) -> Tensor | None:
    """Convert an output; None for strings and for sequences of tensors."""
    if isinstance(output, list) and output and isinstance(output[0], dict):
        # scikit-learn's classifiers return a dict of probabilities for each example.
        return torch.tensor([list(row.values()) for row in output])
    is_numeric = isinstance(output, np.ndarray) and output.dtype.kind in "biuf"
    return torch.from_numpy(output) if is_numeric else None


def list_dequantized_weights(model: bytes) -> set[str]:
    """Return the initializers that ONNX Runtime dequantizes, as no integer kernel takes them."""
    with tempfile.TemporaryDirectory() as directory, translate_write_errors(Path(directory)):
        path = Path(directory) / "optimized.onnx"
        Session(model, optimized_path=path)
        nodes = onnx.load(path).graph.node
    return {node.input[0] for node in nodes if node.op_type == "DequantizeLinear"}
