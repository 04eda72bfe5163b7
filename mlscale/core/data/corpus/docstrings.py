"""The default corpus: the docstrings of installed Python packages."""

from __future__ import annotations

import hashlib
import importlib.util
import platform
import sysconfig
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from mlscale.core.data.texts import extract_docstrings
from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.system.environment import get_cache_dir, get_package_version
from mlscale.core.system.files import write_atomic

STDLIB_PACKAGE_NAME = "python"
DOCSTRING_PACKAGES = (
    "torch",
    "transformers",
    "numpy",
    "pandas",
    "datasets",
    "matplotlib",
    "gymnasium",
    STDLIB_PACKAGE_NAME,
)
HELD_OUT_PACKAGE = "scipy"
"""A dependency that the default corpus omits, so that its text is new to what is trained on it."""
DOCSTRINGS_SPEC = "docstrings"
DOCSTRING_CACHE_VERSION = "1"
"""Version of the cached corpus; increment it when the same packages yield different text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PackageSelection:
    """Packages whose docstrings form the corpus.

    Attributes:
        versions: Version of each package, in reading order.
        missing: Default packages that are not installed.
    """

    versions: dict[str, str]
    missing: tuple[str, ...]

    def describe(self) -> str:
        """Format the package names and versions as one line."""
        return ", ".join(f"{name} {version}" for name, version in self.versions.items())


def parse_package_names(version: str) -> set[str]:
    """Return the packages in the `version` of a corpus, which `PackageSelection` has described."""
    return {entry.split()[0] for entry in version.replace(";", ",").split(",") if entry.strip()}


def find_packages(spec: str) -> PackageSelection:
    """Resolve `docstrings` or `docstrings:NAME,NAME` to installed packages.

    Raises:
        UserError: A named package is not supported or not installed.
    """
    named = [
        name for name in spec.removeprefix(DOCSTRINGS_SPEC).removeprefix(":").split(",") if name
    ]
    supported = (*DOCSTRING_PACKAGES, HELD_OUT_PACKAGE)
    for name in named:
        if name not in supported:
            raise make_unknown_name_error(
                "package", name, supported, listing=f"one of {', '.join(supported)}"
            )
    versions = {}
    missing = []
    for name in named or DOCSTRING_PACKAGES:
        version = (
            platform.python_version() if name == STDLIB_PACKAGE_NAME else get_package_version(name)
        )
        if version is None:
            missing.append(name)
        else:
            versions[name] = version
    if named and missing:
        raise UserError(f"{missing[0]} is not installed", f"pip install {missing[0]}")
    return PackageSelection(versions=versions, missing=tuple(missing))


def get_docstring_corpus_file(
    packages: PackageSelection, on_progress: Callable[[int, int], None]
) -> Path:
    """Return the cached file of the packages' docstrings, creating it if necessary.

    `on_progress` receives the number of source files read and the total.

    Raises:
        UserError: The cache cannot be written.
    """
    key = hashlib.sha256(f"{DOCSTRING_CACHE_VERSION} {packages.describe()}".encode()).hexdigest()[
        :16
    ]
    path = get_cache_dir() / f"docstrings-{key}.txt"
    if path.is_file():
        return path
    files = [file for name in packages.versions for file in _list_source_files(name)]
    texts = []
    for index, file in enumerate(files):
        texts += _extract_docstrings(file)
        on_progress(index + 1, len(files))
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(
            f"cannot write {path.parent}: {error.strerror}",
            "choose another cache directory with the environment variable XDG_CACHE_HOME",
        ) from error
    write_atomic(path, "".join(f"{text}\n\n" for text in dict.fromkeys(texts)))
    return path


def _list_source_files(package: str) -> list[Path]:
    """List a package's source files, excluding tests, sorted by relative path."""
    if package == STDLIB_PACKAGE_NAME:
        directory = Path(sysconfig.get_paths()["stdlib"])
    else:
        spec = importlib.util.find_spec(package)
        if spec is None or spec.origin is None:
            return []
        directory = Path(spec.origin).parent
    skipped = {"test", "tests", "testing", "site-packages", "dist-packages", "idlelib", "lib2to3"}
    files = (path for path in directory.rglob("*.py") if path.is_file())
    included = (path for path in files if not skipped & set(path.relative_to(directory).parts))
    return sorted(included, key=lambda path: path.relative_to(directory).as_posix())


def _extract_docstrings(file: Path) -> list[str]:
    """Extract a file's docstrings as plain text, or none if the file does not parse."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # invalid escapes in third-party code
        try:
            texts = extract_docstrings(file.read_text(encoding="utf-8"))
        except (OSError, SyntaxError, ValueError, RecursionError):
            return []
    return [text for text in texts if "\0" not in text and _is_encodable(text)]


def _is_encodable(text: str) -> bool:
    """Return whether a text can be encoded as UTF-8; escapes can produce lone surrogates."""
    return not any("\ud800" <= char <= "\udfff" for char in text)
