"""Decode Flax checkpoints to arrays, strings, lists and dicts, without executing any code.

Sources: the MessagePack specification; flax/serialization.py for arrays (extension type 1) and
scalars (extension type 3).
"""

from __future__ import annotations

import struct
from typing import Any

import numpy as np

MAX_MSGPACK_DEPTH = 32
FLAX_EXT_ARRAY, FLAX_EXT_SCALAR = 1, 3  # Flax's MessagePack extension types
FLAX_ARRAY_DTYPES = ("float16", "float32", "float64", "int32", "int64", "uint8", "uint32", "bool")
# MessagePack type byte -> `struct` format of the value, or of the payload length.
MSGPACK_NUMBER_FORMATS = {
    0xCA: ">f", 0xCB: ">d", 0xCC: ">B", 0xCD: ">H", 0xCE: ">I", 0xCF: ">Q",
    0xD0: ">b", 0xD1: ">h", 0xD2: ">i", 0xD3: ">q",
}  # fmt: skip
MSGPACK_BIN_FORMATS = {0xC4: ">B", 0xC5: ">H", 0xC6: ">I"}
MSGPACK_STR_FORMATS = {0xD9: ">B", 0xDA: ">H", 0xDB: ">I"}
MSGPACK_ARRAY_FORMATS = {0xDC: ">H", 0xDD: ">I"}
MSGPACK_MAP_FORMATS = {0xDE: ">H", 0xDF: ">I"}
MSGPACK_EXT_FORMATS = {0xC7: ">B", 0xC8: ">H", 0xC9: ">I"}
MSGPACK_CONSTANTS = {0xC0: None, 0xC2: False, 0xC3: True}


def decode_flax_checkpoint(data: bytes) -> Any:
    """Decode a Flax MessagePack checkpoint to nested dicts of NumPy arrays.

    Raises:
        ValueError: The data is truncated, is nested too deeply, or has an unsupported type.
    """
    reader = _MsgpackReader(data)
    value = reader.read_value(MAX_MSGPACK_DEPTH)
    if reader.offset != len(data):
        raise ValueError(f"{len(data) - reader.offset} trailing bytes after the MessagePack value")
    return value


class _MsgpackReader:
    """Sequential MessagePack decoder."""

    def __init__(self, data: bytes) -> None:
        self._data, self.offset = data, 0

    def read_value(self, depth: int) -> Any:
        """Decode the next MessagePack value, allowing at most `depth` levels of nesting."""
        if depth == 0:
            raise ValueError("MessagePack data is nested too deeply")
        type_byte = self._read_number(">B")
        if type_byte < 0x80 or type_byte >= 0xE0:
            return type_byte if type_byte < 0x80 else type_byte - 0x100
        if type_byte in MSGPACK_CONSTANTS:
            return MSGPACK_CONSTANTS[type_byte]
        if type_byte in MSGPACK_NUMBER_FORMATS:
            return self._read_number(MSGPACK_NUMBER_FORMATS[type_byte])
        if type_byte in MSGPACK_BIN_FORMATS:
            return self._read_bytes(self._read_number(MSGPACK_BIN_FORMATS[type_byte]))
        return self._read_container(type_byte, depth)

    def _read_container(self, type_byte: int, depth: int) -> Any:
        """Decode a string, list, map or Flax extension value, given its type byte."""
        if type_byte in MSGPACK_STR_FORMATS or 0xA0 <= type_byte < 0xC0:
            length = (
                self._read_number(MSGPACK_STR_FORMATS[type_byte])
                if type_byte in MSGPACK_STR_FORMATS
                else type_byte & 0x1F
            )
            return self._read_bytes(length).decode()
        if type_byte in MSGPACK_ARRAY_FORMATS or 0x90 <= type_byte < 0xA0:
            length = (
                self._read_number(MSGPACK_ARRAY_FORMATS[type_byte])
                if type_byte in MSGPACK_ARRAY_FORMATS
                else type_byte & 0x0F
            )
            return [self.read_value(depth - 1) for _ in range(length)]
        if type_byte in MSGPACK_MAP_FORMATS or 0x80 <= type_byte < 0x90:
            length = (
                self._read_number(MSGPACK_MAP_FORMATS[type_byte])
                if type_byte in MSGPACK_MAP_FORMATS
                else type_byte & 0x0F
            )
            return {self._read_key(depth): self.read_value(depth - 1) for _ in range(length)}
        if type_byte in MSGPACK_EXT_FORMATS or 0xD4 <= type_byte < 0xD9:
            length = (
                self._read_number(MSGPACK_EXT_FORMATS[type_byte])
                if type_byte in MSGPACK_EXT_FORMATS
                else 1 << type_byte - 0xD4
            )
            return _decode_flax_extension(
                self._read_number(">b"), self._read_bytes(length), depth - 1
            )
        raise ValueError(f"invalid MessagePack type byte {type_byte:#x}")

    def _read_key(self, depth: int) -> str:
        key = self.read_value(depth - 1)
        if not isinstance(key, str):
            raise ValueError(f"expected a string as map key, got {type(key).__name__}")
        return key

    def _read_number(self, struct_format: str) -> Any:
        return struct.unpack(struct_format, self._read_bytes(struct.calcsize(struct_format)))[0]

    def _read_bytes(self, length: int) -> bytes:
        chunk = self._data[self.offset : self.offset + length]
        if len(chunk) < length:
            raise ValueError("MessagePack data is truncated")
        self.offset += length
        return chunk


def _decode_flax_extension(kind: int, content: bytes, depth: int) -> Any:
    """Decode a Flax array or scalar, stored as the list [shape, dtype name, bytes]."""
    parts = (
        _MsgpackReader(content).read_value(depth)
        if kind in (FLAX_EXT_ARRAY, FLAX_EXT_SCALAR)
        else None
    )
    match parts:
        case [list(shape), str(dtype), bytes(numbers)] if dtype in FLAX_ARRAY_DTYPES:
            array = np.frombuffer(numbers, dtype).reshape([int(size) for size in shape])
            return array.item() if kind == FLAX_EXT_SCALAR else array
    raise ValueError(f"MessagePack extension type {kind} is not a numeric array")
