"""Which matrices stay as they are: by names, patterns, or files that list them."""

from __future__ import annotations

import fnmatch
import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError, nearest
from mlscale.quant.fused import expand_to_groups
from mlscale.quant.loading.words import listed, printable
from mlscale.quant.quantize.transforms import Skipped

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from mlscale.core.runs import Run
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.linears import Linear

FUSED_WITH_SKIPPED = "the layer is fused with a layer that cannot be replaced"


def choose(
    prober: Prober, wanted: Sequence[str], irreplaceable: Sequence[Skipped], run: Run
) -> tuple[list[Linear], list[str], list[Skipped]]:
    """Select the layers to quantize. A fused group is quantized or kept as a whole.

    Args:
        prober: Holds the layers and their fused groups.
        wanted: Values of `--keep`.
        irreplaceable: Layers that failed the replacement check.
        run: Receives a note when `--keep` is widened.

    Returns:
        The layers to quantize, the names of all others, and those skipped automatically.

    Raises:
        UserError: `--keep` is invalid, or no layer remains.
    """
    coverage, groups = prober.coverage, prober.wiring.fused
    names = [linear.name for linear in coverage.linears]
    failed = [layer.name for layer in irreplaceable]
    siblings = expand_to_groups(failed, groups)[len(failed) :]
    skipped = [
        *irreplaceable,
        *(Skipped(name, "replacement", FUSED_WITH_SKIPPED) for name in siblings),
    ]
    requested = kept_names(wanted, names, coverage.heads)
    expanded = expand_to_groups(requested, groups)
    if added := expanded[len(requested) :]:
        run.note(f"also kept because vLLM needs one scheme per fused layer: {listed(added, 2)}")
    kept = {*expanded, *failed, *siblings}
    chosen = [linear for linear in coverage.linears if linear.name not in kept]
    if not chosen:
        hint = (
            "keep fewer of them with --keep" if requested else f"{failed[0]}: {skipped[0].reason}"
        )
        raise UserError("no layer is left to quantize", hint)
    return chosen, [name for name in names if name in kept], skipped


LISTS = ("keep", "llm_int8_skip_modules", "modules_to_not_convert", "ignore")
"""Keys under which files name matrices: those of a probe's advice, for whichever tool."""


def kept_names(wanted: Sequence[str], names: Sequence[str], others: Iterable[str]) -> list[str]:
    """Return the matrices that stay as they are, in the model's order.

    Args:
        wanted: Names, patterns with `*`, or JSON files with a list of either.
        names: Of the matrices.
        others: Names of modules that stay as they are anyway, which may be named too.

    Raises:
        UserError: A file cannot be read, or a name or pattern is that of no matrix.
    """
    others = set(others)
    kept: set[str] = set()
    for pattern in _spelled_out(wanted):
        found = [name for name in names if _is_meant(name, pattern)]
        if not found and pattern not in others:
            close = nearest(pattern, names)
            raise UserError(
                f"no matrix is called {printable(pattern)!r}",
                f"did you mean {close!r}?" if close else f"they are called as in {names[0]}",
            )
        kept.update(found)
    return [name for name in names if name in kept]


def _is_meant(name: str, pattern: str) -> bool:
    """Whether a pattern is a matrix's name, or that of the module which it is a part of."""
    return name.startswith(f"{pattern}.") or fnmatch.fnmatchcase(name, pattern)


def _spelled_out(wanted: Sequence[str]) -> list[str]:
    return [
        name
        for item in wanted
        for name in (_names_in(Path(item)) if item.endswith(".json") else [item])
    ]


def _names_in(path: Path) -> list[str]:
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        raise UserError(f"{path}: no such file", "a probe writes advice/keep.json") from None
    except (OSError, ValueError) as error:
        raise UserError(f"{path} cannot be read: {printable(str(error))}") from None
    found = _list_in(content)
    if found is None or not all(isinstance(name, str) for name in found):
        raise UserError(
            f"{path} names no matrices", f"give a list of names, alone or under {LISTS[0]!r}"
        )
    return found


def _list_in(content: Any) -> list[Any] | None:
    """Return the list that a file holds, alone or under one of `LISTS`, however deep."""
    if isinstance(content, list):
        return content
    if not isinstance(content, dict):
        return None
    for key in LISTS:
        if isinstance(content.get(key), list):
            return list(content[key])
    inner = (_list_in(value) for value in content.values() if isinstance(value, dict))
    return next((found for found in inner if found is not None), None)
