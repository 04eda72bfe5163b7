"""The wording of the recommendation, which the terminal and the report share."""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence
from typing import Any

from mlscale.core.report.blocks import (
    CodeSnippet,
    Column,
    KeyValueList,
    ReportBlock,
    Section,
    SortableTable,
)
from mlscale.core.report.numbers import format_compact, format_count
from mlscale.core.report.tables import Field, build_table, make_interval_field
from mlscale.core.resources.allocations import format_bytes
from mlscale.quant.analysis.rows import LayerRow, RecommendationTable
from mlscale.quant.formatting import format_name_list
from mlscale.quant.probe.report.schemes import MIN_WHOLE_MODEL_FRACTION, WORST_OUTPUT_CAPTION
from mlscale.quant.quantize.output_table import PLAIN_INT8_LABEL, build_output_table
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME, REMEDY_SCHEMES, W8

ERROR_HEADERS = {
    "scores": "mean squared error",
    "hidden states": "relative squared error",
    "labels": "squared fraction changed",
}
MIN_NON_EMBEDDING_FRACTION = 0.1
"""If fewer of all weights are measured, the unquantized embeddings count as left out too."""
DOMINANT_ERROR_FRACTION = 0.25
MAX_STATED_GAIN = 0.99


def describe_recommendation(
    tables: Mapping[str, Any], protocol: Mapping[str, Any]
) -> dict[str, str]:
    """Return the statements of the recommendation by label."""
    table: RecommendationTable = tables["recommendation"]
    is_sufficient = table["verdict"]["status"] != "not good enough"
    facts = {"recommendation": _add_scope(_describe_verdict(table), tables, protocol)}
    if table["keep"]:
        facts["layers in keep.json"] = format_name_list(table["keep"], 2)
    if table["best"] in (*REMEDY_SCHEMES, W8.name) and "compressed-tensors" in table["formats"]:
        facts["for vLLM"] = (
            f"use plain int8 or keep.json, because the {table['best']} model is in the mlscale "
            "format"
        )
    ranks_by_error = "SQNR" not in protocol["ranking"]
    if not is_sufficient and tables["advice"]["target"] is None and ranks_by_error:
        facts |= _describe_dominant_layer(
            tables["layers"],
            {*table["keep"], *table["unsupported"]},
            has_threshold=bool(protocol.get("selects_by_sqnr")),
        )
    return facts | _describe_omissions(tables, protocol)


def describe_export_command(table: RecommendationTable) -> str:
    """Return the caption of the command that writes the recommended model."""
    if table["best"] == "recommended":
        return "write the model with keep.json"
    name = "plain int8" if table["best"] == PRIMARY_SCHEME else table["best"]
    return f"write the model as {name}"


def get_error(row: Mapping[str, Any]) -> float:
    """Return the error of a model of the recommendation. A non-finite one is stored as null."""
    return math.inf if row["error"] is None else float(row["error"])


def _describe_verdict(table: RecommendationTable) -> str:
    verdict = table["verdict"]
    best = table["best"]
    plain, lowest = (get_error(table["models"][name]) for name in (PRIMARY_SCHEME, best))
    layers = f"{format_count(len(table['keep']), 'layer')} in 16 bits"
    scheme = f"{best} (int8 weights only)" if best == W8.name else best
    if verdict["status"] == "withheld":
        return f"no verdict: the int8 error is small here, but {verdict['reason']}"
    if verdict["status"] == "undecided":
        return f"undecided: {verdict['reason']}"
    if verdict["status"] == "good enough":
        remedy = f"keeping {layers}" if best == "recommended" else scheme
        optional = f"; {remedy} is optional" if lowest < plain else ""
        return f"plain int8 is good enough (error below {table['acceptable_error']:.2g}){optional}"
    harm = (
        f"plain int8 is not good enough, because {verdict['reason']}" if verdict["reason"] else ""
    )
    if lowest < plain:
        action = f"keep {layers}" if best == "recommended" else f"use {scheme}"
        gain = 1 - lowest / plain
        amount = "more than 99%" if gain > MAX_STATED_GAIN else f"{gain:.0%}"
        remedy = f"{action}, which removes {amount} of the error"
    elif "recommended" not in table["models"]:
        finding = harm or "plain int8 has a noticeable error"
        return f"{finding}; measuring a remedy takes at least two examples or batches"
    elif table["keep"]:
        remedy = f"keeping {layers} does not lower the measured error"
    else:
        finding = f"{harm};" if harm else "plain int8 has a noticeable error, but"
        return f"{finding} the budget or threshold selects no layer"
    return f"{harm}; {remedy}" if harm else remedy


def _add_scope(statement: str, tables: Mapping[str, Any], protocol: Mapping[str, Any]) -> str:
    """Name the part of the checkpoint to which a verdict applies, unless it is the whole."""
    coverage = tables["coverage"]
    weight_only = set(tables["recommendation"].get("weight_only", ()))
    total = coverage["covered_weights"] + coverage["missed_weights"]
    measured = coverage["covered_weights"] - coverage["unseen_weights"]
    measured += sum(
        row["weights"] for row in coverage["not_measured"] if _is_simulated(row, weight_only)
    )
    embeddings = coverage["excluded"].get("embedding", 0)
    is_mostly_embeddings = measured < MIN_NON_EMBEDDING_FRACTION * (total + embeddings)
    if is_mostly_embeddings and not weight_only and protocol["output"] != "words":
        total += embeddings
    if measured < MIN_WHOLE_MODEL_FRACTION * total:
        statement = f"for the {measured / total:.1%} of the weights that were measured, {statement}"
    if unused := coverage.get("unused"):
        names = format_name_list(unused, 1)
        statement = f"{statement}; this is {protocol['model']} without the checkpoint's {names}"
    return statement


