"""Decode Flax checkpoints to arrays, strings, lists and dicts, without executing any code.

Source: flax/serialization.py, for arrays (extension type 1) and scalars (extension type 3).
"""

from __future__ import annotations

from typing import Any

import msgpack
import numpy as np

FLAX_EXT_ARRAY, FLAX_EXT_SCALAR = 1, 3  # Flax's MessagePack extension types
FLAX_ARRAY_DTYPES = ("float16", "float32", "float64", "int32", "int64", "uint8", "uint32", "bool")


def decode_flax_checkpoint(data: bytes) -> Any:
    """Decode a Flax MessagePack checkpoint to nested dicts of NumPy arrays.

    Raises:
        ValueError: The data is truncated, is nested too deeply, or has an unsupported type.
    """
    try:
        return msgpack.unpackb(data, ext_hook=_decode_flax_extension)
    except (ValueError, TypeError) as error:  # Some of msgpack's errors have no message.
        raise ValueError(
            f"invalid MessagePack data: {str(error) or type(error).__name__}"
        ) from None


def _decode_flax_extension(kind: int, content: bytes) -> Any:
    """Decode a Flax array or scalar, stored as the list [shape, dtype name, bytes]."""
    match msgpack.unpackb(content) if kind in (FLAX_EXT_ARRAY, FLAX_EXT_SCALAR) else None:
        case [list(shape), str(dtype), bytes(numbers)] if dtype in FLAX_ARRAY_DTYPES:
            array = np.frombuffer(numbers, dtype).reshape([int(size) for size in shape])
            return array.item() if kind == FLAX_EXT_SCALAR else array
    raise ValueError(f"extension type {kind} is not a numeric array")
