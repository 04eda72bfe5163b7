"""Tests of the default corpus of package docstrings: ordering, caching and invalid sources."""

from pathlib import Path

import pytest

from mlscale.core.data.corpus import docstrings
from mlscale.core.data.corpus.docstrings import (
    PackageSelection,
    find_packages,
    get_docstring_corpus_file,
)
from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.errors import UserError

SOURCES = {
    "b.py": '"""Of b."""\ndef f():\n    """Twice."""\n',
    "a.py": '"""Of a.\n\n    Indented.\n    """\nclass C:\n    """Twice."""\n    "no docstring"\n',
    "sub/c.py": '"""Of c."""\n',
    "tests/d.py": '"""Left out."""\n',
    "broken.py": '"""Broken."""\ndef f(:\n',
    "half.py": '"""\\ud800 is half a character."""\n',
}


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> PackageSelection:
    """Create a temporary package and an empty cache directory."""
    for name, source in {"__init__.py": "", **SOURCES}.items():
        path = tmp_path / "packages" / "mlscale_made_up" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source)
    monkeypatch.syspath_prepend(tmp_path / "packages")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return PackageSelection(versions={"mlscale_made_up": "1.0"}, missing=())


def test_docstring_corpus_is_deduplicated_ordered_and_cached(package: PackageSelection) -> None:
    progress: list[tuple[int, int]] = []
    path = get_docstring_corpus_file(package, lambda done, total: progress.append((done, total)))
    text = path.read_text()
    assert text == "Of a.\n\nIndented.\n\nTwice.\n\nOf b.\n\nOf c.\n\n"
    assert progress[-1] == (6, 6)
    progress.clear()
    assert (
        get_docstring_corpus_file(package, lambda done, total: progress.append((done, total)))
        == path
    )
    assert progress == []
    other = PackageSelection(versions={"mlscale_made_up": "1.1"}, missing=())
    assert get_docstring_corpus_file(other, lambda done, total: None) != path


def test_find_packages_reports_missing_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        docstrings, "get_package_version", lambda name: None if name == "torch" else "1.0"
    )
    packages = find_packages("docstrings")
    assert packages.missing == ("torch",)
    assert list(packages.versions) == [
        package for package in docstrings.DOCSTRING_PACKAGES if package != "torch"
    ]
    with pytest.raises(UserError, match="torch is not installed"):
        find_packages("docstrings:numpy,torch")


def test_docstring_corpus_reports_unwritable_cache_directory(
    package: PackageSelection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    with pytest.raises(UserError, match="cannot write") as caught:
        get_docstring_corpus_file(package, lambda done, total: None)
    assert "XDG_CACHE_HOME" in str(caught.value.hint)


def test_docstring_corpus_source_records_package_versions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "kept.txt").write_text("Some text.\n")
    monkeypatch.setattr(
        "mlscale.core.data.corpus.read.get_docstring_corpus_file", lambda *_: tmp_path / "kept.txt"
    )
    corpus = open_corpus(["docstrings:numpy"])
    assert list(corpus.iter_blocks(lambda done, total, text: None)) == ["Some text.\n"]
    source = corpus.source()
    assert source.origin == "packages"
    assert source.version.startswith("numpy ")
