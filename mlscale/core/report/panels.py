"""Titles and grouping of the curves in a training report.

Command declarations import this module, so it must depend on the standard library only.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Panel:
    """A subplot that shows one or more related curves on a shared y-axis.

    Attributes:
        title: Subplot title.
        curves: Legend label for each logged key. A panel with a single curve has no legend.
    """

    title: str
    curves: Mapping[str, str]


METRIC_TITLES = {
    "batch": "Batch size",
    "chars": "Characters processed",
    "cv": "Coefficient of variation",
    "disagreement": "Consensus distance",
    "first_success_step": "Steps to first success",
    "flops_utilisation": "FLOPs utilization",
    "gini": "Gini coefficient",
    "grad_norm": "Gradient norm",
    "iod": "Index of dispersion",
    "local_accuracy": "Mean replica accuracy",
    "local_accuracy_max": "Maximum replica accuracy",
    "local_accuracy_min": "Minimum replica accuracy",
    "lr": "Learning rate",
    "mean_batch": "Mean batch size",
    "neighbors": "Neighbors per replica",
    "noise_scale": "Gradient noise scale",
    "qcd": "Quartile coefficient of dispersion",
    "qd_score": "QD-score",
    "return": "Episode return",
    "sent_bytes_per_step": "Bytes sent per step",
    "success": "Success rate",
    "train_loss": "Training loss",
    "validation_nll_per_char": "Validation NLL per character",
    "validation_words_right": "Validation word accuracy",
    "initial_validation_nll_per_char": "Initial validation NLL per character",
    "initial_validation_words_right": "Initial validation word accuracy",
    "waited_s": "Communication wait time (s)",
}
"""Titles of the logged keys that are not readable once underscores are replaced."""
_WORD_SPELLINGS = {"kl": "KL", "lr": "learning rate", "nll": "NLL", "q": "Q", "td": "TD"}
_UNIT_SUFFIXES = {"_per_s": " per second", "_s": " (s)", "_ms": " (ms)", "_mib": " (MiB)"}


def format_metric_title(key: str) -> str:
    """Return a readable title for a logged key, e.g. "Tokens per second" for `tokens_per_s`."""
    if key in METRIC_TITLES:
        return METRIC_TITLES[key]
    if re.fullmatch(r"time_\d+", key):  # The unit gives the number of workers.
        return "Training time"
    suffix = next((suffix for suffix in _UNIT_SUFFIXES if key.endswith(suffix)), "")
    words = [_WORD_SPELLINGS.get(word, word) for word in key.removesuffix(suffix).split("_")]
    title = " ".join(words) + _UNIT_SUFFIXES.get(suffix, "")
    return title[:1].upper() + title[1:]


def resolve_panels(keys: Iterable[str], panels: Sequence[Panel] = ()) -> list[Panel]:
    """Return `panels` restricted to the logged `keys`, then one panel for each remaining key."""
    logged = dict.fromkeys(keys)
    resolved = [
        Panel(panel.title, curves)
        for panel in panels
        if (curves := {key: label for key, label in panel.curves.items() if key in logged})
    ]
    declared = {key for panel in panels for key in panel.curves}
    titles = {key: format_metric_title(key) for key in logged if key not in declared}
    return resolved + [Panel(title, {key: title}) for key, title in titles.items()]
