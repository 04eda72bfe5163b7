"""Texts: which files, where the test begins, documentation strings of a source file."""

from pathlib import Path

import pytest

from mlscale.core.data import texts
from mlscale.core.data.texts import collect_numpy_docstrings, docstrings, load_text, load_wikitext2
from mlscale.core.errors import UserError


def test_the_end_of_each_file_is_the_test_s(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    (tmp_path / "b.txt").write_bytes(bytes(range(100, 120)))
    (tmp_path / "sub" / "a.MD").write_bytes(b"0123456789")
    (tmp_path / "a.txt").write_bytes(b"short")
    (tmp_path / "code.py").write_bytes(b"left out")
    loaded = load_text(tmp_path)
    assert loaded.train == (b"short", bytes(range(100, 118)), b"012345678")
    assert loaded.test == (b"", bytes([118, 119]), b"9")
    assert loaded.source.origin == f"folder {tmp_path}"


def test_the_hash_is_of_the_bytes_not_of_the_place(tmp_path: Path) -> None:
    hashes = []
    for folder, content in (("one", b"same"), ("two", b"same"), ("three", b"other")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "a.txt").write_bytes(content)
        hashes.append(load_text(tmp_path / folder).source.sha256)
    assert hashes[0] == hashes[1] != hashes[2]


def test_documentation_strings_come_in_the_order_of_the_source() -> None:
    source = '"""Module."""\nclass A:\n    """Class."""\n    def f(self):\n        "Method."\n'
    source += "def g():\n    x = 'no documentation'\nasync def h():\n    '''Last.'''\n"
    assert docstrings(source) == ["Module.", "Class.", "Method.", "Last."]


def test_without_a_folder_numpy_s_documentation_is_read(tmp_path: Path, monkeypatch) -> None:
    import numpy as np

    (tmp_path / "tests").mkdir()
    (tmp_path / "__init__.py").write_text('"""First."""\ndef f():\n    """Second."""\n')
    (tmp_path / "bare.py").write_text("x = 1\n")
    (tmp_path / "tests" / "test_a.py").write_text('"""Left out."""\n')
    monkeypatch.setattr(np, "__file__", str(tmp_path / "__init__.py"))
    assert collect_numpy_docstrings() == [b"First.\n\nSecond."]
    source = load_text(None).source
    assert source.origin == "package numpy"
    assert source.version == np.__version__


@pytest.mark.slow
def test_numpy_s_documentation_is_a_megabyte() -> None:
    assert sum(map(len, collect_numpy_docstrings())) > 1_000_000


@pytest.mark.parametrize("form", ["raw", "tokens"])
def test_wikitext_is_read_from_a_folder(tmp_path: Path, form: str) -> None:
    with pytest.raises(UserError, match=r"has no wiki.train.raw"):
        load_wikitext2(tmp_path)
    (tmp_path / f"wiki.train.{form}").write_text("one two")
    with pytest.raises(UserError, match=rf"has no wiki.test.{form}"):
        load_wikitext2(tmp_path)
    (tmp_path / f"wiki.test.{form}").write_text("three")
    loaded = load_wikitext2(tmp_path)
    assert (loaded.train, loaded.test) == ((b"one two",), (b"three",))
    assert loaded.source.name == f"WikiText-2 ({form})"


def test_both_parts_of_wikitext_are_of_one_form(tmp_path: Path) -> None:
    for form in ("raw", "tokens"):
        (tmp_path / f"wiki.train.{form}").write_text(f"{form} train")
    (tmp_path / "wiki.test.tokens").write_text("tokens test")
    assert load_wikitext2(tmp_path).train == (b"tokens train",)
    (tmp_path / "wiki.test.raw").write_text("raw test")
    assert load_wikitext2(tmp_path).train == (b"raw train",)
    assert load_wikitext2(tmp_path, "tokens").test == (b"tokens test",)


def test_wikitext_of_the_hub_is_that_of_its_files(hub, tmp_path: Path) -> None:
    hub.splits.update(train=[{"text": ""}, {"text": " one \n"}, {"text": " zwei ü \n"}], test=[])
    loaded = load_wikitext2(None)
    assert loaded.train == (" \n one \n zwei ü \n".encode(),)
    assert hub.asked[0] == ("Salesforce/wikitext", "wikitext-2-raw-v1", "train")
    load_wikitext2(None, "tokens")
    assert hub.asked[-1] == ("Salesforce/wikitext", "wikitext-2-v1", "test")
    (tmp_path / "wiki.train.raw").write_bytes(" \n one \n zwei ü \n".encode())
    (tmp_path / "wiki.test.raw").write_bytes(b"")
    assert load_wikitext2(tmp_path).source.sha256 == loaded.source.sha256


def test_a_folder_without_text_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="has no text files") as caught:
        load_text(tmp_path)
    assert all(suffix in caught.value.hint for suffix in texts.TEXT_SUFFIXES)
