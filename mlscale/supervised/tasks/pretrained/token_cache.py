"""The on-disk cache of token IDs.

Every process of a run loads the task. With the cache, only the first one on a machine tokenizes,
and all of them share the array's memory.

Shape letters: P tokens.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.source import hash_texts
from mlscale.core.errors import MlscaleError, summarize_error
from mlscale.core.runs.reporter import get_active_reporter
from mlscale.core.system.encodings import get_encoding
from mlscale.core.system.environment import get_cache_dir
from mlscale.core.system.files import replace_atomically, write_atomic
from mlscale.core.system.locks import hold_lock

MIN_CACHED_BYTES = 250_000
CACHE_FORMAT_VERSION = "6"
"""Increment this when the same data and tokenizer yield different tokens or labels."""


def find_cache_file(
    paths: Sequence[Path], tokenizer: Any, settings: Sequence[object]
) -> Path | None:
    """Return the cache file for the contents of data files, or None if they are not cached."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is None or sum(path.stat().st_size for path in paths) < MIN_CACHED_BYTES:
        return None
    key = [
        CACHE_FORMAT_VERSION,
        repr([*settings, tokenizer.split_special_tokens, get_encoding()]),
        backend.to_str(),
    ]
    for path in paths:
        with path.open("rb") as file:
            key += [*path.suffixes, hashlib.file_digest(file, "sha256").hexdigest()]
    return get_cache_dir() / f"tokens-{hash_texts(key)[:32]}.bin"


def load_tokens(
    file: Path | None, tokenize: Callable[[], tuple[list[NDArray[np.int32]], Any]]
) -> tuple[NDArray[np.int32], Any]:
    """Return the tokens (P,) and their description, from the cache if possible.

    Args:
        file: The result of `find_cache_file`.
        tokenize: Returns consecutive chunks of the tokens, and a JSON description of them.
    """
    with contextlib.ExitStack() as stack:
        if file is not None:
            stack.enter_context(hold_lock(file.with_suffix(".lock"), _report_waiting))
        if file is not None and (cached := _read(file)):
            return cached
        chunks, description = tokenize()
        if file is not None and _write(file, chunks, description) and (cached := _read(file)):
            return cached
    return np.concatenate([np.empty(0, np.int32), *chunks]), description


def _report_waiting() -> None:
    get_active_reporter().progress(0, None, "another process is tokenizing the data")


def _read(file: Path) -> tuple[NDArray[np.int32], Any] | None:
    try:
        index = json.loads(file.with_suffix(".json").read_bytes())
        tokens_P = np.memmap(file, np.int32, "r")
        return (tokens_P, index["description"]) if len(tokens_P) == index["num_tokens"] else None
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _write(file: Path, chunks: list[NDArray[np.int32]], description: Any) -> bool:
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        with replace_atomically(file) as temporary, temporary.open("wb") as stream:
            stream.writelines(chunk.data for chunk in chunks)
            stream.flush()
            os.fsync(stream.fileno())
        index = {"num_tokens": sum(map(len, chunks)), "description": description}
        write_atomic(file.with_suffix(".json"), json.dumps(index))
    except (OSError, MlscaleError) as error:
        get_active_reporter().note(
            f"the tokens are not cached, so each process computes them: {summarize_error(error)}"
        )
        return False
    return True
