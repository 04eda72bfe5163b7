"""Computing and comparing content fingerprints of files and directories."""

from __future__ import annotations

import io
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import BinaryIO, Literal

from mlscale.core.errors import UserError
from mlscale.core.inputs.patterns import expand_pattern, is_pattern, split_pattern
from mlscale.core.system.script_state import get_command_directory

MAX_HASHED_BYTES = 2 << 30
"""Larger files are identified by their size, modification time and sampled blocks."""
MAX_HASHED_FILES = 20_000
"""Directories with more files are identified by file names, sizes and modification times."""
MODEL_WEIGHT_PATTERNS = ("*.safetensors", "*.gguf", "pytorch_model*.bin")
"""Files whose modification time never counts, however large they are: a run reads all of them."""
HASH_BLOCK_BYTES = 1 << 20
NUM_SAMPLED_BLOCKS = 16
RUN_METADATA_FILES = ("config.json", "result.json", "metrics.jsonl", "run_manifest.json")
"""The bookkeeping files of a run directory, which every rerun rewrites."""


class ChangedInputError(UserError):
    """The examples or another input differ from those with which a resumed run began."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fingerprint:
    """The digest and metadata of an input file or directory at the time a run read it.

    Attributes:
        name: The path, relative to the working directory if inside it, or a label for data that
            is not a path.
        kind: `"digest"` is data that can only be compared when it is loaded again. The files that
            match a pattern count as a directory.
        digest: Hash of the content; independent of the host and of the location.
        mtimes: Hash of the modification times of files that were too large to hash completely.
        whole_digest: For model weights of that size, the hash of all content, if it was needed.
        suffixes: For a directory, the file suffixes that count. Empty for all files.
        recursive: For a directory, whether subdirectories count.
        files: For a directory, the digest of each file, to name the one that changed.
        is_observed: Whether the user's own code opened it, rather than mlscale.
    """

    name: str
    kind: Literal["file", "directory", "digest"]
    digest: str
    mtimes: str = ""
    whole_digest: str = ""
    suffixes: tuple[str, ...] = ()
    recursive: bool = True
    files: dict[str, str] = field(default_factory=dict)
    is_observed: bool = False


def get_input_name(path: Path) -> str:
    """Return the name under which a path is recorded. It is valid wherever the project is moved."""
    absolute = path.absolute()
    cwd = get_command_directory()
    return (absolute.relative_to(cwd) if absolute.is_relative_to(cwd) else absolute).as_posix()


def compute_fingerprint(
    path: Path,
    *,
    suffixes: Iterable[str] = (),
    recursive: bool = True,
    exclude: Path | None = None,
) -> Fingerprint | None:
    """Fingerprint a file, directory or pattern. Return None if it is missing or unreadable.

    A pipe counts as unreadable.

    Args:
        path: The file, directory or pattern.
        suffixes: For a directory, count only files with one of these suffixes, compressed or not.
        recursive: For a directory, whether to include subdirectories.
        exclude: A resolved subdirectory to skip: the run's own directory.
    """
    try:
        if path.is_file():
            digest, mtime = _hash_file(path)
            return Fingerprint(name=get_input_name(path), kind="file", digest=digest, mtimes=mtime)
        if path.is_dir():
            wanted = tuple(sorted(suffixes))
            names = _list_files(path, wanted, recursive, exclude)
            return replace(_fingerprint_files(path, names), suffixes=wanted, recursive=recursive)
        if is_pattern(path):
            return _fingerprint_pattern(path, exclude)
    except (OSError, ValueError):  # The code that reads the path reports the error.
        pass
    return None


def add_whole_digest(fingerprint: Fingerprint, path: Path) -> Fingerprint:
    """Hash all of a large file of weights, which can then be compared after it has been copied."""
    if not fingerprint.mtimes or not _is_model_weights(fingerprint):
        return fingerprint
    import xxhash

    digest = xxhash.xxh3_128()
    with path.open("rb", buffering=0) as file:
        while block := file.read(HASH_BLOCK_BYTES):
            digest.update(block)
    return replace(fingerprint, whole_digest=digest.hexdigest())


def _is_model_weights(fingerprint: Fingerprint) -> bool:
    path = Path(fingerprint.name)
    return fingerprint.kind == "file" and any(map(path.match, MODEL_WEIGHT_PATTERNS))


def recompute_fingerprint(
    stored: Fingerprint, path: Path, exclude: Path | None = None
) -> Fingerprint | None:
    """Fingerprint what is now at a path in the same way as a stored input, to compare the two."""
    current = compute_fingerprint(
        path, suffixes=stored.suffixes, recursive=stored.recursive, exclude=exclude
    )
    if current is not None and stored.whole_digest and current.mtimes != stored.mtimes:
        return add_whole_digest(replace(current, name=stored.name), path)
    return current


def describe_change(before: Fingerprint, after: Fingerprint | None) -> str | None:
    """Return a phrase that names what changed between two fingerprints, or None if nothing did."""
    if after is None:
        return f"{before.name} is missing or unreadable"
    if before.digest == after.digest:
        if before.mtimes == after.mtimes:
            return None
        if _is_model_weights(before):
            digests = {before.whole_digest, after.whole_digest} - {""}
            return f"{before.name} has changed" if len(digests) > 1 else None
        return f"{before.name} has a new modification time and is too large to compare by content"
    root, _ = split_pattern(Path(before.name))
    for name in sorted(before.files.keys() | after.files.keys()):
        path = (root / name).as_posix()
        if name not in after.files:
            return f"{path} was removed"
        if name not in before.files:
            return f"{path} was added"
        if before.files[name] != after.files[name]:
            return f"{path} has changed"
    return f"{before.name} has changed"


def _fingerprint_pattern(pattern: Path, exclude: Path | None) -> Fingerprint | None:
    matches = expand_pattern(pattern)
    root = matches.root.resolve()
    names = matches.files
    if exclude is not None and root in exclude.parents:
        prefix = f"{exclude.relative_to(root).as_posix()}/"
        names = {name for name in names if not name.startswith(prefix)}
    if not names:
        return None
    return replace(_fingerprint_files(matches.root, names), name=get_input_name(pattern))


def _fingerprint_files(folder: Path, relative_names: Iterable[str]) -> Fingerprint:
    names = sorted(relative_names)
    is_large = len(names) > MAX_HASHED_FILES
    digests = {}
    digest_lines = _LineHash()
    mtime_lines = _LineHash()
    root = str(folder)
    for name in names:
        try:
            digest, mtime = _stat_file(f"{root}/{name}") if is_large else _hash_file(folder / name)
        except OSError:  # the run cannot have read it either
            continue
        digest_lines.add(f"{name}\0{digest}")
        if not is_large:
            digests[name] = digest
        if mtime:
            mtime_lines.add(mtime)
    return Fingerprint(
        name=get_input_name(folder),
        kind="directory",
        digest=digest_lines.state.hexdigest(),
        mtimes="" if mtime_lines.is_empty else mtime_lines.state.hexdigest(),
        files=digests,
    )


def _list_files(
    folder: Path, suffixes: Sequence[str], recursive: bool, exclude: Path | None
) -> Iterator[str]:
    """Yield the relative names of the regular files in a directory, except hidden ones."""
    visited = {exclude} - {folder.resolve()}
    for parent, subfolders, files in os.walk(folder, followlinks=True):
        directory = Path(parent)
        if (resolved := directory.resolve()) in visited:  # also ends cycles of symbolic links
            subfolders.clear()
            continue
        visited.add(resolved)
        subfolders[:] = sorted(
            name for name in subfolders if recursive and not name.startswith((".", "__pycache__"))
        )
        is_run = "result.json" in files and "metrics.jsonl" in files
        prefix = "".join(f"{part}/" for part in directory.relative_to(folder).parts)
        with os.scandir(parent) as entries:  # it reports regular files without a stat call each
            regular = {entry.name for entry in entries if entry.is_file(follow_symlinks=False)}
        for name in set(files).difference(RUN_METADATA_FILES if is_run else ()):
            is_wanted = not suffixes or any(
                end.lower() in suffixes for end in Path(name).suffixes[-2:]
            )
            is_file = name in regular or os.path.isfile(f"{parent}/{name}")  # noqa: PTH113
            if is_wanted and is_file and not name.startswith("."):
                yield prefix + name


def _stat_file(path: str) -> tuple[str, str]:
    status = os.stat(path)  # noqa: PTH116 - pathlib is slow for a million files
    return str(status.st_size), str(status.st_mtime_ns)


def hash_content(content: bytes) -> str:
    """Return the digest that a file with some content would have."""
    return _hash_stream(io.BytesIO(content), len(content))


def _hash_file(path: Path) -> tuple[str, str]:
    """Return a file's digest, and its modification time if the digest covers only samples."""
    with path.open("rb", buffering=0) as file:
        status = os.fstat(file.fileno())
        digest = _hash_stream(file, status.st_size)
    return digest, "" if status.st_size <= MAX_HASHED_BYTES else str(status.st_mtime_ns)


def _hash_stream(stream: BinaryIO, num_bytes: int) -> str:
    import xxhash

    digest = xxhash.xxh3_128()
    if num_bytes <= MAX_HASHED_BYTES:
        for _ in range(0, num_bytes, HASH_BLOCK_BYTES):
            digest.update(stream.read(HASH_BLOCK_BYTES))
        return digest.hexdigest()
    digest.update(str(num_bytes).encode())
    last_offset = max(num_bytes - HASH_BLOCK_BYTES, 0)
    for index in range(NUM_SAMPLED_BLOCKS):
        stream.seek(last_offset * index // (NUM_SAMPLED_BLOCKS - 1))
        digest.update(stream.read(HASH_BLOCK_BYTES))
    return digest.hexdigest()


class _LineHash:
    """The hash of lines joined by newlines, which are not kept in memory."""

    def __init__(self) -> None:
        import xxhash

        self.state = xxhash.xxh3_128()
        self.is_empty = True

    def add(self, line: str) -> None:
        self.state.update(os.fsencode(line if self.is_empty else f"\n{line}"))
        self.is_empty = False
