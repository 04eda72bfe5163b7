"""The inputs of earlier sweeps, which did not record their users or had other code digests."""

from __future__ import annotations

import ast
import contextlib
import dataclasses
from collections.abc import Sequence
from pathlib import Path

from mlscale.core.inputs.fingerprints import Fingerprint
from mlscale.core.inputs.methods import SHARED, MethodInputs, SweepInputs, is_code
from mlscale.core.inputs.used_code import DIGEST_PREFIX, find_used_code, list_defined_names
from mlscale.core.runs.manifest import RunManifest


def read_sweep_inputs(manifest: RunManifest, shared_references: Sequence[str]) -> SweepInputs:
    """Return a sweep's inputs by method, with today's digests of their code.

    Args:
        manifest: The sweep's manifest.
        shared_references: The code that every job loads.
    """
    if manifest.methods is None:
        return SweepInputs({SHARED: _infer_shared_inputs(manifest.inputs, shared_references)})
    by_method = dict(manifest.methods.by_method)
    for key, method in by_method.items():
        if method.code and not method.code.startswith(DIGEST_PREFIX):  # from 0.7.0
            by_method[key] = dataclasses.replace(method, code=_hash_code(method, manifest.inputs))
    return dataclasses.replace(manifest.methods, by_method=by_method)


def _infer_shared_inputs(inputs: Sequence[Fingerprint], references: Sequence[str]) -> MethodInputs:
    """Count every input and definition of a sweep from 0.6.0 or earlier as used by all jobs."""
    shared = MethodInputs(
        references=list(references), inputs={item.name: item.digest for item in inputs}
    )
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        shared.references += [
            f"{item.name}:{name}"
            for item in filter(is_code, inputs)
            for name in sorted({"", *list_defined_names(ast.parse(_recover_source(item)))})
        ]
        shared.code = _hash_code(shared, inputs)
    return shared


def _hash_code(method: MethodInputs, inputs: Sequence[Fingerprint]) -> str:
    """Return the digest of the code that a method's jobs ran, or "" if that cannot be recovered."""
    files = [item for item in inputs if is_code(item) and item.name in method.inputs]
    try:
        sources = {item.name: _recover_source(item) for item in files}
    except (OSError, ValueError):
        return ""
    used = find_used_code(method.references, sources)
    return used.digest if used else ""


def _recover_source(stored: Fingerprint) -> bytes:
    """Return a file's content without the lines that were appended since it was fingerprinted.

    Raises:
        ValueError: It has changed in another way.
    """
    import xxhash

    source = b""
    for line in [b"", *Path(stored.name).read_bytes().splitlines(keepends=True)]:
        for candidate in (source + line.rstrip(b"\r\n"), source + line):
            if xxhash.xxh3_128_hexdigest(candidate) == stored.digest:
                return candidate
        source += line
    raise ValueError(f"{stored.name} has changed")
