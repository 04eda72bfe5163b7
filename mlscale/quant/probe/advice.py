"""The advice of a probe: what to keep in 16 bit, and settings for the tools that do so.

Source for the names of settings: the documentation of transformers (`BitsAndBytesConfig`,
`TorchAoConfig`), torchao (`quantize_`) and llm-compressor (`QuantizationModifier`).
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from mlscale.core.files import to_json
from mlscale.quant.analysis.outputs import BITSANDBYTES
from mlscale.quant.analysis.prober import JUDGED
from mlscale.quant.fused import expand_to_groups, split_into_units
from mlscale.quant.loading.words import listed
from mlscale.quant.schemes.hadamard import Rotated
from mlscale.quant.schemes.llm_int8 import THRESHOLD

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from mlscale.core.runs import Run
    from mlscale.quant.analysis.prober import Calibration, Prober
    from mlscale.quant.linears import Coverage


Row = dict[str, Any]
IN_PLACE_OF_KL = {
    "hidden states": "the squared error of its hidden states over their squares",
    "scores": "the mean squared error of its scores",
}
"""What damage is where there are no probabilities, by the kind of output."""


def advise(
    prober: Prober,
    calibration: Calibration,
    rows: Sequence[Row],
    run: Run,
    *,
    target: float | None,
    floor_db: float,
) -> dict[str, Any]:
    """Decide which matrices to keep in 16 bit, mark their rows, and write settings for tools.

    With a target those are the fewest that bring the whole model's damage below it, for all tools.
    Without one they are those that no cheaper remedy helps; but tools have no other remedy than to
    leave a matrix, so that each is given all that its own scheme leaves below the floor. Every list
    consists of whole fused groups (q/k/v, gate/up), because vLLM needs one scheme per group.

    Returns:
        The names to keep, the modules that tools for w8a8 are to leave, the settings of each tool,
        and what was measured on the way.
    """
    # What to keep in 16 bit
    by_rank = sorted((row for row in rows if row["calls"]), key=lambda row: row["rank"])
    found: dict[str, Any] = {"target": target}
    groups = prober.wiring.fused
    if target is None:
        keep = expand_to_groups((row["name"] for row in by_rank if row["remedy"] == "keep"), groups)
    else:
        keep, measured = _below(target, prober, calibration, [row["name"] for row in by_rank], run)
        found |= measured
    for row in rows:
        row["keep"] = row["name"] in keep

    # What each tool is to skip: it has no cheaper remedies
    def left(scheme: str) -> list[str]:
        if target is not None:
            return keep
        names = below_floor(by_rank, scheme, floor_db)
        expanded = expand_to_groups(names, groups)
        if len(expanded) > len(names):
            run.note("the advice keeps fused layers (q/k/v, gate/up) together, as vLLM requires")
        return expanded

    _note_unrotated(prober, rows, run)
    settings = {}
    for name, tool in TOOLS.items():
        note = note_for(name, prober.coverage)
        if note:
            run.note(note)
        settings[name] = settings_of(name, skip_names(left(tool.scheme), prober.coverage), note)
    kept = list(dict.fromkeys([*left(JUDGED), *prober.coverage.task_heads]))
    for name, content in {"keep": {"keep": kept}, **settings}.items():
        run.write(f"advice/{name}.json", to_json(content) + "\n")
    return found | {
        "keep": keep,
        "skip_modules": skip_names(left(JUDGED), prober.coverage),
        "settings": settings,
        "remedies": dict(Counter(row["remedy"] for row in rows if row["remedy"])),
    }


def _note_unrotated(prober: Prober, rows: Sequence[Row], run: Run) -> None:
    """Report the layers that the hadamard scheme measured without rotation."""
    scheme = Rotated()
    measured = (row["name"] for row in rows if scheme.name in (row["sqnr_db"] or ()))
    if names := [name for name in measured if scheme.rotate(prober.linears[name].weight) is None]:
        run.note(f"measured without rotation because it changes their output: {listed(names, 2)}")


def _below(
    target: float, prober: Prober, calibration: Calibration, ranked: list[str], run: Run
) -> tuple[list[str], dict[str, Any]]:
    if prober.kind in IN_PLACE_OF_KL:
        run.note(f"the model predicts no words: --target-kl is of {IN_PLACE_OF_KL[prober.kind]}")
    tried = 0
    # The search sees one name per fused group, at the rank of the group's worst layer
    units = {unit[0]: unit for unit in split_into_units(ranked, prober.wiring.fused)}

    def expand(leaders: Sequence[str]) -> list[str]:
        return [name for leader in leaders for name in units[leader]]

    def damage(leaders: Sequence[str]) -> float:
        nonlocal tried
        tried += 1
        kept = expand(leaders)
        value = prober.damage(calibration, kept=kept)
        run.reporter.progress(tried, None, f"{len(kept)} kept: damage {value:.3g}")
        return value

    found = smallest_kept(list(units), damage, target)
    if not found.damage < target:
        run.note(f"no set of matrices brings the damage below {target:g}")
    measured = {
        "damage": found.damage,
        "is_below": found.damage < target,
        "num_measured": found.num_measured,
    }
    return expand(found.kept), measured


Remedy = Literal["none", "smoothquant", "llm-int8", "keep"]
CHEAPEST_FIRST: tuple[tuple[Remedy, str], ...] = (
    ("none", "w8a8"),
    ("smoothquant", "smoothquant"),
    ("llm-int8", "llm-int8"),
)
"""Remedies and the schemes that they come to, those that cost least at run time first."""


def remedy(sqnr_db: Mapping[str, float | None], floor_db: float) -> Remedy:
    """Return the cheapest remedy that brings a matrix's output up to a ratio; else keep it."""
    for name, scheme in CHEAPEST_FIRST:
        if _is_enough(sqnr_db.get(scheme), floor_db):
            return name
    return "keep"


