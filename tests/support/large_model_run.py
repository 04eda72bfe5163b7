"""Run a `quant` command on a model of Llama 3 8B's shapes, with fake tensors on a GPU of 24 GB.

Usage: HF_HUB_OFFLINE=1 python large_model_run.py NUM_BLOCKS ARGUMENTS

The last line of the output has the measurements as JSON.
"""

import io
import json
import os
import resource
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
import transformers
import wrapped_gpu

from mlscale.cli.main import run_command
from mlscale.core.resources import devices
from mlscale.core.resources.allocator import get_resident_memory
from mlscale.core.streaming.files import WeightsReader
from mlscale.core.streaming.sources import FileSource
from mlscale.quant.loading import checks, gguf_tensors
from mlscale.quant.quantize import blocks

GPU_BYTES = 23 * 10**9
"""What remains of 24 GB beside the context of CUDA."""
HOST_BYTES = 32 * 10**9
MIN_SKIPPED_BYTES = 2**19


class SparseFile(io.FileIO):
    """Leaves a hole in place of each large write."""

    def write(self, data):
        if len(data) < MIN_SKIPPED_BYTES or not isinstance(data, memoryview | np.ndarray):
            return super().write(data)
        self.truncate(self.seek(data.nbytes, os.SEEK_CUR))
        return data.nbytes


def write_model(directory, num_blocks):
    """Write a sparse checkpoint of zeros, and return its size."""
    shapes = {"hidden_size": 4096, "intermediate_size": 14336, "vocab_size": 128256}
    heads = {"num_attention_heads": 32, "num_key_value_heads": 8}
    config = transformers.LlamaConfig(**shapes, **heads, num_hidden_layers=num_blocks)
    config.architectures = ["LlamaForCausalLM"]
    config.save_pretrained(directory)
    with torch.device("meta"):
        parameters = dict(transformers.LlamaForCausalLM(config).named_parameters())
    header, end = {}, 0
    for name, parameter in parameters.items():
        start, end = end, end + 2 * parameter.numel()
        header[name] = {"dtype": "BF16", "shape": parameter.shape, "data_offsets": [start, end]}
    encoded = json.dumps(header).encode()
    with (directory / "model.safetensors").open("wb") as file:
        file.write(len(encoded).to_bytes(8, "little") + encoded)
        file.truncate(file.tell() + end)
    return end


def skip_large_files(bytes_read):
    """Count the reads for the GPU instead of doing them, and write large tensors as holes."""
    read_bytes, open_path = FileSource._read_bytes, Path.open

    def count_bytes(source, offset, num_bytes, *, pin=False):
        if not pin:
            return read_bytes(source, offset, num_bytes)
        if isinstance(source.file, WeightsReader) and source.file._path.parent.name == "llama":
            bytes_read.append(num_bytes)
        return torch.empty(num_bytes, dtype=torch.uint8)

    def dequantize(data, tensor_type):
        import gguf

        block_numel, block_bytes = gguf.GGML_QUANT_SIZES[tensor_type]
        return np.zeros(data.size // block_bytes * block_numel, np.float32)

    # The host's checks for NaN and its fingerprint read the checkpoint a megabyte at a time.
    checks.iter_chunks = blocks.iter_tensor_bytes = lambda tensor: ()
    FileSource._read_bytes = count_bytes
    gguf_tensors.dequantize_in_threads = dequantize
    Path.open = lambda path, mode="r", *args, **kwargs: (
        SparseFile(path, "w") if mode == "wb" else open_path(path, mode, *args, **kwargs)
    )
    tempfile.TemporaryFile = lambda dir: SparseFile(tempfile.mkstemp(dir=".")[0], "r+")  # noqa: A006


def main():
    stored_bytes = write_model(Path("llama"), int(sys.argv[1]))
    np.save("ids.npy", np.random.default_rng(0).integers(0, 128256, 65536))
    bytes_read = []
    skip_large_files(bytes_read)
    devices.get_available_memory = lambda: HOST_BYTES - get_resident_memory()
    gpu = wrapped_gpu.install(int(float(os.environ.get("GPU_BYTES", GPU_BYTES))), is_fake=True)
    common = [
        "--ckpt",
        "llama",
        "--text",
        "ids.npy",
        "--device",
        "cuda",
        "--out",
        "run",
        "--overwrite",
    ]
    common += ["--num-sequences", "8"]  # two full batches
    exit_code = run_command(["quant", *sys.argv[2:], *common])
    measurements = {
        "gpu_gb": gpu.peak_bytes / 1e9,
        "host_gb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9,
        "checkpoint_reads": sum(bytes_read) / stored_bytes,
    }
    sys.stdout.write(json.dumps(measurements) + "\n")
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
