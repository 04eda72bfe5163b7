"""The normalized scores that `--metric` chooses from, and what each is called where it is shown.

A scale's name begins the names of its aggregates: `hwrns` those of `hwrns_mean`, `hwrns_iqm`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from mlscale.rl.atari.measures import metrics

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from mlscale.rl.atari.measures.metrics import Clip, FloatArray
    from mlscale.rl.atari.records import Reference


@dataclass(frozen=True, slots=True)
class Scale:
    """A normalized score: 0 is random play.

    Attributes:
        name: Its key in rows of games, and the first part of its aggregates' names.
        title: Its short name in print.
        full: What 1, or 100 %, is.
    """

    name: str
    title: str
    full: str

    def covers(self, game: str, reference: Reference) -> bool:
        """Say whether the reference scores of a game (ROM id) are known."""
        return game in self._full_scores(reference) and game in reference.random

    def of(self, game: str, scores: FloatArray, reference: Reference, clip: Clip) -> FloatArray:
        """Return scores of a game that the scale covers as ratios.

        Args:
            game: ROM id.
            scores: (...) game points.
            reference: Random, human and record scores.
            clip: SABER's clip.
        """
        low, high = reference.random[game], self._full_scores(reference)[game]
        ratios = metrics.normalise(scores, np.array(low), np.array(high))
        return metrics.saber(ratios, clip) if self.name == "saber" else ratios

    def _full_scores(self, reference: Reference) -> Mapping[str, float]:
        return reference.human if self.name == "hns" else reference.record


HWRNS = Scale("hwrns", "HWRNS", "human world record")
HNS = Scale("hns", "HNS", "average human")
SABER = Scale("saber", "SABER", "human world record")
SCALES = {scale.name: scale for scale in (HWRNS, SABER, HNS)}

_BY_METRIC = {"hwr": (HWRNS,), "hns": (HNS,), "saber": (SABER,), "all": (HWRNS, SABER, HNS)}


def scales_of(metric: str) -> tuple[Scale, ...]:
    """Return the scales that a choice of `--metric` shows, the main one first."""
    return _BY_METRIC[metric]


def names_of(scales: Iterable[Scale]) -> str:
    """Return the scales' names for a sentence: "HWRNS, SABER and HNS"."""
    *first, last = (scale.title for scale in scales)
    return f"{', '.join(first)} and {last}" if first else last
