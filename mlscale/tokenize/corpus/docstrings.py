"""The default corpus: documentation strings of the Python packages that are installed anyway."""

from __future__ import annotations

import hashlib
import importlib.util
import os
import platform
import sysconfig
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from mlscale.core.data.texts import docstrings
from mlscale.core.environment import version_of
from mlscale.core.errors import UserError, unknown_name
from mlscale.core.files import write_atomic

if TYPE_CHECKING:
    from collections.abc import Callable

STANDARD_LIBRARY = "python"
PACKAGES = (
    "torch",
    "transformers",
    "numpy",
    "pandas",
    "datasets",
    "matplotlib",
    "gymnasium",
    STANDARD_LIBRARY,
)
SPEC = "docstrings"
FORM = "1"
"""Of the cached file: raised when the same packages give another text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Packages:
    """Packages whose documentation strings are read.

    Args:
        versions: Of each its version, in the order of reading.
        missing: Those of the default that are not installed.
    """

    versions: dict[str, str]
    missing: tuple[str, ...]

    def sentence(self) -> str:
        """Return names and versions on one line."""
        return ", ".join(f"{name} {version}" for name, version in self.versions.items())


def find_packages(spec: str) -> Packages:
    """Return the packages that `docstrings` or `docstrings:NAME,NAME` stands for.

    Raises:
        UserError: One is not known or not installed, or none is.
    """
    named = [name for name in spec.removeprefix(SPEC).removeprefix(":").split(",") if name]
    for name in named:
        if name not in PACKAGES:
            raise unknown_name("package", name, PACKAGES, listing=f"one of {', '.join(PACKAGES)}")
    versions, missing = {}, []
    for name in named or PACKAGES:
        version = platform.python_version() if name == STANDARD_LIBRARY else version_of(name)
        if version is None:
            missing.append(name)
        else:
            versions[name] = version
    if named and missing:
        raise UserError(f"{missing[0]} is not installed", f"pip install {missing[0]}")
    return Packages(versions=versions, missing=tuple(missing))


def cached_docstrings(packages: Packages, tell: Callable[[int, int], None]) -> Path:
    """Return the file that holds the documentation strings of packages, written if need be.

    Args:
        packages: Which.
        tell: Called with how many source files of how many were read.

    Raises:
        UserError: The cache cannot be written.
    """
    key = hashlib.sha256(f"{FORM} {packages.sentence()}".encode()).hexdigest()[:16]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    path = cache / "mlscale" / f"docstrings-{key}.txt"
    if path.is_file():
        return path
    files = [file for name in packages.versions for file in _sources(name)]
    texts = []
    for number, file in enumerate(files):
        texts += _texts_of(file)
        tell(number + 1, len(files))
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(
            f"cannot write {path.parent}: {error.strerror}",
            "name another cache: export XDG_CACHE_HOME=DIR",
        ) from error
    write_atomic(path, "".join(f"{text}\n\n" for text in dict.fromkeys(texts)))
    return path


def _sources(package: str) -> list[Path]:
    """Return the source files of a package by their path below it, tests left out."""
    if package == STANDARD_LIBRARY:
        folder = Path(sysconfig.get_paths()["stdlib"])
    else:
        spec = importlib.util.find_spec(package)
        if spec is None or spec.origin is None:
            return []
        folder = Path(spec.origin).parent
    skipped = {"test", "tests", "testing", "site-packages", "dist-packages", "idlelib", "lib2to3"}
    found = (path for path in folder.rglob("*.py") if path.is_file())
    kept = (path for path in found if not skipped & set(path.relative_to(folder).parts))
    return sorted(kept, key=lambda path: path.relative_to(folder).as_posix())


def _texts_of(file: Path) -> list[str]:
    """Return the documentation strings of a file as plain text; none where it does not parse."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of the parser, about other people's escapes
        try:
            texts = docstrings(file.read_text(encoding="utf-8"))
        except (OSError, SyntaxError, ValueError, RecursionError):
            return []
    return [text for text in texts if "\0" not in text and _is_unicode(text)]


def _is_unicode(text: str) -> bool:
    """Return whether a text can be written as UTF-8: escapes may name half a character."""
    return not any("\ud800" <= one <= "\udfff" for one in text)
