"""Parsing of a user's JSON and YAML settings, with limits on depth and on the expansion of aliases.

YAML follows version 1.2, in which `1e-3` is a number, `010` is 10 and `1:30` is a string.
"""

from __future__ import annotations

import json
from typing import Any

MAX_SETTINGS_BYTES = 4 << 20
MAX_SETTINGS_DEPTH = 100


class NestingError(ValueError):
    """Settings are nested more than `MAX_SETTINGS_DEPTH` levels deep."""

    def __str__(self) -> str:
        """Return the message, which states the limit."""
        return f"nested too deeply (more than {MAX_SETTINGS_DEPTH} levels)"


def parse_json(content: str | bytes, **options: Any) -> Any:
    """Call `json.loads`, and check the depth of the result.

    Raises:
        ValueError: The content is malformed or nested too deeply.
    """
    try:
        value = json.loads(content, **options)
    except RecursionError:
        raise NestingError from None
    check_depth(value)
    return value


def check_depth(value: Any) -> None:
    """Raise `NestingError` if lists and dictionaries are nested too deeply."""
    level = [value] if isinstance(value, dict | list) else []
    for _ in range(MAX_SETTINGS_DEPTH):
        level = [
            child
            for parent in level
            for child in (parent.values() if isinstance(parent, dict) else parent)
            if isinstance(child, dict | list)
        ]
    if level:
        raise NestingError


def parse_yaml(text: str, **components: type) -> Any:
    """Parse a YAML document. Keys are strings, and an empty document is None.

    Args:
        text: The document.
        components: Replacements for classes of `ruamel.yaml.YAML`. With a `Constructor`, a repeated
            key is an error. Without one, tags are ignored, every scalar is a string, and a repeated
            key takes its last value, as it did for the program that read the file with PyYAML.

    Raises:
        ValueError: The text is malformed, nested too deeply or has several documents, or its
            aliases expand beyond `MAX_SETTINGS_BYTES`.
    """
    from ruamel.yaml import YAML
    from ruamel.yaml.composer import MaxDepthExceededError
    from ruamel.yaml.error import YAMLError

    yaml: Any = YAML(typ="base", pure=True)
    for name, component in components.items():
        setattr(yaml, name, component)
    yaml.max_depth = MAX_SETTINGS_DEPTH + 1  # it counts the scalar too
    yaml.composer.warn_double_anchors = False
    try:
        root = yaml.compose(text)
        if root is None:
            return None
        # `<<` copies mappings while the values are built, so the nodes are measured first.
        size, _ = _prepare_node(root, {}, allows_repeated_keys="Constructor" not in components)
        if size > max(MAX_SETTINGS_BYTES, len(text)):
            raise ValueError(f"aliases expand to more than {MAX_SETTINGS_BYTES >> 20} MiB")
        return yaml.constructor.construct_document(root)
    except MaxDepthExceededError:
        raise NestingError from None
    except YAMLError as error:
        if (mark := getattr(error, "problem_mark", None)) is None:
            raise ValueError(str(error).strip().partition("\n")[0]) from None
        parts = (getattr(error, name, None) for name in ("context", "problem"))
        raise ValueError(f"line {mark.line + 1}: {', '.join(filter(None, parts))}") from None
    except AssertionError as error:  # an unknown version after %YAML
        raise ValueError(str(error)) from None


def _prepare_node(
    node: Any, measured: dict[int, tuple[int, int] | None], *, allows_repeated_keys: bool
) -> tuple[int, int]:
    """Make a node's keys unique strings, and return its size and depth with aliases expanded."""
    if node.id == "scalar":
        return 1 + len(node.value), 0
    if id(node) in measured:
        if (known := measured[id(node)]) is None:
            raise make_yaml_error(node, "recursive alias")
        return known
    measured[id(node)] = None  # Meeting the node again before it is measured means a cycle.
    children = node.value
    if node.id == "mapping":
        pairs = {}
        for key, value in node.value:
            if key.id != "scalar":
                raise make_yaml_error(key, "a key must be a string")
            if key.value in pairs and not allows_repeated_keys:
                raise make_yaml_error(key, f"duplicate key {key.value[:80]!r}")
            tag = f"tag:yaml.org,2002:{'merge' if key.value == '<<' else 'str'}"
            pairs[key.value] = type(key)(tag, key.value, key.start_mark, key.end_mark), value
        children = [child for pair in node.value for child in pair]
        node.value = list(pairs.values())
    size = depth = 1
    for child in children:
        child_size, child_depth = _prepare_node(
            child, measured, allows_repeated_keys=allows_repeated_keys
        )
        size += child_size
        depth = max(depth, 1 + child_depth)
    if depth > MAX_SETTINGS_DEPTH:
        raise NestingError
    measured[id(node)] = size, depth
    return size, depth


def make_yaml_error(node: Any, problem: str) -> ValueError:
    """Return an error that gives the line of a YAML node."""
    return ValueError(f"line {node.start_mark.line + 1}: {problem}")
