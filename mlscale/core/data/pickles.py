"""A restricted unpickler for plain values and integer arrays that never executes code.

Unpickling can run arbitrary code. This reader maps the few globals that CIFAR batches reference
to stubs that only copy bytes, and rejects all others. NumPy's unpickling code is never called.
"""

from __future__ import annotations

import io
import math
import pickle
import re
import struct
from typing import Any

import numpy as np

INTEGER_DTYPE_PATTERN = re.compile(r"[<>|=]?[biu][1248]")
CORRUPT_PICKLE_ERRORS = (
    pickle.UnpicklingError,
    ValueError,
    LookupError,
    TypeError,
    AttributeError,
    OverflowError,
    AssertionError,
    struct.error,
    MemoryError,
)
"""Exceptions that unpickling a corrupt file can raise."""


class _DtypeStub:
    """Stub for `numpy.dtype` that accepts only boolean and integer types."""

    def __init__(self, code: str | bytes, *_: object) -> None:
        self.code = _to_str(code)
        if not INTEGER_DTYPE_PATTERN.fullmatch(self.code):
            raise pickle.UnpicklingError(f"unsupported array dtype {self.code!r}")

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        order = _to_str(state[1])
        if order not in set("<>|="):
            raise pickle.UnpicklingError(f"invalid array byte order {order!r}")
        self.code = order + self.code.lstrip("<>|=")


class _ArrayStub:
    """Stub for `numpy.ndarray` that only copies raw bytes."""

    values: np.ndarray[Any, Any]

    def __init__(self, *_: object) -> None:
        self.values = np.empty(0, np.uint8)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        _, shape, dtype, is_fortran, content = state
        if not isinstance(dtype, _DtypeStub) or not isinstance(content, bytes):
            raise pickle.UnpicklingError("only numeric arrays are supported")
        flat = np.frombuffer(content, dtype.code)
        if any(size < 0 for size in shape) or math.prod(shape) != flat.size:
            raise pickle.UnpicklingError(
                f"array shape {shape} does not match its {flat.size} values"
            )
        self.values = flat.reshape(shape, order="F" if is_fortran else "C")


def _new_array(*_: object) -> _ArrayStub:
    return _ArrayStub()


def _encode(text: str, encoding: str | bytes) -> bytes:
    """Replace `_codecs.encode`, which Python 3 uses to pickle bytes in protocols below 3."""
    if _to_str(encoding) != "latin1":
        raise pickle.UnpicklingError(f"unsupported bytes encoding {encoding!r}")
    return text.encode("latin1")


ALLOWED_PICKLE_GLOBALS: dict[tuple[str, str], Any] = {
    ("numpy.core.multiarray", "_reconstruct"): _new_array,
    ("numpy._core.multiarray", "_reconstruct"): _new_array,
    ("numpy", "ndarray"): _ArrayStub,
    ("numpy", "dtype"): _DtypeStub,
    ("_codecs", "encode"): _encode,
}


class _RestrictedUnpickler(pickle._Unpickler):
    # The pure-Python unpickler: the C one allocates whatever size a corrupt file declares.

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) not in ALLOWED_PICKLE_GLOBALS:
            raise pickle.UnpicklingError(
                f"the pickle references {module}.{name}, which is not allowed"
            )
        return ALLOWED_PICKLE_GLOBALS[module, name]


def read_plain_pickle(content: bytes) -> Any:
    """Unpickle dicts, lists, tuples, numbers, strings, bytes and arrays without executing code.

    Python 2 strings are returned as bytes.

    Raises:
        ValueError: The pickle is corrupt or contains any other type.
    """
    try:
        return _unwrap_stubs(_RestrictedUnpickler(io.BytesIO(content), encoding="bytes").load())
    except EOFError as error:
        raise ValueError("the pickle is truncated") from error
    except CORRUPT_PICKLE_ERRORS as error:
        raise ValueError(str(error) or type(error).__name__) from error
    except RecursionError as error:
        raise ValueError("the pickle is nested too deeply") from error


def _unwrap_stubs(value: Any) -> Any:
    if isinstance(value, _ArrayStub):
        return value.values
    if isinstance(value, dict):
        return {key: _unwrap_stubs(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(_unwrap_stubs(item) for item in value)
    if value is None or isinstance(value, bool | int | float | str | bytes):
        return value
    raise pickle.UnpicklingError(
        f"the pickle contains an unsupported {type(value).__name__.lstrip('_')} object"
    )


def _to_str(value: str | bytes) -> str:
    return value.decode("latin1") if isinstance(value, bytes) else value
