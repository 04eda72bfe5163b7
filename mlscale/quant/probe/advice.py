"""Recommend layers to keep in 16-bit precision and write settings for quantization tools.

Setting names follow the documentation of Transformers (`BitsAndBytesConfig`, `TorchAoConfig`),
torchao (`quantize_`) and llm-compressor (`QuantizationModifier`).
"""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from mlscale.core.runs.reporter import DetailNote
from mlscale.core.runs.run import Run
from mlscale.core.system.files import to_json
from mlscale.quant.analysis.calibration import CalibrationStats
from mlscale.quant.analysis.measurement import measure_quantization_error
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.rows import AdviceTable, LayerRow
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.families.gpt2 import NANOGPT_LAYOUT
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.schemes.declarations import (
    BITSANDBYTES,
    PRIMARY_SCHEME,
    REMEDY_SCHEMES,
    SCHEMES,
    W8A8,
)
from mlscale.quant.schemes.hadamard import RotatedW8A8
from mlscale.quant.schemes.llm_int8 import OUTLIER_THRESHOLD
from mlscale.quant.structure.fused import expand_to_fused_groups, split_into_fused_units
from mlscale.quant.structure.linears import LayerCoverage, describe_class

if TYPE_CHECKING:
    from mlscale.quant.probe.budget import Int8Layout


KEEP_FILE = "advice/keep.json"
NON_LOGIT_ERROR_METRICS = {
    "hidden states": "the relative squared error of the hidden states",
    "scores": "the mean squared error of the scores",
    "labels": "the squared fraction of changed values",
}
"""Error metric that replaces KL divergence for outputs that are not probabilities."""


def write_quantization_advice(
    prober: Prober,
    calibration: CalibrationStats,
    rows: Sequence[LayerRow],
    run: Run,
    config: ProbeConfig,
    layout: Int8Layout,
    errors: Mapping[str, Mapping[str, float]],
    source_layout: str = "",
) -> tuple[AdviceTable, list[str]]:
    """Select the layers to keep in 16-bit precision, flag their rows and write tool settings.

    By default, each tool keeps the layers that remove the most of its own scheme's predicted
    `errors` within `--keep-budget`. With `--target-kl`, all tools get the smallest set found that
    meets it. With `--min-sqnr-db`, the kept layers are those that no cheaper remedy fixes, and
    each tool skips every layer that its scheme leaves below the threshold. Every list consists of
    whole fused groups (q/k/v, gate/up), because vLLM needs one scheme per group.
    `source_layout` is `Checkpoint.layout`.

    Returns:
        The `advice` table, and the layers of `KEEP_FILE`.
    """
    target = config.target_kl
    min_sqnr_db = config.min_sqnr_db

    @functools.cache
    def select_for_budget(scheme: str) -> list[str]:
        max_extra_bytes = layout.compute_budget(errors[scheme], config.keep_budget)
        return layout.select_layers(errors[scheme], max_extra_bytes)

    # Select the layers to keep in 16-bit precision.
    by_rank = sorted((row for row in rows if row["calls"]), key=lambda row: row["rank"])
    advice: AdviceTable = {
        "target": target,
        "keep": [],
        "skip_modules": [],
        "settings": {},
        "remedies": {},
    }
    groups = prober.wiring.fused
    if config.uses_budget:
        keep = select_for_budget(PRIMARY_SCHEME)
    elif target is None:
        keep = expand_to_fused_groups(
            (row["name"] for row in by_rank if row["remedy"] == "keep"), groups
        )
    else:
        keep, selection = _search_for_target(
            target, prober, calibration, [row["name"] for row in by_rank], run
        )
        advice["quantization_error"] = selection.error
        advice["is_below"] = selection.error < target
        advice["num_measured"] = selection.num_measured
    kept_names = set(keep)
    for row in rows:
        row["keep"] = row["name"] in kept_names
        if row["keep"] and min_sqnr_db is None:
            row["remedy"] = "keep"

    # Build each tool's skip list. The tools do not offer the cheaper remedies.
    def select_skipped(scheme: str) -> list[str]:
        if target is not None:
            return keep
        if min_sqnr_db is None:
            return select_for_budget(scheme)
        names = find_layers_below_sqnr(by_rank, scheme, min_sqnr_db)
        expanded = expand_to_fused_groups(names, groups)
        if len(expanded) > len(names):
            run.note(
                "the recommendation keeps fused layers (q/k/v, gate/up, experts) together, as vLLM "
                "requires"
            )
        return expanded

    _note_unrotated(prober, rows, run)
    settings = _write_tool_settings(prober, select_skipped, source_layout, run)
    kept = expand_to_fused_groups(
        [*select_skipped(PRIMARY_SCHEME), *prober.coverage.task_heads], groups
    )
    run.write(KEEP_FILE, to_json({"keep": kept}) + "\n")
    advice |= {
        "keep": keep,
        "skip_modules": get_skip_modules(select_skipped(PRIMARY_SCHEME), prober.coverage),
        "settings": settings,
        "remedies": dict(Counter(row["remedy"] for row in rows if row["remedy"])),
    }
    return advice, kept


