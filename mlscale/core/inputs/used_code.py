"""The part of a user's files that some classes and functions depend on, matched by bare name.

Every top-level statement counts as used, except for a definition that calls nothing when it runs
and whose name occurs in no used statement of any file. For `idea.py:Echo`:

    from helpers import clip, scale         `clip` is used, with its definition in helpers.py
    torch.set_default_dtype(torch.float64)  used, because it is not a definition
    class Echo(Algorithm): ... clip(g)      used
    class Other(Algorithm): ... scale(g)    not used, so it can be added, corrected or removed

If the used code can look up definitions by computed names, all of every file counts as used.
"""

from __future__ import annotations

import ast
import functools
import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.inputs.fingerprints import get_input_name
from mlscale.core.inputs.imports import Import, ImportResolver, list_imports

DIGEST_PREFIX = "names:"
WHOLE_FILE = "*"
"""The name in a reference to a file of which any part may be used."""
UNREACHABLE_CONDITIONS = ("__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING")
DEFINITION_HOOKS = ("__class_getitem__", "__getattr__", "__init_subclass__", "__set_name__")
"""Methods that the definition of another class can call."""
COMPUTED_LOOKUP = re.compile(
    r"(?<![.\w])(?<!def )(__import__|eval|exec|globals|locals|vars)\("
    r"|\b(import|from) "
    r"(cloudpickle|dill|hydra|importlib|inspect|joblib|pickle|pkgutil|pydoc|runpy)\b"
    r"|\bsys(\.| import )modules\b|\b(allow_pickle|metaclass)=|\bweights_only=(?!True)"
    rf"|\b({'|'.join(DEFINITION_HOOKS)}|__globals__|__subclasses__|f_globals)\b"
)
"""Source with which code can reach a definition that it does not name."""
INERT_CALLS = re.compile(
    r"(\w+\.)?(abstractmethod|cached_property|classmethod|dataclass|field|override|property|setter)"
    r"|staticmethod|torch\.(inference_mode|no_grad)|math\.\w+"
)
"""The calls and decorators that a definition may contain."""


@dataclass(frozen=True, slots=True)
class UsedCode:
    """The used statements of some files.

    Attributes:
        digest: Their hash, which comments and formatting do not affect.
        files: The input names of all imported files, including those without a used statement.
        source: Their text.
    """

    digest: str
    files: frozenset[str]
    source: str


def find_used_code(
    references: Iterable[str], sources: Mapping[str, bytes] | None = None
) -> UsedCode | None:
    """Return the code that some references use, or None if a file is missing or invalid.

    Args:
        references: `FILE.py:NAME` or `module:NAME`.
        sources: Contents to use in place of some files, by input name.
    """
    try:
        with pause_file_tracking():
            return _CodeSearch(sorted(references), sources or {}).run()
    except (OSError, ImportError, SyntaxError, ValueError, RecursionError):
        return None


