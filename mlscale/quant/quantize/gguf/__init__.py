"""GGUF export for llama.cpp: check the model, round its weights, write the file and verify it."""

from mlscale.quant.quantize.gguf.tensors import fake_quantize_gguf_weights
from mlscale.quant.quantize.gguf.verify import GgufVerification, verify_gguf
from mlscale.quant.quantize.gguf.writer import (
    GGUF_FILE_NAME,
    check_gguf_installed,
    check_gguf_support,
    compute_gguf_bytes,
    write_gguf,
)

__all__ = [
    "GGUF_FILE_NAME",
    "GgufVerification",
    "check_gguf_installed",
    "check_gguf_support",
    "compute_gguf_bytes",
    "fake_quantize_gguf_weights",
    "verify_gguf",
    "write_gguf",
]