@dataclass(frozen=True, slots=True)
class Tool:
    """A tool that quantizes models.

    Args:
        scheme: What it does to a matrix that is not on its list to skip.
        kinds: Of matrices that it finds, as `Linear` has them.
    """

    scheme: str
    kinds: tuple[str, ...]


TOOLS = {
    "bitsandbytes": Tool(BITSANDBYTES, ("linear", "conv1d")),
    "torchao": Tool("w8a8", ("linear",)),
    "llm_compressor": Tool("w8a8", ("linear",)),
}


def below_floor(rows: Sequence[Mapping[str, Any]], scheme: str, floor_db: float) -> list[str]:
    """Return the matrices whose output a scheme leaves below a ratio, by name."""
    return [
        row["name"]
        for row in rows
        if row["sqnr_db"] and not _is_enough(ratio_of(row, scheme), floor_db)
    ]


def ratio_of(row: Mapping[str, Any], scheme: str) -> float | None:
    """Return a matrix's ratio of signal to noise under a scheme, or under bitsandbytes."""
    ratios: Mapping[str, float | None] = row["sqnr_db"] | {BITSANDBYTES: row["bitsandbytes_db"]}
    return ratios[scheme]


def _is_enough(ratio: float | None, floor_db: float) -> bool:
    return ratio is not None and not math.isnan(ratio) and ratio >= floor_db


def skip_names(names: Sequence[str], coverage: Coverage) -> list[str]:
    """Return the modules that hold matrices, and the heads, which tools skip by default."""
    wanted = {*names, *coverage.task_heads}
    modules = [one.module_name for one in coverage.linears if one.name in wanted]
    return list(dict.fromkeys(filter(None, [*modules, *coverage.heads])))


def settings_of(tool: str, skipped: Sequence[str], note: str = "") -> dict[str, Any]:
    """Return settings that leave modules in 16 bit.

    Args:
        tool: One of `TOOLS`.
        skipped: Names of modules.
        note: What is to be known of them; the tools take no notice of it.
    """
    settings: dict[str, dict[str, Any]] = {
        "bitsandbytes": {
            "load_in_8bit": True,
            "llm_int8_threshold": THRESHOLD,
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


def note_for(tool: str, coverage: Coverage) -> str:
    """Return which matrices a tool does not find, "" where it finds all."""
    missed = [one for one in coverage.linears if one.kind not in TOOLS[tool].kinds]
    if not missed:
        return ""
    classes = ", ".join(dict.fromkeys(type(one.module).__name__ for one in missed))
    return (
        f"{tool.replace('_', '-')} does not find {len(missed)} of {len(coverage.linears)} "
        f"matrices, which are kept in {classes}: they stay as they are, whatever is named here"
    )


MOST_TRIES = 24
"""Measurements that giving up parts may take."""


@dataclass(frozen=True, slots=True)
class Smallest:
    """What was found.

    Args:
        kept: Matrices to leave as they are, in the order of their ranks.
        damage: Measured with just these left.
        num_measured: Sets that were measured.
    """

    kept: tuple[str, ...]
    damage: float
    num_measured: int


def smallest_kept(
    ranked: Sequence[str], damage: Callable[[Sequence[str]], float], target: float
) -> Smallest:
    """Return the fewest matrices to leave as they are.

    Args:
        ranked: All matrices, the worst first.
        damage: Measures the damage with those named left as they are.
        target: Damage to stay below.

    Returns:
        Its damage is not below the target only where even all matrices left do not reach it.
    """
    search = _Search(damage, target)
    prefix = search.shortest_prefix(ranked)
    return search.pruned(prefix)


class _Search:
    def __init__(self, damage: Callable[[Sequence[str]], float], target: float) -> None:
        self._damage, self._target = damage, target
        self._known: dict[tuple[str, ...], float] = {}

    def _enough(self, kept: Sequence[str]) -> bool:
        key = tuple(kept)
        if key not in self._known:
            self._known[key] = self._damage(key)
        return self._known[key] < self._target

    def shortest_prefix(self, ranked: Sequence[str]) -> tuple[str, ...]:
        """Return a prefix that is enough, with one shorter by one that is not."""
        if self._enough(()):
            return ()
        too_few, enough = 0, len(ranked)
        while enough - too_few > 1:
            middle = (too_few + enough) // 2
            if self._enough(ranked[:middle]):
                enough = middle
            else:
                too_few = middle
        return tuple(ranked[:enough])

    def pruned(self, kept: tuple[str, ...]) -> Smallest:
        """Return what is left when parts that are not needed are given up."""
        self._enough(kept)
        most = len(self._known) + MOST_TRIES
        size = len(kept) // 2
        while size and len(self._known) < most:
            start = max(0, len(kept) - size)
            while len(self._known) < most:
                shorter = kept[:start] + kept[start + size :]
                if self._enough(shorter):
                    kept = shorter
                if start == 0:
                    break
                start = max(0, start - size)
            size //= 2
        return Smallest(kept, self._known[kept], len(self._known))
