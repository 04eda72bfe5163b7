"""Convert the labels of `--task` to the classes, indicators or score that a model predicts."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import Any

from mlscale.core.data.labeled.labels import detect_label_separator, parse_raw_label
from mlscale.core.errors import UserError, find_closest_match, format_truncated_list

INDICATORS = {"0": False, "0.0": False, "False": False, "1": True, "1.0": True, "True": True}


@contextlib.contextmanager
def locate_errors(where: str) -> Iterator[None]:
    """Prefix a `UserError` raised in the block with a file and line."""
    try:
        yield
    except UserError as error:
        raise UserError(f"{where}: {error.message}", error.hint) from None


def list_class_names(config: Any, declared: Sequence[str] = ()) -> list[str]:
    """Return a model's class names, or those that the data declares if the model has none."""
    names = [str(config.id2label[index]) for index in range(config.num_labels)]
    is_unnamed = all(name == f"LABEL_{index}" for index, name in enumerate(names))
    return list(declared) if is_unnamed and len(declared) == len(names) else names


def parse_score(label: str) -> float:
    """Return the target of a regressor, or raise `UserError`."""
    with contextlib.suppress(ValueError):
        if math.isfinite(score := float(label)):
            return score
    raise UserError(f"the label {label[:40]!r} is not a number, but the model has one output")


def parse_indicators(label: str | Sequence[str], config: Any) -> list[bool]:
    """Return whether each class of a multi-label model applies, or raise `UserError`."""
    parsed = parse_raw_label(label) or []
    if not isinstance(parsed, str):
        items = parsed
    elif find_class(parsed, config) is not None:  # a name may contain a separator
        items = [parsed]
    else:
        parts = parsed.split(detect_label_separator({parsed}))
        items = [part.strip() for part in parts if part.strip()]
    # A list of C zeros and ones cannot be a list of distinct class indices, unless C is 2.
    if len(items) == config.num_labels and all(item in INDICATORS for item in items):
        if sorted(items) == ["0", "1"]:
            raise UserError(
                f"the labels [{', '.join(items)}] can be class indices or indicators",
                "use label names",
            )
        return [INDICATORS[item] for item in items]
    indices = {parse_class(item, config) for item in items}
    return [index in indices for index in range(config.num_labels)]


def find_class(label: str, config: Any) -> int | None:
    """Return the index of the class that a name or a number refers to, if the model has it."""
    classes: dict[str, int] = {str(name).casefold(): i for i, name in config.id2label.items()}
    text = label.strip().casefold()
    if text in classes:
        return classes[text]
    is_index = text.removesuffix(".0").isdecimal() and int(float(text)) in config.id2label
    return int(float(text)) if is_index else None


def parse_class(label: str, config: Any) -> int:
    """Like `find_class`, but raise `UserError` if the model has no such class."""
    if (index := find_class(label, config)) is not None:
        return index
    classes = [str(name).casefold() for name in config.id2label.values()]
    suggestion = find_closest_match(label.strip().casefold(), classes)
    raise UserError(
        f"unknown label {label[:40]!r}: the model has no such class",
        f"did you mean {suggestion!r}?"
        if suggestion
        else f"the model's labels: {format_truncated_list(classes, 8)}",
    )
