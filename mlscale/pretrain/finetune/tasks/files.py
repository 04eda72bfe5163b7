"""Where the parts of a task lie, files beside one another or folders, and what archives hold."""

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

from mlscale.core.errors import UserError, one_line

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.pretrain.finetune.tasks.base import PartName

TRAIN = re.compile("train(ing)?", re.IGNORECASE)
BESIDE: dict[PartName, tuple[str, ...]] = {
    "dev": ("dev", "dev_matched", "validation", "valid", "val", "testa"),
    "test": ("test", "testing", "testb"),
}
"""What stands in the names of other parts where that of the first has "train"."""
DAMAGED = (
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
"""What the standard library raises of archives that are damaged, encrypted or of another kind."""


def parts_at(path: Path) -> dict[PartName, Path]:
    """Return the files of a task's parts.

    Args:
        path: A file with all texts; one with "train" in its name, others beside it; or a folder
            with one such file, which may be in a folder of its own, as in copies from the hub.

    Raises:
        UserError: There is none.
    """
    if path.is_dir():
        found = _to_learn_from(path) or [
            file for folder in _folders(path) for file in _to_learn_from(folder)
        ]
        if len(found) != 1:
            raise UserError(
                f"{path} has {len(found) or 'no'} files with 'train' in their names",
                "name the file to learn from",
            )
        path = found[0]
    if not path.is_file():
        raise UserError(f"{path}: no such file or folder")
    return {"train": path, **beside(path)}


def folders_at(path: Path) -> dict[PartName, Path]:
    """Return the folders of a task's parts, each with a folder for every class; {} without any.

    Args:
        path: A folder with such folders; or one with a folder for every class.
    """
    if not path.is_dir():
        return {}
    found = [one for one in _inside(path) if TRAIN.search(one.name) and _folders(one)]
    if found:
        return {"train": found[0], **beside(found[0])}
    return {"train": path, **beside(path)} if len(_folders(path)) > 1 else {}


def beside(path: Path) -> dict[PartName, Path]:
    """Return the other parts of a file or folder with "train" in its name."""
    if not TRAIN.search(path.name):
        return {}
    there = {one.name.lower(): one for one in _inside(path.parent)}
    found: dict[PartName, Path] = {}
    for part, names in BESIDE.items():
        wanted = [TRAIN.sub(name, path.name).lower() for name in names]
        known = [there[one] for one in wanted if one in there]
        if known:
            found[part] = known[0]
    return found


def _inside(path: Path) -> list[Path]:
    """Return what a folder holds, without what is hidden."""
    return [one for one in sorted(path.iterdir()) if not one.name.startswith((".", "_"))]


def _to_learn_from(folder: Path) -> list[Path]:
    return [one for one in _inside(folder) if one.is_file() and TRAIN.search(one.name)]


def _folders(path: Path) -> list[Path]:
    return [one for one in _inside(path) if one.is_dir()] if path.is_dir() else []


def members(path: Path, pattern: str) -> dict[str, bytes]:
    """Return the files of a folder, wheel, zip or tar archive whose path matches.

    Args:
        path: Where they are.
        pattern: Regular expression that the end of a path matches.

    Raises:
        UserError: It cannot be read, or has none.
    """
    wanted = re.compile(f"(^|.*/){pattern}$")
    try:
        if path.is_dir():
            names = {one.relative_to(path).as_posix(): one for one in sorted(path.rglob("*"))}
            found = {name: one.read_bytes() for name, one in names.items() if wanted.match(name)}
        elif zipfile.is_zipfile(path):
            with zipfile.ZipFile(path) as archive:
                found = {one: archive.read(one) for one in archive.namelist() if wanted.match(one)}
        else:
            found = _untar(path.read_bytes(), wanted)
        for name, content in found.items():
            if name.endswith(".bz2"):
                bz2.decompress(content)  # damage within is found here, where its archive is known
    except DAMAGED as error:
        raise UserError(f"cannot read {path}: {one_line(error)}") from error
    if not found:
        raise UserError(f"{path} has no file {pattern.replace(chr(92), '')}")
    return found


def tar_members(content: bytes, wanted: re.Pattern[str]) -> dict[str, bytes]:
    """Return the files of a tar archive whose path matches, none of them written to disk.

    Raises:
        UserError: It is damaged, or has none.
    """
    try:
        found = _untar(content, wanted)
    except DAMAGED as error:
        raise UserError(f"cannot read the archive within: {one_line(error)}") from error
    if not found:
        raise UserError("the archive within has none of the files looked for")
    return found


def _untar(content: bytes, wanted: re.Pattern[str]) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        return {
            one.name: file.read()
            for one in archive
            if wanted.match(one.name) and (file := archive.extractfile(one)) is not None
        }