def _write_tool_settings(
    prober: Prober, select_skipped: Callable[[str], list[str]], source_layout: str, run: Run
) -> dict[str, dict[str, Any]]:
    settings = {}
    for name, tool in QUANTIZATION_TOOLS.items():
        note = ""
        # mlscale runs nanoGPT as GPT-2, but a tool gets the user's model, which has only nn.Linear
        if source_layout != NANOGPT_LAYOUT:
            note = describe_unsupported_layers(name, prober.coverage)
        if note:
            run.note(note)
        settings[name] = build_tool_settings(
            name, get_skip_modules(select_skipped(tool.scheme), prober.coverage), note
        )
        run.write(f"advice/{name}.json", to_json(settings[name]) + "\n")
    return settings


def _note_unrotated(prober: Prober, rows: Sequence[LayerRow], run: Run) -> None:
    """Report the layers that the hadamard scheme measured without rotation."""
    rotating = {name for name, scheme in SCHEMES.items() if scheme.rotates}
    rotate = RotatedW8A8().rotate
    measured = (row["name"] for row in rows if rotating.intersection(row["sqnr_db"] or ()))
    if names := [name for name in measured if rotate(prober.linears[name].weight) is None]:
        run.note(
            "measured without Hadamard rotation, which would change their output: "
            f"{format_name_list(names, 2)}"
        )


def _search_for_target(
    target: float, prober: Prober, calibration: CalibrationStats, ranked: list[str], run: Run
) -> tuple[list[str], KeptLayerSelection]:
    """Search for the layers to keep, treating each fused group as one unit."""
    if prober.kind in NON_LOGIT_ERROR_METRICS:
        run.note(
            "the model does not predict tokens, so --target-kl applies to "
            f"{NON_LOGIT_ERROR_METRICS[prober.kind]}"
        )
    num_evaluations = 0
    # The search sees one name per fused group, at the rank of the group's worst layer
    units = {unit[0]: unit for unit in split_into_fused_units(ranked, prober.wiring.fused)}

    def expand(leaders: Sequence[str]) -> list[str]:
        return [name for leader in leaders for name in units[leader]]

    def measure_error(leaders: Sequence[str]) -> float:
        nonlocal num_evaluations
        num_evaluations += 1
        kept = expand(leaders)
        value = measure_quantization_error(prober, calibration, kept=kept)
        run.reporter.progress(num_evaluations, None, f"{len(kept)} layers kept: error {value:.3g}")
        return value

    selection = find_fewest_layers_to_keep(list(units), measure_error, target)
    if not selection.error < target:
        run.note(f"no set of kept layers brings the quantization error below {target:g}")
    return expand(selection.kept), selection


def choose_remedy(sqnr_db: Mapping[str, float | None], min_sqnr_db: float | None) -> str:
    """Return the cheapest remedy that raises a layer's output SQNR to `min_sqnr_db`, or "keep"."""
    if min_sqnr_db is None or _meets_threshold(sqnr_db.get(PRIMARY_SCHEME), min_sqnr_db):
        return "none"
    for scheme in REMEDY_SCHEMES:
        if _meets_threshold(sqnr_db.get(scheme), min_sqnr_db):
            return scheme
    return "keep"


@dataclass(frozen=True, slots=True)
class QuantizationTool:
    """An external quantization library.

    Args:
        scheme: Scheme that the tool applies to layers that are not on its skip list.
        kinds: Layer kinds that the tool can quantize, as in `LinearRef.kind`.
    """

    scheme: str
    kinds: tuple[str, ...]


QUANTIZATION_TOOLS = {
    "bitsandbytes": QuantizationTool(BITSANDBYTES.name, ("linear", "conv1d")),
    "torchao": QuantizationTool(W8A8.name, ("linear",)),
    "llm_compressor": QuantizationTool(W8A8.name, ("linear",)),
}


def find_layers_below_sqnr(rows: Sequence[LayerRow], scheme: str, min_sqnr_db: float) -> list[str]:
    """Return the names of the layers whose output SQNR under `scheme` is below `min_sqnr_db`."""
    return [
        row["name"]
        for row in rows
        if row["sqnr_db"] and not _meets_threshold(get_layer_sqnr(row, scheme), min_sqnr_db)
    ]


def get_layer_sqnr(row: LayerRow, scheme: str) -> float | None:
    """Return a layer's output SQNR in dB under a quantization scheme or bitsandbytes."""
    ratios: Mapping[str, float | None] = {
        **row["sqnr_db"],
        BITSANDBYTES.name: row["bitsandbytes_db"],
    }
    return ratios[scheme]


def _meets_threshold(sqnr_db: float | None, min_sqnr_db: float) -> bool:
    return sqnr_db is not None and not math.isnan(sqnr_db) and sqnr_db >= min_sqnr_db


