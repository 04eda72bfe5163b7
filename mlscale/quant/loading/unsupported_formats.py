"""Error messages and hints for recognized but unsupported checkpoint formats."""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from pathlib import Path

from mlscale.core.errors import UserError

WEIGHTS_FILE_PLACEHOLDER = "{weights_file}"
"""Stands in a hint for a file name that is not taken, so that following it overwrites nothing."""
SAVE_STATE_DICT_HINT = (
    f"save the weights with torch.save(model.state_dict(), '{WEIGHTS_FILE_PLACEHOLDER}')"
)


@dataclass(frozen=True, slots=True)
class UnsupportedFormat:
    """Error text for a file or directory in an unsupported format.

    Args:
        description: Predicate that follows the path, e.g. "is a TorchScript program".
        hint: How to obtain a supported checkpoint.
    """

    description: str
    hint: str

    def error(self, path: Path) -> UserError:
        """Build the user error for `path`."""
        numbered = (f"state_dict_{number}.pt" for number in itertools.count(2))
        name = next(
            name
            for name in itertools.chain(["state_dict.pt"], numbered)
            if not Path(name).exists() and not (path.parent / name).exists()
        )
        hint = self.hint.replace(WEIGHTS_FILE_PLACEHOLDER, name)
        return UserError(f"{path} {self.description}", hint)


EMPTY_CHECKPOINT = UnsupportedFormat("is empty", "download or save it again")
TRUNCATED_SAFETENSORS = UnsupportedFormat(
    "is a truncated safetensors file: it is shorter than its declared header",
    "download or save it again",
)
USE_MODEL_FACTORY_HINT = (
    f"{SAVE_STATE_DICT_HINT}, then run: mlscale quant probe --ckpt {WEIGHTS_FILE_PLACEHOLDER} "
    "--model-factory FILE.py:FUNCTION, where the function returns (module, batches)"
)
TORCHSCRIPT_PROGRAM = UnsupportedFormat(
    "is a TorchScript program (torch.jit.save), whose layers cannot be instrumented",
    USE_MODEL_FACTORY_HINT,
)
EXPORTED_PROGRAM = UnsupportedFormat(
    "is an exported program (torch.export.save), whose layers cannot be instrumented",
    USE_MODEL_FACTORY_HINT,
)
ONNX_MODEL = UnsupportedFormat(
    "is an ONNX graph, not a PyTorch checkpoint",
    "quant probe and quant quantize take the path of a local .onnx file as --ckpt",
)
JSON_FILE = UnsupportedFormat(
    "is JSON, not weights", "pass the model directory or the weights file"
)
TEXT_FILE = UnsupportedFormat("is text, not a checkpoint", "pass the file with the model weights")
COMPRESSED_ARCHIVE = UnsupportedFormat(
    "is a compressed file or an archive", "extract it and pass the checkpoint inside"
)
LEGACY_TORCH_TAR = UnsupportedFormat(
    "is a tar archive, the checkpoint format of PyTorch before version 0.4",
    "extract it, or save it again with a newer PyTorch",
)
HDF5_FILE = UnsupportedFormat(
    "is an HDF5 file (Keras or TensorFlow weights)", "convert it to PyTorch and save a state dict"
)
FLAX_MSGPACK_FILE = UnsupportedFormat(
    "is a msgpack file (Flax weights)", "convert it to PyTorch and save a state dict"
)
TFLITE_MODEL = UnsupportedFormat(
    "is a TensorFlow Lite model", "pass the original PyTorch checkpoint"
)
NUMPY_FILE = UnsupportedFormat(
    "contains NumPy arrays, not a checkpoint", "save a dict of tensors with torch.save"
)
KERAS_MODEL = UnsupportedFormat("is a Keras model", "convert it to PyTorch and save a state dict")
LEGACY_GGML_FILE = UnsupportedFormat(
    "is a GGML file, the format before GGUF", "convert it to GGUF, or pass the original weights"
)
NON_TORCH_ZIP = UnsupportedFormat(
    "is a zip archive that torch.save did not write", "extract it and pass the checkpoint inside"
)
UNKNOWN_FORMAT = UnsupportedFormat(
    "is not in a recognized checkpoint format",
    "supported formats: safetensors, GGUF, and torch.save files such as state dicts and "
    "Lightning checkpoints",
)
DCP_CHECKPOINT = UnsupportedFormat(
    "is a distributed checkpoint (torch DCP, as saved by FSDP), sharded by rank",
    "consolidate it with: python -m torch.distributed.checkpoint.format_utils dcp_to_torch DIR "
    "model.pt",
)
DEEPSPEED_CHECKPOINT = UnsupportedFormat(
    "is a DeepSpeed checkpoint, sharded by rank",
    "consolidate it with its zero_to_fp32.py script and pass the result",
)
ADAPTER_CHECKPOINT = UnsupportedFormat(
    "contains an adapter, not a complete model",
    "quant probe and quant quantize merge a LoRA adapter that PEFT's save_pretrained wrote; "
    "otherwise merge it yourself (merge_and_unload) and save the result",
)
TENSORFLOW_MODEL = UnsupportedFormat(
    "contains a TensorFlow model and no PyTorch weights",
    "convert it to PyTorch and save a state dict",
)
FLAX_DIRECTORY = UnsupportedFormat(
    "contains Flax weights and no PyTorch weights", "convert them to PyTorch and save a state dict"
)
TENSOR_PARALLEL_SHARDS = UnsupportedFormat(
    "contains tensor-parallel shards for several GPUs (consolidated.*.pth)",
    "convert them to a Hugging Face model directory and pass that directory",
)
