"""Discovery of a task's split files and directories, and reading of files from archives."""

from __future__ import annotations

import bz2
import io
import lzma
import re
import struct
import tarfile
import zipfile
import zlib
from typing import TYPE_CHECKING

from mlscale.core.data.saved_datasets import (
    VALIDATION_SPLIT_NAMES,
    is_dataset_dict,
    is_saved_dataset,
    list_saved_splits,
    select_saved_split,
)
from mlscale.core.errors import UserError, summarize_error

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.core.data.labeled.base import SplitName

TRAIN_SPLIT_PATTERN = re.compile("train(ing)?", re.IGNORECASE)
SPLIT_NAME_VARIANTS: dict[SplitName, tuple[str, ...]] = {
    "dev": ("dev", "dev_matched", "validation", "valid", "val", "testa"),
    "test": ("test", "testing", "testb"),
}
"""Strings that replace "train" in the file names of the other splits."""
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


def find_split_files(path: Path) -> dict[SplitName, Path]:
    """Return the file of each split of a task.

    Args:
        path: A single file with all examples; a file with "train" in its name, next to the other
            splits; or a directory with one such file, possibly one level down as in Hub downloads.
            For a dataset written by `save_to_disk`, each split's directory counts as its file.

    Raises:
        UserError: The training file was not found or is ambiguous.
    """
    if is_dataset_dict(path):
        return _find_saved_splits(path)
    if is_saved_dataset(path):
        siblings = find_sibling_splits(path)
        saved = {name: split for name, split in siblings.items() if is_saved_dataset(split)}
        return {"train": path, **saved}
    if path.is_dir():
        candidates = _find_train_files(path) or [
            file
            for directory in _list_subdirectories(path)
            for file in _find_train_files(directory)
        ]
        if len(candidates) != 1:
            raise UserError(
                f"{path} has {len(candidates) or 'no'} files with 'train' in their names",
                "pass the training file itself with --task",
            )
        return find_split_files(candidates[0])
    if not path.is_file():
        raise UserError(f"{path}: no such file or directory")
    return {"train": path, **find_sibling_splits(path)}


def _find_saved_splits(path: Path) -> dict[SplitName, Path]:
    """Return the directories of the training, validation and test splits of a `DatasetDict`."""
    saved, (train, _) = list_saved_splits(path), select_saved_split(path)
    splits: dict[SplitName, Path] = {"train": train}
    aliases: dict[SplitName, tuple[str, ...]] = {"dev": VALIDATION_SPLIT_NAMES, "test": ("test",)}
    for split_name, names in aliases.items():
        if matches := [saved[name] for name in names if saved.get(name, train) != train]:
            splits[split_name] = matches[0]
    return splits


def find_split_directories(path: Path) -> dict[SplitName, Path]:
    """Return the directory of each split in a directory-per-class dataset, or {} otherwise.

    `path` contains either the split directories or the class directories themselves.
    """
    if not path.is_dir() or is_saved_dataset(path):
        return {}
    train_dirs = [
        entry
        for entry in _list_visible(path)
        if TRAIN_SPLIT_PATTERN.search(entry.name) and _list_subdirectories(entry)
    ]
    if train_dirs:
        return {"train": train_dirs[0], **find_sibling_splits(train_dirs[0])}
    class_dirs = [entry for entry in _list_subdirectories(path) if not is_saved_dataset(entry)]
    return {"train": path, **find_sibling_splits(path)} if len(class_dirs) > 1 else {}


def find_sibling_splits(path: Path) -> dict[SplitName, Path]:
    """Find the validation and test splits next to a path with "train" in its name."""
    if not TRAIN_SPLIT_PATTERN.search(path.name):
        return {}
    siblings = {entry.name.lower(): entry for entry in _list_visible(path.parent)}
    splits: dict[SplitName, Path] = {}
    for split_name, names in SPLIT_NAME_VARIANTS.items():
        candidates = [TRAIN_SPLIT_PATTERN.sub(name, path.name).lower() for name in names]
        matches = [siblings[candidate] for candidate in candidates if candidate in siblings]
        if matches:
            splits[split_name] = matches[0]
    return splits


def _list_visible(path: Path) -> list[Path]:
    """List a directory in sorted order, skipping names that start with "." or "_"."""
    return [entry for entry in sorted(path.iterdir()) if not entry.name.startswith((".", "_"))]


def _find_train_files(directory: Path) -> list[Path]:
    return [
        entry
        for entry in _list_visible(directory)
        if TRAIN_SPLIT_PATTERN.search(entry.name) and (entry.is_file() or is_saved_dataset(entry))
    ]


def _list_subdirectories(path: Path) -> list[Path]:
    return [entry for entry in _list_visible(path) if entry.is_dir()] if path.is_dir() else []


def read_archive_members(path: Path, pattern: str) -> dict[str, bytes]:
    """Read the files of a directory, wheel, zip or tar archive whose path ends in `pattern`.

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
                contents = {
                    member: archive.read(member)
                    for member in archive.namelist()
                    if regex.match(member)
                }
        else:
            contents = _untar(path.read_bytes(), regex)
        for name, content in contents.items():
            if name.endswith(".bz2"):
                bz2.decompress(content)  # detect corruption while the archive can be named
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
        contents = _untar(content, regex)
    except ARCHIVE_ERRORS as error:
        raise UserError(f"cannot read the nested archive: {summarize_error(error)}") from error
    if not contents:
        raise UserError("the nested archive contains none of the expected files")
    return contents


def _untar(content: bytes, regex: re.Pattern[str]) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        return {
            member.name: file.read()
            for member in archive
            if regex.match(member.name) and (file := archive.extractfile(member)) is not None
        }