def get_skip_modules(names: Sequence[str], coverage: LayerCoverage) -> list[str]:
    """Return the module names of the given layers, plus those that are never quantized."""
    skipped_names = {*names, *coverage.task_heads}
    modules = [linear.module_name for linear in coverage.linears if linear.name in skipped_names]
    never_quantized = (*coverage.routers, *coverage.heads, *coverage.vision_modules)
    return list(dict.fromkeys(filter(None, [*modules, *never_quantized])))


def build_tool_settings(tool: str, skipped: Sequence[str], note: str = "") -> dict[str, Any]:
    """Build a quantization tool's settings that leave the given modules in 16-bit precision.

    Args:
        tool: A key of `QUANTIZATION_TOOLS`.
        skipped: Names of the modules to skip.
        note: Remark for the reader, stored under a key that the tools ignore.
    """
    settings: dict[str, dict[str, Any]] = {
        "bitsandbytes": {
            "load_in_8bit": True,
            "llm_int8_threshold": OUTLIER_THRESHOLD,
            "llm_int8_skip_modules": list(skipped),
        },
        "torchao": {"modules_to_not_convert": list(skipped)},
        "llm_compressor": {
            "QuantizationModifier": {
                "targets": ["Linear"],
                "scheme": "W8A8",
                "ignore": list(skipped),
            }
        },
    }
    return settings[tool] | ({"note": note} if note else {})


def describe_unsupported_layers(tool: str, coverage: LayerCoverage) -> str:
    """Describe the layers that a tool cannot quantize, or return "" if it supports them all."""
    unsupported = [
        linear for linear in coverage.linears if linear.kind not in QUANTIZATION_TOOLS[tool].kinds
    ]
    if not unsupported:
        return ""
    names = (
        describe_class(linear.module) if linear.kind == "custom" else type(linear.module).__name__
        for linear in unsupported
    )
    classes = ", ".join(dict.fromkeys(names))
    return DetailNote(
        f"{tool.replace('_', '-')} does not support {len(unsupported)} of {len(coverage.linears)} "
        f"layers ({classes}): they stay unquantized regardless of the skip list"
    )


MAX_PRUNING_EVALUATIONS = 24
"""Maximum number of model evaluations spent on pruning the set of kept layers."""


@dataclass(frozen=True, slots=True)
class KeptLayerSelection:
    """Result of the search for the fewest layers to keep unquantized.

    Args:
        kept: Layers to keep unquantized, in rank order.
        error: End-to-end quantization error with these layers kept.
        num_measured: Number of candidate sets evaluated.
    """

    kept: tuple[str, ...]
    error: float
    num_measured: int


def find_fewest_layers_to_keep(
    ranked: Sequence[str], measure_error: Callable[[Sequence[str]], float], target: float
) -> KeptLayerSelection:
    """Find a small set of layers to keep unquantized so that the error is below `target`.

    Args:
        ranked: All layer names, most sensitive first.
        measure_error: Measures the end-to-end error with the given layers kept unquantized.
        target: Upper bound on the error.

    Returns:
        The selection. It misses the target only if keeping every layer also misses it.
    """
    search = _KeptSetSearch(measure_error, target)
    prefix = search.find_shortest_prefix(ranked)
    return search.prune(prefix)


class _KeptSetSearch:
    def __init__(self, measure_error: Callable[[Sequence[str]], float], target: float) -> None:
        self._measure_error = measure_error
        self._target = target
        self._error_cache: dict[tuple[str, ...], float] = {}

    def _meets_target(self, kept: Sequence[str]) -> bool:
        key = tuple(kept)
        if key not in self._error_cache:
            self._error_cache[key] = self._measure_error(key)
        return self._error_cache[key] < self._target

    def find_shortest_prefix(self, ranked: Sequence[str]) -> tuple[str, ...]:
        """Bisect for a prefix of the layer ranking that just meets the error target."""
        if self._meets_target(()):
            return ()
        too_few = 0
        enough = len(ranked)
        while enough - too_few > 1:
            middle = (too_few + enough) // 2
            if self._meets_target(ranked[:middle]):
                enough = middle
            else:
                too_few = middle
        return tuple(ranked[:enough])

    def prune(self, kept: tuple[str, ...]) -> KeptLayerSelection:
        """Remove ever smaller chunks of layers from `kept` while the error target is met."""
        self._meets_target(kept)
        max_evaluations = len(self._error_cache) + MAX_PRUNING_EVALUATIONS
        size = len(kept) // 2
        while size and len(self._error_cache) < max_evaluations:
            start = max(0, len(kept) - size)
            while len(self._error_cache) < max_evaluations:
                shorter = kept[:start] + kept[start + size :]
                if self._meets_target(shorter):
                    kept = shorter
                if start == 0:
                    break
                start = max(0, start - size)
            size //= 2
        return KeptLayerSelection(kept, self._error_cache[kept], len(self._error_cache))
