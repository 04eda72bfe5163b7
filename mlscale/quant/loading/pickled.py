"""What torch.save wrote, read without running anything that it names.

A pickle is a program. torch's reader for weights knows tensors, numbers, text and containers and
rejects every other name; those names are found by disassembling the pickle, not by running it.
Objects that are plain data are replaced by inert placeholders. Only `trust` runs the pickle.
"""

from __future__ import annotations

import io
import pickle
import pickletools
import re
import warnings
import zipfile
from collections import deque
from typing import TYPE_CHECKING, Any, BinaryIO

import torch
from torch.serialization import get_unsafe_globals_in_checkpoint

from mlscale.core.errors import UserError, one_line
from mlscale.quant.loading.kinds import is_compressed, read_directory
from mlscale.quant.loading.placeholders import Placeholder, make_placeholders
from mlscale.quant.loading.words import listed, printable

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from mlscale.quant.loading.kinds import Format


REFUSED = re.compile(r"WeightsUnpickler error: (.*)")
MAX_PLACEHOLDERS = 200


def read_pickled(path: Path, form: Format, *, trust: bool) -> tuple[Any, tuple[str, ...]]:
    """Return what a file holds, and notes on how it was read.

    Tensors of a zip file are mapped: they take memory when they are used.

    Args:
        path: A file written by torch.save, or a plain pickle.
        form: "torch zip", "torch legacy" or "pickle".
        trust: Whether to run the code that the file names.

    Raises:
        UserError: It is damaged, or names objects that are refused, which the error lists.
    """
    if form == "pickle":
        return _plain_pickle(path, trust=trust)
    names, is_whole = unsafe_names(path, form)
    if trust:
        return _load(path, form, trust=True), _trusted(path, names, is_whole)
    if not names or not is_whole:
        return _load(path, form, trust=False), ()
    return _load_with_placeholders(path, form, names)


def _load_with_placeholders(
    path: Path, form: Format, names: list[str]
) -> tuple[Any, tuple[str, ...]]:
    """Load a file whose other objects are plain data, without importing their classes."""
    if len(names) > MAX_PLACEHOLDERS:
        raise _refused(path, names)
    try:
        with torch.serialization.safe_globals(make_placeholders(names)):
            content = _load(path, form, trust=False)
    except UserError:
        raise _refused(path, names) from None
    if isinstance(content, Placeholder):
        raise _refused(path, names)
    return content, (f"read as plain data, without running their code: {listed(names)}",)


def _plain_pickle(path: Path, *, trust: bool) -> tuple[Any, tuple[str, ...]]:
    names, is_whole = unsafe_names(path, "pickle")
    if trust:
        return _run_pickle(path), _trusted(path, names, is_whole)
    if names:
        raise _refused(path, names)
    raise UserError(
        f"{path} is a plain pickle, not a file of torch.save",
        "save it with torch.save, or give --trust to run the code that it names",
    )


def _load(path: Path, form: Format, *, trust: bool) -> Any:
    mapped = form == "torch zip" and not is_compressed(read_directory(path))
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about old formats, to those who write them
            return torch.load(path, map_location="cpu", weights_only=not trust, mmap=mapped)
    except pickle.UnpicklingError as error:
        names, _ = unsafe_names(path, form)
        raise (_refused(path, names) if names and not trust else _cannot(path, error)) from None
    except (AttributeError, ModuleNotFoundError) as error:
        raise UserError(
            f"{path} holds an object whose code is not here: {printable(one_line(error), 200)}",
            "save model.state_dict() where the model is defined, and give that",
        ) from None
    except Exception as error:  # noqa: BLE001 - a damaged file raises any kind
        raise UserError(
            f"{path} is cut short or damaged: {printable(one_line(error), 200)}",
            "download or save it again",
        ) from None


def _run_pickle(path: Path) -> Any:
    try:
        with path.open("rb") as file:
            return pickle.load(file)  # noqa: S301 - the user gave --trust
    except Exception as error:  # noqa: BLE001 - a pickle runs any code
        raise UserError(f"{path} cannot be unpickled: {printable(one_line(error), 200)}") from None


def _refused(path: Path, names: list[str]) -> UserError:
    hint = "save a state dict with torch.save, or give --trust to run the code that it names"
    if "args" in path.name or any("TrainingArguments" in name for name in names):
        hint = f"it holds settings of a training run; give the file with the weights. Or: {hint}"
    return UserError(
        f"{path} is not read, as reading it would run code: it names {listed(names)}", hint
    )


