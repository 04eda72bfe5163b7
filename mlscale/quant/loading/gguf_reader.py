"""Make Transformers parse a GGUF file once, and without the overhead of `numpy.memmap`.

Transformers creates a `gguf.GGUFReader` for the config, for the weights and for the tokenizer. Each
one slices a memory map twice per token and merge, which takes seconds for a whole vocabulary.
It also builds the table of all tensor names for each module, which is quadratic in the depth.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
from collections.abc import Iterator
from typing import Any

import numpy as np

from mlscale.quant.loading.gguf_tensors import dequantize_in_threads


@contextlib.contextmanager
def share_gguf_readers() -> Iterator[None]:
    """Return one reader per file from `gguf.GGUFReader`, inside a block that changes no file."""
    gguf: Any = importlib.import_module("gguf")
    original = gguf.GGUFReader
    get_tensor_name_map = gguf.get_tensor_name_map
    dequantize = gguf.dequantize

    class Reader(original):  # type: ignore[misc, valid-type]
        def _get(self, offset: int, dtype: Any, count: int = 1, override_order: Any = None) -> Any:
            if (override_order or self.byte_order) != "I":  # not the native byte order
                return super()._get(offset, dtype, count, override_order)
            return np.frombuffer(self.data, dtype, count, offset)

    gguf.GGUFReader = open_reader = functools.cache(Reader)
    gguf.get_tensor_name_map = functools.cache(get_tensor_name_map)
    gguf.dequantize = dequantize_in_threads
    try:
        yield
    finally:
        gguf.GGUFReader = original
        gguf.get_tensor_name_map = get_tensor_name_map
        gguf.dequantize = dequantize
        open_reader.cache_clear()  # Windows cannot move a file that is mapped.
