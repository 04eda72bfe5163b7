"""Tests for the bundled calibration texts."""

import hashlib
import sys

import pytest

from mlscale.quant.calibration.default_text import DATA_DIR, load_default_text, load_mixed_text


@pytest.mark.parametrize(
    ("load", "digest"),
    [(load_default_text, "c3fa312f519a1675"), (load_mixed_text, "fe1c7057b2b8a838")],
)
def test_bundled_text_does_not_depend_on_the_python_installation(load, digest, monkeypatch):
    monkeypatch.setitem(sys.modules, "pydoc_data.topics", None)
    text, source = load()
    assert source.sha256 == hashlib.sha256(text.encode()).hexdigest()
    assert source.sha256.startswith(digest)
    licenses = (DATA_DIR / "LICENSE.txt").read_text(encoding="utf-8")
    assert all(f"({name})" in licenses for name in source.license.split(" AND "))


def test_mixed_text_shares_no_paragraph_with_the_default_text():
    default, mixed = (set(load()[0].split("\n\n")) for load in (load_default_text, load_mixed_text))
    assert len(default) > 200
    assert not default & mixed
