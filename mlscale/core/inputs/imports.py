"""Finding the user's files that an import statement runs, without importing anything."""

from __future__ import annotations

import ast
import importlib.util
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from mlscale.core.inputs.file_filter import is_user_file
from mlscale.core.inputs.fingerprints import get_input_name

_INITIAL_IMPORT_PATH = frozenset(sys.path)
"""User code may add to the import path, and the result must not depend on whether it has run."""


class Import(NamedTuple):
    """One name of an import statement. `name` is empty for `import module`."""

    module: str
    level: int
    name: str
    bound_name: str


def list_imports(statement: ast.stmt) -> Iterator[Import]:
    """Yield the imports of a statement, including those inside its functions."""
    for node in ast.walk(statement):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield Import(alias.name, 0, "", alias.asname or alias.name.partition(".")[0])
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                yield Import(node.module or "", node.level, alias.name, alias.asname or alias.name)


class ImportResolver:
    """Resolves the imports of the code in some locations.

    Args:
        locations: The `FILE.py` or `module` of each reference that the user gave.
    """

    def __init__(self, locations: Sequence[str]) -> None:
        files = [Path(location) for location in locations if location.endswith(".py")]
        self._folders = [*(file.resolve().parent for file in files), Path.cwd()]
        self._packages = {name.partition(".")[0] for name in locations if not name.endswith(".py")}

    def find_files(self, item: Import, importer: str) -> tuple[str, ...] | None:
        """Return the input names of all files that may match, or None if the module is not found.

        A library has no such files.

        Args:
            item: The import.
            importer: The file that contains it.
        """
        parts = [part for part in (*item.module.split("."), item.name) if part not in ("", "*")]
        if item.level:
            package = Path(importer).absolute()
            for _ in range(item.level):
                package = package.parent
            initializer = _select_files([package / "__init__.py"])
            return initializer + _find_module_files([package], parts)
        if parts[0] == "mlscale":
            return ()
        if files := _find_module_files(self._folders, parts):
            return files
        spec = importlib.util.find_spec(parts[0])  # Without a dot, this imports nothing.
        if spec is None:
            return None
        folders = [
            path.parent
            for path in map(Path, spec.submodule_search_locations or [spec.origin or ""])
            if path.is_absolute() and (parts[0] in self._packages or is_user_file(path / "_"))
        ]
        if not (set(sys.path) - _INITIAL_IMPORT_PATH).isdisjoint(map(str, folders)):
            return None
        return _find_module_files(folders, parts)


def _find_module_files(folders: Iterable[Path], parts: Sequence[str]) -> tuple[str, ...]:
    """Return the files of a module and of its packages."""
    stems = [
        folder.joinpath(*parts[: index + 1]) for folder in folders for index in range(len(parts))
    ]
    return _select_files(
        path for stem in stems for path in (stem / "__init__.py", stem.with_suffix(".py"))
    )


def _select_files(paths: Iterable[Path]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(get_input_name(path) for path in paths if path.is_file()))