class _CodeSearch:
    """Walks the files in the order in which Python runs them, until no further name is used."""

    def __init__(self, references: list[str], sources: Mapping[str, bytes]) -> None:
        self._references = [reference.rpartition(":")[::2] for reference in references]
        resolver = ImportResolver([location for location, _ in self._references])
        self._find_files = functools.cache(resolver.find_files)
        self._read = functools.cache(
            lambda file: ast.parse(sources[file] if file in sources else Path(file).read_bytes())
        )
        self._names = {name for _, name in self._references}
        self._whole_files: set[str] = set()
        self._module_names: set[str] = set()
        self._used: dict[str, list[tuple[int, ast.stmt]]] = {}
        self._num_effects = 0

    def run(self) -> UsedCode:
        while True:
            self._used.clear()
            self._num_effects = 0
            for location, name in self._references:
                for file in self._find_entry_files(location):
                    if name == WHOLE_FILE:
                        self._whole_files.add(file)
                    self._visit(file)
            nodes = [node for used in self._used.values() for _, node in used]
            source = "\n".join(map(ast.unparse, nodes))
            names = set(re.findall(r"\w+", source))
            whole_files = set(self._whole_files)
            if COMPUTED_LOOKUP.search(source) or any(map(self._passes_module, nodes)):
                whole_files |= self._used.keys()
            for file in whole_files:
                names |= list_defined_names(self._read(file))
            if names <= self._names:
                break
            self._names |= names
        code = json.dumps(
            {file: self._format(file) for file in sorted(self._used) if self._used[file]}
        )
        digest = DIGEST_PREFIX + hashlib.sha256(code.encode()).hexdigest()
        return UsedCode(digest, frozenset(self._used), source)

    def _find_entry_files(self, location: str) -> Sequence[str]:
        if location.endswith(".py"):
            return [get_input_name(Path(location))]
        if files := self._find_files(Import(location, 0, "", ""), ""):
            return files
        raise ImportError(location)

    def _visit(self, file: str) -> None:
        """Collect a file's used statements, each with the number of effects that precede it."""
        if file in self._used:
            return
        self._used[file] = []
        for node in _split_statements(self._read(file).body):
            has_effect = not _is_inert(node)
            is_used = has_effect or not self._names.isdisjoint(_list_bound_names(node))
            if not (is_used or isinstance(node, ast.Import | ast.ImportFrom)):
                continue
            for item in list_imports(node):
                files = self._find_files(item, file)
                # A module that is not found may be on an import path that the code extends.
                is_used = is_used or files is None
                for imported in files or ():
                    self._visit(imported)
                    if item.name in ("", _get_module_name(imported)):
                        self._module_names |= {item.bound_name, _get_module_name(imported)}
            if is_used:
                self._used[file].append((self._num_effects, node))
            if has_effect:
                self._num_effects += 1

    def _passes_module(self, statement: ast.stmt) -> bool:
        """Return whether one of the user's modules is used other than to access an attribute."""
        modules = self._module_names | set(map(_get_module_name, self._used))
        nodes = list(ast.walk(statement))
        owners = [node.value for node in nodes if isinstance(node, ast.Attribute)]
        values = [node for node in nodes if isinstance(node, ast.Name | ast.Attribute)]
        paths = [ast.unparse(node).split(".") for node in values if node not in owners]
        return any(path[0] in self._module_names and path[-1] in modules for path in paths)

    def _format(self, file: str) -> list[tuple[int, str]]:
        """Return the used statements' source, without imports that repeat a name's last binding."""
        has_hidden_bindings = re.search(r"\bglobal |import \*", ast.unparse(self._read(file)))
        last_bindings: dict[str, str] = {}
        lines = []
        for num_effects, node in self._used[file]:
            text = re.sub(r"^(import \w+)[\w.]*$", r"\1", ast.unparse(node))
            names = _list_bound_names(node)
            is_import = isinstance(node, ast.Import | ast.ImportFrom)
            if has_hidden_bindings or not is_import or last_bindings.get(min(names)) != text:
                lines.append((num_effects, text))
            last_bindings |= dict.fromkeys(names, text)
        return lines


def list_defined_names(module: ast.Module) -> set[str]:
    """Return the names that the top-level statements of a file bind."""
    return {name for node in _split_statements(module.body) for name in _list_bound_names(node)}


def _split_statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements that an import runs, with a separate one for each imported name."""
    for node in body:
        match node:
            case ast.Import():
                yield from (ast.Import([alias]) for alias in node.names)
            case ast.ImportFrom():
                yield from (ast.ImportFrom(node.module, [name], node.level) for name in node.names)
            case ast.If() if ast.unparse(node.test) in UNREACHABLE_CONDITIONS:
                yield from _split_statements(node.orelse)
            case _:
                yield node


def _list_bound_names(node: ast.AST) -> set[str]:
    match node:
        case ast.FunctionDef() | ast.ClassDef():
            return {node.name}
        case ast.Import() | ast.ImportFrom():
            return {item.bound_name for item in list_imports(node)}
        case ast.Name(ctx=ast.Store() | ast.Del()):
            return {node.id}
    return {name for child in ast.iter_child_nodes(node) for name in _list_bound_names(child)}


def _is_inert(node: ast.AST) -> bool:
    """Return whether running a statement or an expression only binds names."""
    match node:
        case ast.FunctionDef() | ast.ClassDef():
            decorators = [x.func if isinstance(x, ast.Call) else x for x in node.decorator_list]
            if node.name in DEFINITION_HOOKS or getattr(node, "keywords", None):
                return False
            if not all(INERT_CALLS.fullmatch(ast.unparse(item)) for item in decorators):
                return False
            if isinstance(node, ast.FunctionDef):  # whose body does not run
                parts = [node.args, node.returns, *node.decorator_list]
                return all(_is_inert(part) for part in parts if part is not None)
        case ast.Call() if not INERT_CALLS.fullmatch(ast.unparse(node.func)):
            return False
        case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()) | ast.NamedExpr():
            return False
        case ast.alias(name="*"):
            return False
        case (
            ast.Import()
            | ast.ImportFrom()
            | ast.Assign()
            | ast.AnnAssign()
            | ast.Expr()
            | ast.Pass()
        ):
            pass
        case ast.stmt():
            return False
    return all(map(_is_inert, ast.iter_child_nodes(node)))


def _get_module_name(file: str) -> str:
    path = Path(file).absolute()
    return path.parent.name if path.stem == "__init__" else path.stem
