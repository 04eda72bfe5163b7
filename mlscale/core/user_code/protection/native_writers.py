"""Audit events for libraries that write files from C++ or Rust, which Python cannot observe."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, NamedTuple

from mlscale.core.system.imports import call_after_import

OVERWRITE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_TRUNC


class NativeWriter(NamedTuple):
    """A function that writes a file without calling Python's `open`.

    Attributes:
        attribute: Its dotted name inside its module.
        keyword: The name of the parameter that takes the path.
        has_mode: Whether a mode follows the path, of which only "w" overwrites.
    """

    attribute: str
    keyword: str
    has_mode: bool = False


# The path is the second argument of each, after `self` or the tensors. These are the innermost
# functions, which also serve callers that have already imported `save_file` or `save` by name.
NATIVE_WRITERS = {
    "torch": (
        NativeWriter("_C.PyTorchFileWriter.__init__", "file_name"),  # torch.save, torch.export.save
        NativeWriter("_C.ScriptModule.save", "filename"),
        NativeWriter("_C.ScriptModule._save_for_mobile", "filename"),
        NativeWriter("_C.ScriptFunction.save", "filename"),
    ),
    "safetensors.torch": (NativeWriter("serialize_file", "filename"),),
    "safetensors.numpy": (NativeWriter("serialize_file", "filename"),),  # also for Flax and Keras
    "tokenizers": (NativeWriter("Tokenizer.save", "path"),),
    "h5py": (NativeWriter("File.__init__", "name", has_mode=True),),
    "pyarrow.parquet": (NativeWriter("ParquetWriter.__init__", "where"),),
}


@functools.cache
def audit_native_writers() -> None:
    """Make the `NATIVE_WRITERS` raise the `open` audit event, without importing their libraries."""
    for name in NATIVE_WRITERS:
        call_after_import(name, _wrap_writers)  # possibly by the script that saves


def _wrap_writers(module: ModuleType) -> None:
    for writer in NATIVE_WRITERS.get(module.__name__, ()):
        *owner_names, name = writer.attribute.split(".")
        try:
            owner = functools.reduce(getattr, owner_names, module)
            write = getattr(owner, name)
        except AttributeError:  # A writer that this version lacks cannot overwrite anything.
            continue
        setattr(owner, name, _add_audit_event(write, writer))


def _add_audit_event(write: Callable[..., Any], writer: NativeWriter) -> Callable[..., Any]:
    @functools.wraps(write)
    def audited_write(*args: Any, **kwargs: Any) -> Any:
        path = args[1] if len(args) > 1 else kwargs.get(writer.keyword)
        mode = args[2] if len(args) > 2 else kwargs.get("mode")
        if isinstance(path, str | bytes | os.PathLike) and (not writer.has_mode or mode == "w"):
            sys.audit("open", os.fspath(path), "w", OVERWRITE_FLAGS)
        return write(*args, **kwargs)

    return audited_write
