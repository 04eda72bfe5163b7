"""Temporary changes to the attributes of another library's objects."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def override_attribute(owner: object, name: str, value: object) -> Iterator[None]:
    """Temporarily replace an attribute of an instance, a class or a module.

    Raises:
        AttributeError: The attribute does not exist, so that replacing it would have no effect.
    """
    if not hasattr(owner, name):
        label = getattr(owner, "__name__", type(owner).__name__)
        raise AttributeError(
            f"{label} has no attribute {name!r} for mlscale to replace; install the version of its "
            "library in mlscale's constraints.txt"
        )
    with add_attribute(owner, name, value):
        yield


@contextmanager
def add_attribute(owner: object, name: str, value: object) -> Iterator[None]:
    """Temporarily set an attribute that the owner need not have."""
    attributes = vars(owner)
    saved = [attributes[name]] if name in attributes else []
    _store(owner, name, value)
    try:
        yield
    finally:
        if saved:
            _store(owner, name, saved[0])
        elif isinstance(owner, type):
            delattr(owner, name)
        else:
            del attributes[name]


def _store(owner: object, name: str, value: object) -> None:
    if isinstance(owner, type):
        setattr(owner, name, value)
    else:  # A wrapper's `__setattr__`, e.g. that of a compiled module, may change what it wraps.
        vars(owner)[name] = value
