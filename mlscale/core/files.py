"""Writing files so that a crash leaves the old content or the new, never half of either."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.safe_text import visible_json

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


NO_ROOM = (errno.ENOSPC, errno.EDQUOT)


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """Turn the operating system's refusals to write `path` into mlscale's errors.

    Raises:
        WorkFailed: The disk is full (or the quota is used up).
        UserError: The path is not to be written: no permission, read-only, a file in the way.
    """
    try:
        yield
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno in NO_ROOM:
            raise WorkFailed(
                f"cannot write {path}: {reason}", "free some space, then run the command again"
            ) from error
        raise UserError(
            f"cannot write {path}: {reason}", "choose another directory with --out DIR"
        ) from error


def write_atomic(path: Path, content: bytes | str) -> None:
    """Write a whole file through a temporary one beside it (write, fsync, rename)."""
    data = content.encode() if isinstance(content, str) else content
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    with writing(path):
        try:
            with temporary.open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(path)
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise


def from_json(text: str | bytes) -> Any:
    """Return what strict JSON text holds, as bytes also in the encodings that editors save it in.

    Raises:
        ValueError: It is not JSON, holds a NaN or an infinity, or is nested too deep to be read.
    """
    try:
        if not isinstance(text, str):
            text = text.decode(json.detect_encoding(text))
        return _STRICT.decode(text)
    except RecursionError:
        raise ValueError("it is nested too deep") from None


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


_STRICT = json.JSONDecoder(parse_constant=_refuse_constant)


def to_json(value: Any, *, indent: int | None = 2, encoding: str = "utf-8") -> str:
    """Return `value` as strict JSON text: a NaN or an infinity is an error, not a token.

    Control characters are escaped, so that it can be shown in a terminal, and everything outside
    ASCII where `encoding` cannot hold the text.
    """
    text = visible_json(json.dumps(value, indent=indent, allow_nan=False, ensure_ascii=False))
    try:
        text.encode(encoding)
    except UnicodeEncodeError:
        return json.dumps(value, indent=indent, allow_nan=False)
    return text


_NAMES = r"(tensors\.safetensors|(state|config|result|run_manifest)\.json|metrics\.jsonl)"
_WRITTEN = re.compile(rf"{_NAMES}|\.{_NAMES}\.\d+\.tmp")  # the latter where a kill came between


def remove_written(folder: Path) -> None:
    """Remove a folder of checkpoints and records, unless there is anything else below it."""
    if is_written(folder):
        shutil.rmtree(folder, ignore_errors=True)


def is_written(folder: Path) -> bool:
    """Return whether a folder is no link and all files below it are named as runs name theirs."""
    if folder.is_symlink():
        return False
    try:
        entries = list(folder.iterdir())
    except OSError:  # no folder, or none to look into
        return False
    return all(_WRITTEN.fullmatch(entry.name) or is_written(entry) for entry in entries)