def _cannot(path: Path, error: pickle.UnpicklingError) -> UserError:
    found = REFUSED.search(str(error))
    reason = found[1] if found else one_line(error)
    return UserError(
        f"{path} is not what torch.save writes of weights, or damaged: {printable(reason, 200)}",
        "save a state dict with torch.save, or give --trust to run the code that it names",
    )


def _trusted(path: Path, names: list[str], is_whole: bool) -> tuple[str, ...]:
    if names:
        return (f"--trust: reading {path.name} ran the code that it names: {listed(names)}",)
    if not is_whole:
        return (f"--trust: reading {path.name} ran what code it names, which could not be listed",)
    return ()


LEGACY_PICKLES = 5
"""Magic number, protocol, system, object, keys of storages: then come the storages' bytes."""
STRINGS = {"SHORT_BINUNICODE", "BINUNICODE", "BINUNICODE8", "UNICODE"}
GETS = {"BINGET", "LONG_BINGET", "GET"}
PUTS = {"BINPUT", "LONG_BINPUT", "PUT"}


def unsafe_names(path: Path, form: Format) -> tuple[list[str], bool]:
    """Return the names that are refused, sorted, and whether the pickle could be taken apart.

    Args:
        path: The file.
        form: "torch zip", "torch legacy" or "pickle".
    """
    names: set[str] = set()
    is_whole = True
    try:
        for pickles, file in _streams(path, form):
            for _ in range(pickles):
                names.update(pickle_names(file))
    except Exception:  # noqa: BLE001 - a damaged pickle raises any kind; reading it says how
        is_whole = False
    return sorted(_refused_by_torch(names)), is_whole


def pickle_names(file: BinaryIO) -> Iterator[str]:
    """Yield "module.name" of everything that the pickle at a file's position would import.

    Raises:
        ValueError: It is no pickle, or cut short, or makes a name up as it runs.
    """
    texts: deque[Any] = deque(maxlen=2)  # what was pushed last
    memo: dict[int, Any] = {}
    argument: Any
    for opcode, argument, _ in pickletools.genops(file):
        if opcode.name in STRINGS:
            texts.append(argument)
        elif opcode.name in GETS:
            texts.append(memo.get(int(argument)))
        elif opcode.name in PUTS or opcode.name == "MEMOIZE":
            place = len(memo) if argument is None else int(argument)
            memo[place] = texts[-1] if texts else None
        elif opcode.name in ("GLOBAL", "INST"):
            yield ".".join(argument.split(" ", 1))
        elif opcode.name == "STACK_GLOBAL":
            yield _joined(list(texts))
        elif opcode.name.startswith("EXT"):
            yield f"copyreg.extension_{argument}"
        elif opcode.name not in ("PROTO", "FRAME"):
            texts.append(None)


def _joined(parts: list[Any]) -> str:
    if len(parts) != 2 or not all(isinstance(part, str) for part in parts):
        raise ValueError("a name is made up as the pickle runs")
    return ".".join(parts)


def _streams(path: Path, form: Format) -> Iterator[tuple[int, BinaryIO]]:
    """Yield the number of pickles to take apart and the file that they are in."""
    if form == "torch zip":
        with zipfile.ZipFile(path) as archive:
            for name in archive.namelist():
                if name.split("/", 1)[-1] == "data.pkl":
                    yield 1, io.BytesIO(archive.read(name))
        return
    with path.open("rb") as file:
        yield (LEGACY_PICKLES if form == "torch legacy" else 1), file


def _refused_by_torch(names: set[str]) -> list[str]:
    """Return those of the names that torch does not take for harmless.

    torch answers for zip files and old opcodes only, so it is asked about a pickle of ours that
    imports the same names.
    """
    if not names:
        return []
    odd = {name for name in names if "\n" in name or "." not in name or not name.isascii()}
    lines = [f"c{name.replace('.', chr(10), 1)}\n" for name in names - odd]
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("archive/data.pkl", b"\x80\x02" + "".join(lines).encode() + b".")
        archive.writestr("archive/version", "3\n")
    file.seek(0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return [*odd, *get_unsafe_globals_in_checkpoint(file)]
