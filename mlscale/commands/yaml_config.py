"""The types that ruamel.yaml gives to the scalars of a config file."""

from __future__ import annotations

import re
from typing import Any, ClassVar

from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.resolver import VersionedResolver
from ruamel.yaml.scanner import Scanner
from ruamel.yaml.tag import Tag

from mlscale.commands.written_values import BooleanWord, keep_spelling
from mlscale.core.data.settings_files import make_yaml_error, parse_yaml

_STANDARD_TAG = "tag:yaml.org,2002:"
_WORDS_BY_TYPE = {
    "bool": ("yes", "no", "on", "off", "true", "false"),
    "null": ("null",),
    "float": (".inf", "+.inf", "-.inf", ".nan"),
}
_UNSIGNED_EXPONENT = re.compile(r"[-+]?\.\d+[eE]\d+")
"""Matches `.5e3`, which is a number in YAML 1.2 but not for ruamel.yaml."""
_AMBIGUOUS_NUMBER = re.compile(r"^[-+]?0b|^[-+]0[xo]|[.xo].*_|_(?!\d)|(?<!\d)_")
"""Matches numbers of ruamel.yaml that are strings in YAML 1.2, such as `0b11` and `1_`."""


def parse_yaml_config(text: str) -> Any:
    """Parse a YAML config file. An empty document is an empty mapping.

    Raises:
        ValueError: `parse_yaml` rejects it, or it has a custom tag or an ambiguous number.
    """
    values = parse_yaml(text, Constructor=_Constructor, Resolver=_Resolver, Scanner=_Scanner)
    return {} if values is None else values


class _Scanner(Scanner):
    def scan_to_next_token(self) -> None:
        """Also skip tabs within a line, e.g. before a comment, which ruamel.yaml rejects."""
        super().scan_to_next_token()
        while self.reader.peek() == "\t" and not self.allow_simple_key:
            self.reader.forward()
            super().scan_to_next_token()


class _Resolver(VersionedResolver):
    @property
    def processing_version(self) -> tuple[int, int]:
        return 1, 2  # `%YAML 1.1` would turn 010 into 8

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        if value is not None and implicit[0]:  # an unquoted scalar
            for name, words in _WORDS_BY_TYPE.items():
                if value.lower() in words:
                    return Tag(suffix=_STANDARD_TAG + name)
            if _UNSIGNED_EXPONENT.fullmatch(value):
                return Tag(suffix=f"{_STANDARD_TAG}float")
        return super().resolve(kind, value, implicit)


class _Constructor(SafeConstructor):
    def construct_boolean(self, node: Any) -> Any:
        text = self.construct_scalar(node)
        if text.lower() not in _WORDS_BY_TYPE["bool"]:
            raise make_yaml_error(node, f"invalid bool {text[:80]!r}")
        truth = self.construct_yaml_bool(node)
        return truth if text.lower() in ("true", "false") else BooleanWord(text, truth)

    def construct_number(self, node: Any) -> Any:
        text = self.construct_scalar(node)
        if not text or _AMBIGUOUS_NUMBER.search(text):
            raise make_yaml_error(node, f"write {text[:80]!r} in quotes, or as a decimal number")
        is_int = node.tag.endswith("int")
        value = self.construct_yaml_int(node) if is_int else self.construct_yaml_float(node)
        return keep_spelling(value, text)

    def reject_tag(self, node: Any) -> Any:
        tag = node.tag.replace(_STANDARD_TAG, "!!")
        raise make_yaml_error(node, f"the tag {tag} is not supported")

    yaml_constructors: ClassVar[dict[Any, Any]] = {  # type: ignore[misc]
        None: reject_tag,
        f"{_STANDARD_TAG}null": SafeConstructor.construct_yaml_null,
        f"{_STANDARD_TAG}bool": construct_boolean,
        f"{_STANDARD_TAG}int": construct_number,
        f"{_STANDARD_TAG}float": construct_number,
        f"{_STANDARD_TAG}str": SafeConstructor.construct_yaml_str,
        f"{_STANDARD_TAG}timestamp": SafeConstructor.construct_yaml_str,
        f"{_STANDARD_TAG}value": SafeConstructor.construct_yaml_str,  # a single "="
        f"{_STANDARD_TAG}seq": SafeConstructor.construct_yaml_seq,
        f"{_STANDARD_TAG}map": SafeConstructor.construct_yaml_map,
    }
