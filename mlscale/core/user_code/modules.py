"""Executing a user's file as a module that behaves as the script would.

`project/net.py` becomes the module `net`, which worker processes of any start method can import to
unpickle its classes. If `import net` would find something else, the module gets a name under
`mlscale.core.user_code.shadowed`.
"""

from __future__ import annotations

import contextlib
import importlib.machinery
import importlib.util
import multiprocessing
import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any

from mlscale.core.inputs.user_files import watch_user_code
from mlscale.core.system.script_state import (
    get_command_directory,
    get_script_state,
    run_as_script,
    use_new_script_state,
)
from mlscale.core.user_code import shadowed
from mlscale.core.user_code.call_monitor import monitor_user_calls
from mlscale.core.user_code.protection.guard import protect_user_files


@dataclass(slots=True)
class _Imports:
    """What one command or job has imported.

    Attributes:
        modules: The latest module of each file.
        flags: The options for which each of these modules has been used.
        scripts: The modules that may have been `__main__` when they wrote a pickle.
        replaced: The earlier entries of `sys.modules`, or None where there was none.
        folders: The entries that were added to `sys.path`.
    """

    modules: dict[Path, ModuleType] = field(default_factory=dict)
    flags: dict[Path, set[str]] = field(default_factory=dict)
    scripts: list[ModuleType] = field(default_factory=list)
    replaced: dict[str, ModuleType | None] = field(default_factory=dict)
    folders: list[str] = field(default_factory=list)


_scopes: list[_Imports] = []
_chosen_directories: dict[str, str] = {}
"""The directories that modules chose on import, which Python does not repeat for another job."""


@contextlib.contextmanager
def user_code_scope() -> Iterator[None]:
    """Run a command or job, whose user code leaves no working directory or module behind."""
    imports = _Imports()
    main = vars(sys.modules["__main__"])
    sets_main_lookup = "__getattr__" not in main
    if sets_main_lookup:
        main["__getattr__"] = _find_in_user_files
    _scopes.append(imports)
    try:
        with use_new_script_state(), monitor_user_calls():
            yield
    finally:
        _scopes[:] = [scope for scope in _scopes if scope is not imports]
        if sets_main_lookup:
            del main["__getattr__"]
        sys.path[:] = [entry for entry in sys.path if entry not in imports.folders]
        for name, module in imports.replaced.items():
            if module is None:
                sys.modules.pop(name, None)
            else:
                sys.modules[name] = module


def add_script(module: ModuleType | None) -> None:
    """Let a pickle find in a module the classes that it defined when it was `__main__`."""
    if _scopes and module is not None:
        _scopes[-1].scripts.append(module)


def _find_in_user_files(name: str) -> Any:
    """Look up `__main__.NAME`, as the pickles that a file wrote under `python` refer to it."""
    modules = [module for scope in _scopes for module in scope.scripts]
    for module in reversed(modules):
        if name in vars(module) and not name.startswith("__"):
            return vars(module)[name]
    raise AttributeError(f"module '__main__' has no attribute {name!r}")


def import_user_module(name: str) -> ModuleType:
    """Import a user's module and record it, and the files that it reads, as inputs of the run."""
    imports = _scopes[-1] if _scopes else _Imports()
    _add_to_path(get_command_directory(), imports)  # Console scripts do not search it.
    with _start_script(keeps_directory=True), protect_user_files(), watch_user_code(name):
        start = Path.cwd()
        if name in sys.modules and name in _chosen_directories:
            os.chdir(_chosen_directories[name])
        else:
            _chosen_directories.pop(name, None)
        module = importlib.import_module(name)
        add_script(module)
        if Path.cwd() != start:
            _chosen_directories[name] = str(Path.cwd())
        return module


def import_user_file(path: Path, flag: str) -> ModuleType:
    """Execute a file as a module that, like a script, can import the files next to it.

    Different options that name one file share its module, and thus its classes and variables. For
    the same option, the file is executed again, so that each use starts from the same state.
    """
    imports = _scopes[-1] if _scopes else _Imports()
    path = get_command_directory() / path
    source = path.resolve()
    is_repeated = source in imports.modules
    if is_repeated and flag not in imports.flags[source]:
        imports.flags[source].add(flag)
        return imports.modules[source]

    name = source.stem if _can_use_own_name(source) else shadowed.get_module_name(source)
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None:
        raise ImportError(f"{path} is not a Python file")
    module = importlib.util.module_from_spec(spec)
    imports.replaced.setdefault(name, sys.modules.get(name))
    sys.modules[name] = module
    imports.modules[source] = module
    imports.flags[source] = {flag}

    add_script(module)
    _add_to_path(get_command_directory(), imports)
    _add_to_path(source.parent, imports)
    with _start_script(keeps_directory=not is_repeated), protect_user_files(), watch_user_code():
        sys.argv = [str(path)] if _scopes else sys.argv
        # Compile the source directly: cached bytecode can be stale within a second of an edit.
        code = compile(path.read_bytes(), str(path), "exec", dont_inherit=True)
        exec(code, vars(module))  # noqa: S102
    # A worker must still find an earlier file, if this folder has another one of the same name.
    for file, loaded in imports.modules.items():
        if loaded.__name__ == file.stem and (source.parent / file.name).exists():
            _move_to_front(file.parent)
    return module


def _can_use_own_name(source: Path) -> bool:
    """Return whether importing a file's name finds that file, here and in a new process."""
    name = source.stem
    if "." in name:
        return False
    if name in sys.modules:
        return any(scope.modules.get(source) is sys.modules[name] for scope in _scopes)
    for spec in (
        importlib.util.find_spec(name),
        importlib.machinery.PathFinder.find_spec(name, [str(source.parent)]),
    ):
        # A directory without `__init__.py` has no origin, and the file takes precedence over it.
        if spec is not None and spec.origin is not None and Path(spec.origin).resolve() != source:
            return False
    return True


@contextlib.contextmanager
def _start_script(*, keeps_directory: bool) -> Iterator[None]:
    """Import a file in the command's directory and with no start method set, as Python would.

    Args:
        keeps_directory: Whether to return to the directory that an earlier file has chosen, unless
            this one chooses its own.
    """
    if get_script_state() is None:
        yield
        return
    start_method = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method(None, force=True)  # The file may set it, which works once.
    with run_as_script():
        chosen = Path.cwd()
        if chosen != get_command_directory():
            os.chdir(get_command_directory())
        try:
            yield
        finally:
            if multiprocessing.get_start_method(allow_none=True) is None:
                multiprocessing.set_start_method(start_method, force=True)
            if keeps_directory and chosen != Path.cwd() == get_command_directory():
                os.chdir(chosen)


def _move_to_front(folder: Path) -> None:
    sys.path[:] = [str(folder), *(entry for entry in sys.path if entry != str(folder))]


def _add_to_path(folder: Path, imports: _Imports) -> None:
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))
        imports.folders.append(str(folder))
