"""The rows of `breadth.py` for ONNX exports of networks and encoders, and for ONNX files."""

from __future__ import annotations

from typing import Any

from breadth_rows.encoders import write_deep_encoders
from breadth_rows.quant import (
    NO_REPORT,
    add_no_report_file,
    build,
    compare_outputs,
    load,
    make_module_row,
)
from breadth_rows.row import TRANSFORMERS_LIBRARIES, Row, link_input
from breadth_rows.text import write_corpus

ONNX_LIBRARIES = (
    *TRANSFORMERS_LIBRARIES,
    "onnxruntime",
    "onnxscript.function_libs.torch_lib.ops",
    "onnxscript.optimizer",
    "torch.onnx._internal.exporter._compat",
)
ONNX_FILE = "--ckpt model.onnx --inputs examples.npz"


def export_float32(model: Any, example: Any, path: str) -> None:
    """Export a module with a dynamic batch size."""
    import torch

    shapes = ({0: "batch"},)
    torch.onnx.export(
        model.eval(),
        (example,),
        path,
        input_names=["x"],
        dynamic_shapes=shapes,
        external_data=False,
    )


def open_session(path: str) -> Any:
    """Open a file in ONNX Runtime, on one thread."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(path, options, ["CPUExecutionProvider"])


def export_and_quantize(size: int) -> None:
    """Export with PyTorch, quantize with ONNX Runtime, and print the error."""
    import torch
    from onnxruntime.quantization import quantize_dynamic

    model, batches = load("build_deep_mlp", size)
    torch.onnx.export(
        model, (batches[0],), "out/float.onnx", input_names=["x"], dynamic_shapes=({0: "batch"},)
    )
    quantize_dynamic("out/float.onnx", "out/int8.onnx", per_channel=True)
    session = open_session("out/int8.onnx")
    with torch.inference_mode():
        for batch in batches:
            (output,) = session.run(None, {"x": batch.numpy()})
            print(compare_outputs(model(batch), torch.tensor(output)))


def write_onnx_file(size: int) -> None:
    """Write an MLP with some number of layers, and its examples."""
    import numpy as np
    import torch

    model, batches = build("build_deep_mlp", size)
    export_float32(model, batches[0], "model.onnx")
    np.savez("examples.npz", x=torch.cat(batches).numpy())


def quantize_file_with_peer(size: int) -> None:
    """Quantize the file with ONNX Runtime, and print the error."""
    import numpy as np
    from onnxruntime.quantization import quantize_dynamic

    quantize_dynamic("model.onnx", "out/int8.onnx", per_channel=True)
    feeds = dict(np.load("examples.npz"))
    before, after = (open_session(x).run(None, feeds)[0] for x in ("model.onnx", "out/int8.onnx"))
    print(np.linalg.norm(after - before) / np.linalg.norm(before))


def quantize_file_in_python(size: int) -> None:
    """Run the command through the Python API."""
    import mlscale

    mlscale.run("quant.quantize", ckpt="model.onnx", inputs="examples.npz", out="out")


def write_encoder_and_text(size: int) -> None:
    """Write a classifier with some number of layers, and a text."""
    link_input(write_deep_encoders, size, "SequenceClassification")
    link_input(write_corpus, 5_000, "corpus.txt")


FILE_FIELDS: dict[str, Any] = {"unit": "layers", "libraries": ONNX_LIBRARIES}
PEER_FIELDS: dict[str, Any] = {
    "plain": quantize_file_with_peer,
    "plain_job": "`quantize_dynamic`, which rounds to nearest without calibration",
}
ROWS = [
    make_module_row(
        "quant-quantize-onnx",
        "quantize --format onnx",
        "build_deep_mlp",
        unit="layers",
        usual=14,
        libraries=ONNX_LIBRARIES,
        plain=export_and_quantize,
        plain_job="`torch.onnx.export` and `quantize_dynamic`",
    ),
    make_module_row(
        "quant-quantize-onnx-cnn",
        "quantize --format onnx",
        "build_deep_cnn",
        unit="layers",
        usual=10,
        libraries=ONNX_LIBRARIES,
    ),
    Row(
        name="quant-quantize-onnx-text",
        job="quant quantize --ckpt SequenceClassification --text corpus.txt --seq-len 64 "
        "--format onnx --out out",
        write=write_encoder_and_text,
        unit="layers",
        usual=3,
        libraries=ONNX_LIBRARIES,
    ),
    Row(
        name="quant-quantize-onnx-file",
        job=f"quant quantize {ONNX_FILE} --out out",
        write=write_onnx_file,
        usual=24,
        **FILE_FIELDS,
        **PEER_FIELDS,
    ),
    Row(
        name="run-quantize-onnx-file",
        job=quantize_file_in_python,
        write=write_onnx_file,
        usual=24,
        **FILE_FIELDS,
        **PEER_FIELDS,
    ),
    Row(
        name="quant-probe-onnx-file",
        job=f"quant probe {ONNX_FILE} {NO_REPORT} --out out",
        write=add_no_report_file(write_onnx_file),
        usual=8,
        **FILE_FIELDS,
    ),
]
