"""Remove the EMA, teacher and reference models that training stores next to the trained one."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING

from mlscale.quant.formatting import format_name_list

if TYPE_CHECKING:
    from mlscale.quant.loading.checkpoint import RawWeights

_COPY_PREFIX_PATTERN = re.compile(
    r"(?:[^.]+\.)??(?:\w*_)?(?:ema|swa|averaged|momentum|teacher|ref|reference|target)(?:_\w+)?\.",
    re.IGNORECASE,
)
MIN_MODEL_TENSORS = 8
NUM_COMPARED_COMPONENTS = 4
"""Number of trailing name components by which a copy is recognized."""


def drop_model_copies(weights: RawWeights) -> RawWeights:
    """Return the weights without the modules that are named as copies and repeat another one."""
    groups: dict[str, list[str]] = {}
    for name in weights.state:
        match = _COPY_PREFIX_PATTERN.match(name)
        groups.setdefault(match[0] if match else "", []).append(name)
    others = groups.pop("", [])
    suffixes = set(map(_get_suffix, others))
    copies = [
        prefix
        for prefix, names in groups.items()
        if len(names) >= MIN_MODEL_TENSORS
        and 2 * sum(_get_suffix(name) in suffixes for name in names) > len(names)
    ]
    if not copies:
        return weights
    state = {
        name: value for name, value in weights.state.items() if not name.startswith((*copies,))
    }
    used = dict.fromkeys(name.partition(".")[0] for name in state)
    return replace(weights, state=state, notes=(*weights.notes, describe_copies([*used], copies)))


def describe_copies(used: list[str], unused: list[str]) -> str:
    """Return the note that says which of a checkpoint's models is used, given their prefixes."""
    used_names, unused_names = (
        format_name_list(prefix.rstrip(".") or "the top level" for prefix in prefixes)
        for prefixes in (used, unused)
    )
    return (
        f"the checkpoint contains several models; using {used_names}, and not {unused_names} "
        "(save the state dict of another one to use it)"
    )


def _get_suffix(name: str) -> tuple[str, ...]:
    return tuple(name.split(".")[-NUM_COMPARED_COMPONENTS:])
