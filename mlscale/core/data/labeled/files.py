"""Discovery of a task's class directories, and reading of files from archives."""

from __future__ import annotations

import bz2
import io
import lzma
import re
import struct
import tarfile
import zipfile
import zlib
from pathlib import Path

from mlscale.core.data.expansion import check_expansion, check_zip_expansion, read_expanded
from mlscale.core.data.resolve import TRAIN_SPLIT_PATTERN, find_sibling_splits, list_visible
from mlscale.core.data.saved_datasets import is_saved_dataset
from mlscale.core.data.splits import SplitName, infer_split
from mlscale.core.errors import UserError, summarize_error

ARCHIVE_ERRORS = (
    OSError,
    EOFError,
    LookupError,
    RuntimeError,
    ValueError,
    struct.error,
    zlib.error,
    lzma.LZMAError,
    tarfile.TarError,
    zipfile.BadZipFile,
)
"""Exceptions that the standard library raises for corrupt, encrypted or unsupported archives."""


def find_split_directories(path: Path) -> dict[SplitName, Path]:
    """Return the directory of each split in a directory-per-class dataset, or {} otherwise.

    `path` contains either the split directories or the class directories themselves.
    """
    if not path.is_dir() or is_saved_dataset(path):
        return {}
    train_dirs = [
        entry
        for entry in list_visible(path)
        if TRAIN_SPLIT_PATTERN.search(entry.name) and _list_subdirectories(entry)
    ]
    if train_dirs:
        return {"train": train_dirs[0], **find_sibling_splits(train_dirs[0])}
    class_dirs = [entry for entry in _list_subdirectories(path) if not is_saved_dataset(entry)]
    if any(infer_split(entry.name, is_strict=True) == "train" for entry in class_dirs):
        return {}  # directories of splits, with tables in them
    return {"train": path, **find_sibling_splits(path)} if len(class_dirs) > 1 else {}


def select_held_out_directory(
    path: Path, split_dirs: dict[SplitName, Path]
) -> dict[SplitName, Path]:
    """Return the directory of classes that is held out, as "train".

    Raises:
        UserError: There is only a training split.
    """
    if split_dirs["train"] == path:
        return {"train": path}
    if directory := split_dirs.get("dev") or split_dirs.get("test"):
        return {"train": directory}
    raise UserError(f"{path} has only a training split")


def _list_subdirectories(path: Path) -> list[Path]:
    return [entry for entry in list_visible(path) if entry.is_dir()] if path.is_dir() else []


def read_archive_members(path: Path, pattern: str) -> dict[str, bytes]:
    """Read the files of a directory, wheel, zip or tar archive whose path ends in `pattern`.

    Files that end in `.bz2` are decompressed.

    Raises:
        UserError: The archive cannot be read, or no file matches the regular expression.
    """
    regex = re.compile(f"(^|.*/){pattern}$")
    try:
        if path.is_dir():
            names = {file.relative_to(path).as_posix(): file for file in sorted(path.rglob("*"))}
            contents = {
                name: file.read_bytes() for name, file in names.items() if regex.match(name)
            }
        elif zipfile.is_zipfile(path):
            with zipfile.ZipFile(path) as archive:
                members = [member for member in archive.infolist() if regex.match(member.filename)]
                check_zip_expansion(str(path), members, path.stat().st_size)
                contents = {member.filename: archive.read(member) for member in members}
        else:
            contents = _untar(path.read_bytes(), regex, str(path))
        for name, content in contents.items():
            if name.endswith(".bz2"):
                with bz2.open(io.BytesIO(content)) as stream:
                    contents[name] = read_expanded(stream, f"{name} in {path}", len(content))
    except ARCHIVE_ERRORS as error:
        raise UserError(f"cannot read {path}: {summarize_error(error)}") from error
    if not contents:
        raise UserError(f"{path} contains no file matching {pattern.replace(chr(92), '')}")
    return contents


def read_tar_members(content: bytes, regex: re.Pattern[str]) -> dict[str, bytes]:
    """Read the matching files of an in-memory tar archive, without writing to disk.

    Raises:
        UserError: The archive is corrupt or contains no matching file.
    """
    try:
        contents = _untar(content, regex, "the nested archive")
    except ARCHIVE_ERRORS as error:
        raise UserError(f"cannot read the nested archive: {summarize_error(error)}") from error
    if not contents:
        raise UserError("the nested archive contains none of the expected files")
    return contents


def _untar(content: bytes, regex: re.Pattern[str], name: str) -> dict[str, bytes]:
    contents = {}
    num_bytes = 0
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        for member in archive:
            if regex.match(member.name) and (file := archive.extractfile(member)) is not None:
                num_bytes += member.size
                check_expansion(name, num_bytes, len(content))
                contents[member.name] = file.read()
    return contents
