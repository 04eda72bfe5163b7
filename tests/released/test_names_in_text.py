"""Tests for references to code in strings and documentation, which type checkers cannot verify."""

import ast
import functools
import re
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from names import DOTTED, IMPORTED, ROOT, name_exists, parse_file

REFERENCE = re.compile(r"(?P<module>[A-Za-z_][\w.]*):(?P<name>[A-Za-z_][\w.]*)")

MAY_NAME_CODE = re.compile(
    r"""['"][\w.]+:[\w.]+['"]|^(?! *(?:from|import) ).*\bmlscale\b""", re.MULTILINE
)
"""Selects the files worth parsing; parsing all of them would take seconds."""

NOT_CODE = {"FILE.py", "docstrings", "file", "hf", "module"}
"""Prefixes of user-facing specifications such as `hf:DATASET`, which are not module names."""

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
ENTRY_POINTS = {"scripts": PROJECT["scripts"], **PROJECT["entry-points"]}


@functools.cache
def collect_strings() -> list[tuple[Path, int, str]]:
    """Return the file, line and value of every string or docstring that may refer to code."""
    return [
        (path, node.lineno, node.value)
        for path in sorted((ROOT / "mlscale").rglob("*.py"))
        if MAY_NAME_CODE.search(path.read_text(encoding="utf-8"))
        for node in ast.walk(parse_file(path))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]


def references(path: Path, text: str) -> Iterator[str]:
    """Yield the text if it is a "module:name" reference. A bare module name is a sibling module."""
    match = REFERENCE.fullmatch(text)
    if match and match["module"] not in NOT_CODE:
        package = ".".join(path.relative_to(ROOT).parent.parts)
        yield text if text.startswith("mlscale.") else f"{package}.{text}"


def dotted_names(path: Path, text: str) -> Iterator[str]:
    """Yield the dotted names and imported names that appear in prose."""
    for module, names in IMPORTED.findall(text):
        yield from (f"{module}:{name}" for name in names.split(", "))
    if not REFERENCE.fullmatch(text):
        yield from (name for name in DOTTED.findall(text) if name not in ENTRY_POINTS)


@pytest.mark.parametrize(
    ("names_in", "min_count"), [(references, 30), (dotted_names, 3)], ids=["references", "prose"]
)
def test_names_in_package_strings_resolve(
    names_in: Callable[[Path, str], Iterator[str]], min_count: int
) -> None:
    found = [
        (f"{path.relative_to(ROOT)}:{line}", name)
        for path, line, text in collect_strings()
        for name in names_in(path, text)
    ]
    assert len(found) >= min_count, "the search pattern misses references"
    assert not [entry for entry in found if not name_exists(entry[1])]


def test_entry_points_resolve() -> None:
    found = [reference for points in ENTRY_POINTS.values() for reference in points.values()]
    assert found
    assert not [reference for reference in found if not name_exists(reference)]


def test_names_in_docs_and_benchmarks_resolve() -> None:
    found = []
    for path in [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *(ROOT / "docs").rglob("*.md")]:
        text = path.read_text(encoding="utf-8")
        found += [(path.name, name) for name in dotted_names(path, text)]
    for path in (ROOT / "benchmarks").rglob("*.py"):
        for node in ast.walk(parse_file(path)):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("mlscale"):
                found += [(path.name, f"{node.module}.{name.name}") for name in node.names]
    assert not [entry for entry in found if not name_exists(entry[1])]


@pytest.mark.parametrize(
    "name",
    [
        "mlscale.rl.dqn.study:no_such_job",
        "mlscale.rl.dqn.no_such_module:train_job",
        "mlscale.no_such_module",
        "mlscale.commands.base:Command.no_such_field",
        "mlscale.quant:no_such_export",
    ],
)
def test_name_exists_rejects_missing_name(name: str) -> None:
    assert not name_exists(name)