def _is_simulated(row: Mapping[str, Any], weight_only: set[str]) -> bool:
    """Return whether the export's error includes weights for which no layer has statistics."""
    return weight_only.issuperset(row["names"])


def _describe_dominant_layer(
    rows: Sequence[LayerRow], kept: Container[str], *, has_threshold: bool
) -> dict[str, str]:
    """Name a layer that causes much of the error, but whose fused group was not selected."""
    top = min(rows, key=lambda row: row["rank"])
    fraction = (top["rank_score"] or 0) / (sum(row["rank_score"] or 0 for row in rows) or 1)
    if top["name"] in kept or fraction < DOMINANT_ERROR_FRACTION:
        return {}
    reason = "it does not fit in the size budget; try a larger --keep-budget"
    if has_threshold:
        reason = "it meets --min-sqnr-db"
    elif all(row["name"] in kept for row in rows if row is not top):
        reason = "at least one layer stays in int8"
    return {
        "not kept": (
            f"{format_name_list([top['name']])}, which causes {fraction:.0%} of the predicted "
            f"error, because {reason}"
        )
    }


def _describe_omissions(tables: Mapping[str, Any], protocol: Mapping[str, Any]) -> dict[str, str]:
    coverage = tables["coverage"]
    weight_only = tables["recommendation"].get("weight_only", ())
    facts = {}
    omitted = [
        f"{row['reason']} ({format_compact(row['weights'])} weights: "
        f"{format_name_list(row['names'], 1)})"
        for row in coverage["not_measured"]
        if not _is_simulated(row, set(weight_only))
    ]
    if omitted:
        facts["not measured"] = "; ".join(omitted)
    if unsupported := tables["recommendation"]["unsupported"]:
        facts["in 16 bits because the export does not support them"] = format_name_list(
            unsupported, 2
        )
    if weight_only:
        facts["stored in int8, but with floating-point activations"] = format_name_list(
            weight_only, 2
        )
    if protocol.get("ignores_custom_code"):
        facts["WARNING"] = (
            f"this describes {protocol['model']} from Transformers, not the checkpoint's custom "
            "code; use --model-factory to probe that code"
        )
    return facts


def build_recommendation_table(
    table: RecommendationTable, protocol: Mapping[str, Any]
) -> SortableTable:
    """Build the table of the size and error with and without the recommendation."""
    labels = {PRIMARY_SCHEME: "plain int8", "recommended": "int8 with keep.json"}
    error = ERROR_HEADERS.get(protocol["output"], "KL, nats")
    column = Column(error, "magnitude", 3, "lower is better", error)
    rows = [{**row, "label": labels.get(name, name)} for name, row in table["models"].items()]
    fields: list[Field] = [
        (Column("model", short="model"), "label"),
        (
            Column("size", short="size"),
            lambda row: format_bytes(row["bytes"]) if row["bytes"] else "",
        ),
        (column, "error"),
    ]
    if any(row["ci95"] for row in rows):
        fields.append(make_interval_field(column))
    role = " that did not choose the layers"
    if "row_commands" in protocol:  # stored results without it calibrated on all examples
        role += " or calibrate a scheme"
    if "recommended" not in table["models"]:
        role = ", with none left to choose layers or calibrate a scheme"
    elif not table["is_held_out"]:  # only stored results have such a row
        role = " that also chose the layers, because no others are available"
    formats = table["formats"]
    caption = (
        f"Measured on {format_count(table['examples'], 'example')}{role}. The figures "
        f"describe the {' or '.join(formats)} format; ONNX and GGUF exports round differently."
    )
    if len(table.get("outputs", ())) > 1:
        caption += WORST_OUTPUT_CAPTION
    return build_table(caption, rows, fields)


def build_recommendation_section(
    tables: Mapping[str, Any], protocol: Mapping[str, Any]
) -> list[Section]:
    """Build the section with which the report opens."""
    table: RecommendationTable | None = tables.get("recommendation")
    if table is None:
        return []
    facts = describe_recommendation(tables, protocol)
    blocks: list[ReportBlock] = [
        KeyValueList({label: text.replace("`", "") for label, text in facts.items()}),
        build_recommendation_table(table, protocol),
    ]
    if outputs := build_output_table(table.get("outputs"), PLAIN_INT8_LABEL):
        blocks.append(outputs)
    if command := protocol["quantize_command"]:
        blocks.append(
            CodeSnippet(caption=describe_export_command(table).capitalize(), text=command)
        )
    for name, command in protocol.get("scheme_commands", {}).items():
        blocks.append(CodeSnippet(caption=f"Write the model as {name} instead", text=command))
    return [Section("Recommendation", blocks)]
