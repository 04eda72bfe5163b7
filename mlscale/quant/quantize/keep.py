"""Resolve `--keep` (layer names, glob patterns or JSON files) and select the layers to quantize."""

from __future__ import annotations

import fnmatch
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from mlscale.core.data.settings_files import parse_json
from mlscale.core.errors import UserError, find_closest_match
from mlscale.core.runs.run import Run
from mlscale.core.system.encodings import decode_settings
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.formatting import format_name_list, sanitize_for_display
from mlscale.quant.quantize.transforms import SkippedLayer
from mlscale.quant.structure.fused import expand_to_fused_groups
from mlscale.quant.structure.linears import LinearRef

REASON_FUSED_WITH_SKIPPED_LAYER = "the layer is fused with a layer that cannot be replaced"


def select_layers(
    prober: Prober, keep: Sequence[str], irreplaceable: Sequence[SkippedLayer], run: Run
) -> tuple[list[LinearRef], list[str], list[SkippedLayer]]:
    """Select the layers to quantize. A fused group is quantized or kept as a whole.

    Args:
        prober: Holds the layers and their fused groups.
        keep: Values of `--keep`.
        irreplaceable: Layers that failed the replacement check.
        run: Receives a note when `--keep` is widened.

    Returns:
        The layers to quantize, the names of all others, and those skipped automatically.

    Raises:
        UserError: `--keep` is invalid, or no layer remains.
    """
    coverage = prober.coverage
    groups = prober.wiring.fused
    names = [linear.name for linear in coverage.linears]
    failed = [layer.name for layer in irreplaceable]
    siblings = expand_to_fused_groups(failed, groups)[len(failed) :]
    skipped = [
        *irreplaceable,
        *(SkippedLayer(name, "replacement", REASON_FUSED_WITH_SKIPPED_LAYER) for name in siblings),
    ]
    requested = resolve_kept_layers(
        keep, names, (*coverage.heads, *coverage.routers, *coverage.vision_modules)
    )
    expanded = expand_to_fused_groups(requested, groups)
    if added := expanded[len(requested) :]:
        run.note(
            f"also kept because vLLM needs one scheme per fused layer: {format_name_list(added, 2)}"
        )
    kept = {*expanded, *failed, *siblings}
    layers = [linear for linear in coverage.linears if linear.name not in kept]
    if not layers:
        hint = (
            "exclude fewer layers with --keep" if requested else f"{failed[0]}: {skipped[0].reason}"
        )
        raise UserError("no layer is left to quantize", hint)
    return layers, [name for name in names if name in kept], skipped


LAYER_LIST_KEYS = ("keep", "llm_int8_skip_modules", "modules_to_not_convert", "ignore")
"""JSON keys that list excluded layers in the config files that `quant probe` writes."""


def resolve_kept_layers(
    keep: Sequence[str], names: Sequence[str], always_kept: Iterable[str]
) -> list[str]:
    """Return the names of the layers that `--keep` matches, in model order.

    Args:
        keep: Layer names, glob patterns, or JSON files that list either.
        names: Names of all linear layers.
        always_kept: Modules that are never quantized. Naming them is not an error.

    Raises:
        UserError: A file cannot be read, or a name or pattern matches no layer.
    """
    always_kept = set(always_kept)
    leaves = set(names) - {name[:end] for name in names for end in _find_dots(name)}
    kept: set[str] = set()
    for pattern in _expand_keep_files(keep):
        if pattern in leaves:  # the advice for an MoE model can list thousands of layers
            kept.add(pattern)
            continue
        matches = [name for name in names if _matches_layer(name, pattern)]
        if not matches and not any(_matches_layer(name, pattern) for name in always_kept):
            suggestion = find_closest_match(pattern, names)
            raise UserError(
                f"--keep {sanitize_for_display(pattern)!r} matches no linear layer",
                f"did you mean {suggestion!r}?"
                if suggestion
                else f"use a layer name such as {names[0]}",
            )
        kept.update(matches)
    return [name for name in names if name in kept]


def exclude_kept_layers(layers: Sequence[LinearRef], keep: Sequence[str]) -> list[LinearRef]:
    """Return the layers that `--keep` does not match, for estimates before it can be checked."""
    names = set(_expand_keep_files(keep))
    patterns = names.difference(layer.name for layer in layers)
    return [
        layer
        for layer in layers
        if layer.name not in names and not any(_matches_layer(layer.name, x) for x in patterns)
    ]


def _find_dots(name: str) -> list[int]:
    return [index for index, char in enumerate(name) if char == "."]


def _matches_layer(name: str, pattern: str) -> bool:
    """Return whether a pattern matches a layer's name or names one of its parent modules."""
    return name.startswith(f"{pattern}.") or fnmatch.fnmatchcase(name, pattern)


def _expand_keep_files(keep: Sequence[str]) -> list[str]:
    return [
        name
        for item in keep
        for name in (_read_layer_names(Path(item)) if item.endswith(".json") else [item])
    ]


def _read_layer_names(path: Path) -> list[str]:
    try:
        content = parse_json(decode_settings(path.read_bytes()))
    except FileNotFoundError:
        raise UserError(
            f"--keep file not found: {path}",
            "`mlscale quant probe` writes one to advice/keep.json in its run directory",
        ) from None
    except (OSError, ValueError) as error:
        raise UserError(
            f"cannot read the --keep file {path}: {sanitize_for_display(str(error))}"
        ) from None
    names = _find_layer_list(content)
    if names is None or not all(isinstance(name, str) for name in names):
        raise UserError(
            f"{path} does not contain a list of layer names",
            f"use a JSON list of names, at the top level or under the key {LAYER_LIST_KEYS[0]!r}",
        )
    return names


def _find_layer_list(content: Any) -> list[Any] | None:
    """Find the layer names in parsed JSON: a top-level list, or a known key at any depth."""
    if isinstance(content, list):
        return content
    if not isinstance(content, dict):
        return None
    for key in LAYER_LIST_KEYS:
        if isinstance(content.get(key), list):
            return list(content[key])
    nested = (_find_layer_list(value) for value in content.values() if isinstance(value, dict))
    return next((names for names in nested if names is not None), None)
