from types import ModuleType

import pytest

from mlscale.core.system.overrides import add_attribute, override_attribute


def make_owners():
    """Return owners of `hook` of each kind, with their own attribute or an inherited one."""
    base = type("Loop", (), {"hook": "original"})
    instance = base()
    module = ModuleType("loops")
    instance.hook = module.hook = "original"
    return [base, type("Derived", (base,), {}), base(), instance, module]


@pytest.mark.parametrize("owner", make_owners())
def test_override_attribute_restores_the_owner(owner):
    before = dict(vars(owner))
    with override_attribute(owner, "hook", "ours"):
        assert owner.hook == "ours"
    assert dict(vars(owner)) == before


@pytest.mark.parametrize("owner", make_owners())
def test_only_add_attribute_accepts_a_missing_attribute(owner):
    with pytest.raises(AttributeError, match="_renamed"), override_attribute(owner, "_renamed", 1):
        pass
    with add_attribute(owner, "_renamed", 1):
        assert owner._renamed == 1
    assert not hasattr(owner, "_renamed")
