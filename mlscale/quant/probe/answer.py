"""The answer of `mlscale quant probe`, and the short summary that follows it in a terminal."""

from __future__ import annotations

import math
from collections.abc import Iterator

from mlscale.core.report.answers import join_sentences
from mlscale.core.report.numbers import format_count, format_magnitude, format_percent
from mlscale.core.report.summary import (
    Document,
    StyledText,
    SummaryBlock,
    short_table,
    to_plain_text,
)
from mlscale.core.resources.allocations import format_bytes
from mlscale.quant.analysis.rows import RecommendationTable, SchemeErrorRow
from mlscale.quant.probe.outliers import describe_outliers
from mlscale.quant.probe.report.onnx_file import answer_onnx_probe, ranks_onnx_layers
from mlscale.quant.probe.report.recommendation import (
    build_recommendation_table,
    describe_recommendation,
    get_error,
)
from mlscale.quant.probe.report.schemes import MIN_WHOLE_MODEL_FRACTION
from mlscale.quant.probe.terminal import summarize_export_commands, summarize_probe
from mlscale.quant.quantize.output_table import PLAIN_INT8_LABEL, summarize_outputs
from mlscale.quant.quantize.output_wording import describe_effects
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME
from mlscale.quant.terminal import describe_examples, summarize_identification

MIN_CERTAIN_GAIN = 0.9
"""The choice of examples does not explain an error that is ten times lower."""


def answer_probe(document: Document) -> str:
    """Say how much int8 changes the model, and what to do about it."""
    tables = document["tables"]
    if ranks_onnx_layers(tables, document["protocol"]):
        return join_sentences(*answer_onnx_probe(tables, document["protocol"]))
    if "recommendation" not in tables:
        return "Only the weights were measured, so there is no verdict on int8."
    verdict = describe_recommendation(tables, document["protocol"])["recommendation"]
    table: RecommendationTable = tables["recommendation"]
    plain = table["models"][PRIMARY_SCHEME]
    best = table["models"][table["best"]]
    status = table["verdict"]["status"]
    if get_error(best) < get_error(plain) and status not in ("withheld", "undecided"):
        if best["bytes"] and (extra_bytes := best["bytes"] - (plain["bytes"] or 0)):
            verdict += f"; the kept layers add {format_bytes(extra_bytes)}"
        is_gain_clear = plain["ci95"] and best["ci95"] and best["ci95"][1] < plain["ci95"][0]
        is_gain_large = get_error(best) <= (1 - MIN_CERTAIN_GAIN) * get_error(plain)
        if status == "not good enough" and not (is_gain_clear or is_gain_large):
            examples = format_count(table["examples"], "example")
            gain = "their gain" if best["bytes"] else "the gain"
            verdict += f", and {gain} is uncertain with {examples}"
    return join_sentences(f"{_describe_change(document)}{verdict[0].upper()}{verdict[1:]}")


def _describe_change(document: Document) -> str:
    """Return a sentence on the top predictions, or else on the error of the plain int8 export."""
    scheme_errors: list[SchemeErrorRow] = document["tables"]["model"]
    recommendation: RecommendationTable = document["tables"]["recommendation"]
    if "outputs" in recommendation:
        examples = format_count(recommendation["examples"], "example")
        return f"With int8 on {examples}, {describe_effects(recommendation)}. "
    (row,) = (row for row in scheme_errors if row["scheme"] == PRIMARY_SCHEME)
    if row["top1"] is None or not recommendation["compares_schemes"]:
        return f"{_describe_error(document)}{_describe_weight_only_part(recommendation)}. "
    changed = "none" if row["top1"] == 1 else format_percent(1 - row["top1"], 2)
    data = _describe_data(document)
    tokens = document["protocol"]["tokens"]
    if tokens["kind"] == "text" and document["protocol"]["output"] != "words":  # a classifier
        data = format_count(tokens["num_sequences"], "text")
    return f"int8 changes {changed} of the top predictions on {data}. "


def _describe_error(document: Document) -> str:
    table: RecommendationTable = document["tables"]["recommendation"]
    error = get_error(table["models"][PRIMARY_SCHEME])
    examples = format_count(table["examples"], "example")
    output = document["protocol"]["output"]
    if not math.isfinite(error):
        return f"int8 makes the outputs NaN or infinite on {examples}"
    if output == "hidden states":
        return f"int8 changes the outputs by {format_percent(error**0.5, 2)} (RMS) on {examples}"
    if output == "scores":
        return f"int8 changes the scores by {format_magnitude(error**0.5, 2)} (RMS) on {examples}"
    return f"int8 has a KL divergence of {format_magnitude(error, 2)} nats on {examples}"


def _describe_weight_only_part(table: RecommendationTable) -> str:
    fraction = table.get("weight_only_fraction", 0.0)
    if fraction <= 1 - MIN_WHOLE_MODEL_FRACTION:
        return ""
    return f", with floating-point activations for {format_percent(fraction, 2)} of the weights"


def _describe_data(document: Document) -> str:
    tokens = document["protocol"]["tokens"]
    return describe_examples(tokens["kind"], tokens["num_tokens"], tokens["num_sequences"])


def summarize_probe_briefly(document: Document) -> Iterator[SummaryBlock]:
    """Yield the recommendation's table, its caveats and the command that writes the model."""
    tables = document["tables"]
    protocol = document["protocol"]
    config = document["config"]
    asks_for_more = config["full"] or config["sweep"] or config["min_sqnr_db"] is not None
    if "recommendation" not in tables or asks_for_more or config["target_kl"]:
        yield from summarize_probe(document)
        return
    table = build_recommendation_table(tables["recommendation"], protocol)
    yield from (short_table(table), table.caption)
    yield from summarize_outputs(tables["recommendation"].get("outputs"), PLAIN_INT8_LABEL)
    yield ""
    yield f"model: {protocol['model']}, probed on {_describe_data(document)}"
    yield from summarize_identification(protocol)
    yield describe_outliers(tables)
    for label, text in describe_recommendation(tables, protocol).items():
        if label != "recommendation":
            style = "bold red" if label == "WARNING" else ""
            yield StyledText(to_plain_text(f"{label}: {text}"), style)
    if warning := protocol.get("ranking_warning"):
        yield StyledText(f"WARNING: {warning}", "bold red")
    yield from summarize_export_commands(tables, protocol)
