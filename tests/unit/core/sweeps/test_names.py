"""The names of methods in tables and figures."""

import pytest

from mlscale.core.errors import UserError
from mlscale.core.sweeps.names import find_method, name_methods

METHODS = ["atc", "simigrad:0.1", "idea.py:Echo", "pkg.graphs:pairs", r"file:C:\graphs\my.txt"]


def test_name_methods_omits_files_and_modules():
    assert list(name_methods(METHODS).values()) == ["atc", "simigrad:0.1", "Echo", "pairs", "my"]


def test_name_methods_keeps_full_names_that_would_collide():
    methods = ["ada", "mine.py:ada", "a.py:Echo", "b.py:Echo"]
    assert list(name_methods(methods).values()) == methods
    assert find_method("Echo", name_methods(methods)) is None


def test_find_method_accepts_typed_default_and_assigned_names():
    names = name_methods(METHODS, ["Echo = Echo (k=2)"])
    for text in ("idea.py:Echo", "Echo", "Echo (k=2)"):
        assert find_method(text, names) == "idea.py:Echo"


@pytest.mark.parametrize(
    ("assignments", "message"),
    [
        (["Echo"], "METHOD=NAME"),
        (["Echo="], "METHOD=NAME"),
        (["Echo=a\nb"], "METHOD=NAME"),
        (["Eco=x"], "'Eco'"),
        (["Echo=atc"], "two methods named atc"),
        (["Echo=x", "idea.py:Echo=y"], "twice"),
    ],
)
def test_name_methods_rejects_invalid_assignments(assignments, message):
    with pytest.raises(UserError, match=message):
        name_methods(METHODS, assignments)
