"""Find dotted names in the manual, and resolve them by parsing, which is faster than importing."""

import ast
import functools
import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
# Excludes schemas and hidden files: mlscale.result/1, .mlscale.lock.
DOTTED = re.compile(r"(?<![.\w])mlscale(?:\.\w+)+(?![\w/])")
IMPORTED = re.compile(r"\bfrom (mlscale[\w.]*) import (\w+(?:, \w+)*)")
CLASS_TABLE = re.compile(
    r"^These classes are in `(mlscale[\w.]+)`.*\n\n((?:\|.*\n)+)", re.MULTILINE
)
IMPORT_THEM = re.compile(r"^(.*) Import them from `(mlscale[\w.]+)`", re.MULTILINE)


def find_documented_imports(root: Path) -> list[str]:
    """Return the dotted names that the README, the manual and the examples of a checkout use."""
    project = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    pages = [page for page in (root / "docs").rglob("*.md") if page.name != "architecture.md"]
    names = set()
    for file in [root / "README.md", *pages, *(root / "examples").rglob("*.py")]:
        text = file.read_text(encoding="utf-8")
        names |= set(DOTTED.findall(text)) - project["entry-points"].keys()
        for module, imported in IMPORTED.findall(text):
            names |= {f"{module}.{name}" for name in imported.split(", ")}
        for paragraph, module in IMPORT_THEM.findall(text):
            names |= {f"{module}.{name}" for name in re.findall(r"`(\w+Error)`", paragraph)}
        for package, table in CLASS_TABLE.findall(text):
            names |= {f"{package}.{name}" for name in read_class_table(table)}
    return sorted(names)


def read_class_table(table: str) -> list[str]:
    """Return "module.Class" for a table whose rows list one module, or one for each class."""
    names = []
    for row in table.splitlines()[2:]:
        _, module_cell, class_cell, _ = row.split("|")
        modules = re.findall(r"`(\w+)`", module_cell)
        classes = re.findall(r"`([A-Z]\w+)`", class_cell)
        if len(modules) == 1:
            modules *= len(classes)
        names += [f"{module}.{name}" for module, name in zip(modules, classes, strict=True)]
    return names


@functools.cache
def parse_file(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


def find_module_file(module: str) -> Path | None:
    """Return the source file of a module in this repository, or None."""
    path = ROOT.joinpath(*module.split("."))
    files = (path.with_suffix(".py"), path / "__init__.py")
    return next((file for file in files if file.is_file()), None)


def collect_definitions(body: list[ast.stmt]) -> dict[str, ast.stmt]:
    """Return the statement that defines or imports each name in a module or class body."""
    names: dict[str, ast.stmt] = {}
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names[node.name] = node
        elif isinstance(node, ast.Import | ast.ImportFrom):
            names |= {(alias.asname or alias.name): node for alias in node.names}
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names |= {target.id: node for target in targets if isinstance(target, ast.Name)}
        elif isinstance(node, ast.TypeAlias):
            names[node.name.id] = node
        elif isinstance(node, ast.If) and node.orelse:  # Lazy exports: see core/lazy.py.
            names |= collect_definitions(node.body)
    return names


def name_exists(name: str) -> bool:
    """Return whether "module:name" or "module.name" refers to code in this repository."""
    module, _, rest = name.partition(":")
    parts = rest.split(".") if rest else []
    while find_module_file(module) is None:
        module, dot, last = module.rpartition(".")
        if not dot or rest:  # With a colon, the module is unambiguous.
            return False
        parts.insert(0, last)
    body = parse_file(find_module_file(module)).body
    for index, part in enumerate(parts):
        node = collect_definitions(body).get(part)
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("mlscale"):
            return name_exists(f"{node.module}.{'.'.join(parts[index:])}")
        if node is None:
            return False
        body = node.body if isinstance(node, ast.ClassDef) else []
    return True
