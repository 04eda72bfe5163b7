"""Parts of the terminal summaries that the `quant` commands share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from mlscale.core.report.numbers import format_count
from mlscale.core.report.summary import SummaryBlock
from mlscale.quant.formatting import format_name_list
from mlscale.quant.identification import describe_identification
from mlscale.quant.structure.experts import ExpertsTable, describe_unreached_experts

MAX_LISTED_NAMES = 3
MIN_PREDICTIONS = 32
"""Examples, or tokens of a model with an output per token, that a verdict needs."""


TOKEN_KIND_PREFIXES = {"text": "", "ids": "", "random": "RANDOM ", "sampled": "sampled "}
"""Adjective for each kind of token input, which flags tokens that are not real text."""


def describe_examples(kind: str, num_tokens: int, num_examples: int) -> str:
    """Describe the amount of evaluation data, e.g. "2,048 tokens". Synthetic data is flagged."""
    if kind in TOKEN_KIND_PREFIXES:
        return f"{num_tokens:,} {TOKEN_KIND_PREFIXES[kind]}tokens"
    noun = "example" if kind == "batches" else kind.removesuffix("s")
    return (
        format_count(num_examples, "TONE", "TONES")
        if kind == "tones"
        else format_count(num_examples, noun)
    )


def summarize_identification(protocol: Mapping[str, Any]) -> Iterator[SummaryBlock]:
    """Yield what was inferred about the checkpoint, and how."""
    yield from describe_identification(protocol.get("identification") or {})


def summarize_experts(table: ExpertsTable | None) -> Iterator[SummaryBlock]:
    """Yield the routers of a mixture-of-experts model, and the experts that calibration missed."""
    if table is None:
        return
    if table["routers"]:
        yield f"routers kept in full precision: {format_name_list(table['routers'], 2)}"
    if description := describe_unreached_experts(table):
        yield description


def describe_compared_examples(compared: Mapping[str, Any]) -> str:
    """Count the predictions of `protocol.compared_on`: one per text for a classifier."""
    kind = compared["kind"]
    count = compared.get("examples", 0)
    if compared["is_per_example"] and kind in TOKEN_KIND_PREFIXES:
        noun = "text" if kind == "text" else f"{TOKEN_KIND_PREFIXES[kind]}sequence"
        return format_count(count, noun)
    return describe_examples(kind, compared["num_tokens"], count)
