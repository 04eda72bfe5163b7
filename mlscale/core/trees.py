"""Traversal of an operator's nested arguments, in place of the private `torch.utils._pytree`."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Any, TypeVar

import torch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

T = TypeVar("T")


def map_instances(kind: type[T], function: Callable[[T], Any], value: Any) -> Any:
    """Apply a function to every instance of a type in nested tuples, lists and dicts."""
    if isinstance(value, kind):
        return function(value)
    if isinstance(value, dict):
        mapped = copy.copy(value)  # keeps the class, e.g. of a `ModelOutput`
        for key, item in value.items():
            mapped[key] = map_instances(kind, function, item)
        return mapped
    if isinstance(value, tuple | list) and not isinstance(value, torch.Size):
        items = [map_instances(kind, function, item) for item in value]
        return type(value)(*items) if hasattr(value, "_make") else type(value)(items)
    return value


def iter_leaves(value: Any) -> Iterator[Any]:
    """Yield the values in nested tuples, lists and dicts."""
    if isinstance(value, dict | tuple | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from iter_leaves(item)
    else:
        yield value
