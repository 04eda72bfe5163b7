"""Atomic file writes, strict JSON, and safe removal of run files."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.system.safe_text import escape_json_control_chars

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


@contextmanager
def translate_write_errors(path: Path) -> Iterator[None]:
    """Convert an `OSError` raised while writing `path` into an mlscale error.

    Raises:
        WorkFailed: The disk is full or the quota is exceeded.
        UserError: The path is not writable, e.g. because of permissions or a conflicting file.
    """
    try:
        yield
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno in DISK_FULL_ERRNOS:
            raise WorkFailed(
                f"cannot write {path}: {reason}", "free some disk space, then run the command again"
            ) from error
        raise UserError(
            f"cannot write {path}: {reason}", "choose another directory with --out DIR"
        ) from error


@contextmanager
def replace_atomically(path: Path, *, per_process: bool = True) -> Iterator[Path]:
    """Yield a temporary sibling of a file, which replaces it on success and is removed otherwise.

    Write errors are raised as in `translate_write_errors`.

    Args:
        path: The file to create or replace.
        per_process: Whether the temporary name contains the process ID, which allows concurrent
            writers. Without it, the next attempt overwrites what a killed process has left.
    """
    suffix = f".{os.getpid()}.tmp" if per_process else ".tmp"
    temporary = path.with_name(f".{path.name}{suffix}")
    with translate_write_errors(path):
        try:
            yield temporary
            temporary.replace(path)
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise


def write_atomic(path: Path, content: bytes | memoryview | str) -> None:
    """Write a file atomically: write a temporary sibling file, fsync it and rename it."""
    data = content.encode() if isinstance(content, str) else content
    with replace_atomically(path) as temporary, temporary.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def try_lock(file: int) -> bool:
    """Lock an open file until it is closed. Return False if another process holds the lock.

    On systems without `flock` (Windows, some network file systems), nothing is locked.
    """
    try:
        import fcntl

        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except (ImportError, OSError):
        return True
    return True


def from_json(text: str | bytes) -> Any:
    """Parse strict JSON. Bytes may be encoded as UTF-8, UTF-16 or UTF-32.

    Raises:
        ValueError: The text is invalid JSON, contains NaN or infinity, or is nested too deeply.
    """
    try:
        if not isinstance(text, str):
            text = text.decode(json.detect_encoding(text))
        return _STRICT_DECODER.decode(text)
    except RecursionError:
        raise ValueError("JSON is nested too deeply") from None


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid JSON")


_STRICT_DECODER = json.JSONDecoder(parse_constant=_reject_constant)


def to_json(value: Any, *, indent: int | None = 2, encoding: str = "utf-8") -> str:
    """Serialize `value` as strict JSON. NaN and infinity raise `ValueError`.

    Control characters are escaped so that the text is safe to print. Non-ASCII characters are also
    escaped if `encoding` cannot represent the text.
    """
    text = escape_json_control_chars(
        json.dumps(value, indent=indent, allow_nan=False, ensure_ascii=False)
    )
    try:
        text.encode(encoding)
    except UnicodeEncodeError:
        return json.dumps(value, indent=indent, allow_nan=False)
    return text


_RUN_FILE_NAMES = r"(tensors\.safetensors|(state|config|result|run_manifest)\.json|metrics\.jsonl)"
# Also matches the temporary files that a killed process leaves behind.
_RUN_FILE_PATTERN = re.compile(rf"{_RUN_FILE_NAMES}|\.{_RUN_FILE_NAMES}\.\d+\.tmp")


def remove_if_only_run_files(directory: Path) -> None:
    """Delete a directory if it contains nothing but checkpoints and run records."""
    if contains_only_run_files(directory):
        shutil.rmtree(directory, ignore_errors=True)


def contains_only_run_files(directory: Path) -> bool:
    """Return whether a directory is not a symlink and contains only files that runs write."""
    if directory.is_symlink():
        return False
    try:
        entries = list(directory.iterdir())
    except OSError:  # Not a directory, or not readable.
        return False
    return all(
        _RUN_FILE_PATTERN.fullmatch(entry.name) or contains_only_run_files(entry)
        for entry in entries
    )
