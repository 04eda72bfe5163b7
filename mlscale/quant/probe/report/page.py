"""Assemble the probe's `report.html` and its figures."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import TYPE_CHECKING, Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.report.blocks import KeyValueList, Section
from mlscale.core.report.numbers import (
    format_compact,
    format_json_value,
    format_percent,
    format_significant,
)
from mlscale.core.report.page import write_page
from mlscale.core.runs import environment
from mlscale.core.runs.results import Result, to_jsonable
from mlscale.core.runs.run import Run
from mlscale.core.system.shell import format_shell_command
from mlscale.quant.analysis.rows import LayerRow
from mlscale.quant.formatting import format_name_list
from mlscale.quant.identification import build_identification_section
from mlscale.quant.probe.report import weights
from mlscale.quant.probe.report.layers import (
    build_all_layers_table,
    build_ranking_section,
    build_recommendations_section,
    build_sensitive_layers_table,
)
from mlscale.quant.probe.report.maps import (
    CREST_COLOR_SCALE,
    ERROR_PERCENT_COLOR_SCALE,
    SQNR_COLOR_SCALE,
    HeatmapValues,
    collect_sqnr_values,
    render_heatmap,
)
from mlscale.quant.probe.report.onnx_file import build_onnx_sections, ranks_onnx_layers
from mlscale.quant.probe.report.recommendation import build_recommendation_section
from mlscale.quant.probe.report.schemes import (
    build_end_to_end_section,
    build_metric_cards,
    build_sqnr_distribution_section,
    describe_excluded_weights,
    format_db,
    format_layer_tooltip,
    has_predicted_ranking,
    list_measured_schemes,
)
from mlscale.quant.probe.report.sites import (
    build_activations_section,
    build_massive_activations_section,
    build_outliers_section,
)
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME
from mlscale.quant.structure.experts import describe_unreached_experts

if TYPE_CHECKING:
    from mlscale.quant.probe.results import ProbeCoverageTable


def write_report(run: Run, result: Result) -> None:
    """Write the probe's figures and `report.html` to the run directory, if there is one."""
    tables: Mapping[str, Any] = to_jsonable(result.tables)
    if run.path is None or not (tables.get("layers") or tables.get("weights")):
        return
    protocol: Mapping[str, Any] = to_jsonable(result.protocol)
    has_model = bool(tables.get("layers"))
    if ranks_onnx_layers(tables, protocol):
        sections = [
            *build_onnx_sections(tables, protocol),
            *weights.build_weight_table_sections(tables),
        ]
    elif has_model:
        sections = _build_model_sections(run, tables, protocol)
    else:
        sections = [
            weights.build_not_measured_section(protocol),
            *weights.build_weight_sections(run, tables),
        ]
    if has_model and str(protocol.get("family")).startswith(("torchvision/", "timm/")):
        # Without its library, this checkpoint gets a weights-only report with these tables.
        sections += weights.build_weight_table_sections(tables)
    metrics = dict(result.metrics)
    if has_model:
        metrics.pop("worst_weight_sqnr", None)  # a headline only in weights-only reports
    if "recommendation" in tables:  # its table follows, with the KL divergence of other examples
        metrics.pop("kl", None)
    sections.append(build_definitions_section(protocol, has_model=has_model))
    sections.append(build_reproduction_section(run, protocol))
    title = _format_title(getattr(run.config, "ckpt", None), has_model=has_model)
    cards = build_metric_cards(metrics, str(protocol.get("headline_scheme", "")))
    write_page(run, result, title, sections, cards=cards, protocol_title=None)


def _format_title(ckpt: PurePath | None, *, has_model: bool) -> str:
    parts = [part for part in ckpt.parts if part not in (ckpt.anchor, "..")] if ckpt else []
    name = "/".join(parts[-2:]) or "this checkpoint"
    return f"{'Quantization' if has_model else 'Weight quantization'} analysis of {name}"


def _build_model_sections(
    run: Run, tables: Mapping[str, Any], protocol: Mapping[str, Any]
) -> list[Section]:
    rows: list[LayerRow] = tables["layers"]
    min_sqnr_db: float | None = to_dict(run.config).get("min_sqnr_db")
    sensitive_layers = build_sensitive_layers_table(rows, protocol)
    return [
        *build_recommendation_section(tables, protocol),
        *_build_heatmap_section(run, rows, protocol),
        *build_identification_section(protocol),
        *build_end_to_end_section(run, tables, list_measured_schemes(rows)),
        Section("Most sensitive layers", [sensitive_layers], keep_empty=True),
        *build_recommendations_section(
            tables.get("advice"), rows, protocol, min_sqnr_db=min_sqnr_db
        ),
        *build_sqnr_distribution_section(run, rows, key="sqnr_db", min_sqnr_db=min_sqnr_db),
        *build_activations_section(run, tables.get("sites") or []),
        build_outliers_section(tables.get("outliers") or [], rows, protocol),
        *build_massive_activations_section(
            run, tables.get("massive") or [], tables.get("residual") or [], protocol
        ),
        Section("All linear layers", [build_all_layers_table(rows, protocol)], "all_layers"),
        *build_ranking_section(run, rows, tables.get("additivity"), protocol),
        *build_coverage_section(tables),
    ]


def _build_heatmap_section(
    run: Run, rows: Sequence[LayerRow], protocol: Mapping[str, Any]
) -> list[Section]:
    scheme = str(protocol.get("headline_scheme", PRIMARY_SCHEME))
    names = [row["name"] for row in rows]
    tooltips = {
        row["name"]: format_layer_tooltip(row, num_rows=len(rows), protocol=protocol)
        for row in rows
    }
    sqnr = HeatmapValues(
        collect_sqnr_values(rows, "sqnr_db", scheme), SQNR_COLOR_SCALE, format_db, tooltips
    )
    crest = HeatmapValues(
        {row["name"]: row["crest"] for row in rows if row["crest"] is not None},
        CREST_COLOR_SCALE,
        lambda value: format_significant(value, 2),
        tooltips,
    )
    if not sqnr.by_name and not crest.by_name:
        return []
    sensitivity = _build_sensitivity_section(run, rows, protocol, tooltips)
    sqnr_caption = (
        f"Output SQNR of each linear layer under {scheme}, in dB. Darker cells have a noisier "
        "output, which need not affect the model's output."
    )
    crest_caption = (
        "Crest factor of each layer's input: max |x| / RMS per token, averaged over tokens. A high "
        "crest factor makes the int8 steps of the input coarse, so activation outliers are a "
        "likely source of the noise where both heatmaps are dark."
    )
    heatmaps = [
        render_heatmap(run, "output_sqnr_by_layer", names, sqnr, caption=sqnr_caption),
        render_heatmap(run, "crest_factor_by_layer", names, crest, caption=crest_caption),
    ]
    return [*sensitivity, Section("Output SQNR and input outliers", heatmaps)]


def _build_sensitivity_section(
    run: Run, rows: Sequence[LayerRow], protocol: Mapping[str, Any], tooltips: Mapping[str, str]
) -> list[Section]:
    scores = {row["name"]: row["rank_score"] for row in rows if row["calls"]}
    total = sum(filter(None, scores.values()))
    if not has_predicted_ranking(protocol) or not total > 0:
        return []
    percentages = {name: 100 * score / total for name, score in scores.items() if score is not None}
    values = HeatmapValues(percentages, ERROR_PERCENT_COLOR_SCALE, "{:.1f}".format, tooltips)
    caption = (
        "Predicted end-to-end error of quantizing each layer on its own, in percent of the sum "
        "over all layers. Darker layers are more sensitive. Hover over or tap a cell for details."
    )
    names = [row["name"] for row in rows]
    heatmap = render_heatmap(run, "predicted_error_by_layer", names, values, caption=caption)
    return [Section("Layer sensitivity", (heatmap,))]


PROTOCOL_LABELS = {
    "sqnr": "SQNR",
    "sqnr_rows": "SQNR sampling",
    "input_rows": "input statistics sampling",
    "ranking": "ranked by",
    "outlier_rule": "outlier features",
    "massive_rule": "massive activations",
    "llm_int8_threshold": "LLM.int8() threshold",
    "smoothquant_alpha": "SmoothQuant alpha",
    "w4_group": "w4-group group size",
    "weights_only": "reason for weights-only analysis",
}
HIDDEN_PROTOCOL_KEYS = frozenset(
    {
        "ranking_predicted",
        "identification",
        "ignores_custom_code",
        "quantize_command",
        "scheme_commands",
        "factory_template",
    }
)
METRIC_DEFINITIONS = {
    "crest factor": "max |x| / RMS of a token's features, averaged over tokens",
    "predicted a8": (
        "10 log10(12 * 127^2) - 20 log10(crest factor): the expected SQNR of int8 activations"
    ),
    "relative RMSE": "RMSE of the int8-quantized inputs divided by the RMS of the inputs",
    "perplexity change": (
        "quantized perplexity / unquantized perplexity - 1, paired by token, with a t-interval "
        "over sequences"
    ),
    "KL divergence": (
        "mean over positions of sum p log(p / q), where p is the unquantized and q the quantized "
        "model's distribution"
    ),
}
REPORTED_PACKAGES = ("torch", "transformers", "numpy")
MAX_LISTED_LAYERS = 20


def build_definitions_section(protocol: Mapping[str, Any], *, has_model: bool) -> Section:
    """Build the section that lists the protocol and defines the metrics."""
    facts = {
        PROTOCOL_LABELS.get(name, name.replace("_", " ")): format_json_value(value)
        for name, value in protocol.items()
        if name not in HIDDEN_PROTOCOL_KEYS and value is not None
    }
    definitions = METRIC_DEFINITIONS if has_model else {}
    return Section("Definitions and protocol", [KeyValueList(facts | definitions)])


def build_coverage_section(tables: Mapping[str, Any]) -> list[Section]:
    """Build the section on the fraction of the model's weights that was analyzed."""
    table: ProbeCoverageTable | None = tables.get("coverage")
    if not table:
        return []
    facts = {
        "covered": (
            f"{table['linears']} layers, {format_compact(table['covered_weights'])} weights: "
            f"{format_percent(table['share'])} of all matmul weights, excluding the output head"
        ),
        "not covered": format_compact(table["missed_weights"])
        if table["missed_weights"]
        else "none",
    }
    if table["excluded"]:
        facts[describe_excluded_weights(tables)] = ", ".join(
            f"{why}: {format_compact(size)}" for why, size in table["excluded"].items()
        )
    if table["unseen"]:
        facts["not called on the calibration data"] = format_name_list(
            table["unseen"], MAX_LISTED_LAYERS
        )
    if experts := table.get("experts"):
        facts["experts"] = describe_unreached_experts(experts)
    return [Section("Coverage", (KeyValueList(facts),))]


def build_reproduction_section(run: Run, protocol: Mapping[str, Any]) -> Section:
    """Build the section with the command, calibration data and versions behind a result."""
    config = to_dict(run.config)
    env = environment.describe_shared_environment()
    text = protocol.get("text")
    facts = {
        "command": env["command"],
        "rerun from the same directory": _format_rerun_command(run, config),
        "checkpoint": str(config.get("ckpt", "")),
        "text": f"{text['name']}, sha256 {text['sha256']}" if text else "",
        "seed": str(config.get("seed", "")),
        "versions": ", ".join(
            f"{name} {version}"
            for name in REPORTED_PACKAGES
            if (version := env["packages"].get(name)) is not None
        ),
        "machine": f"{env['platform']}, {env['threads']} threads",
    }
    return Section("How to reproduce", (KeyValueList({k: v for k, v in facts.items() if v}),))


def _format_rerun_command(run: Run, config: Mapping[str, Any]) -> str:
    """Format a command that repeats the run from its stored config."""
    if run.path is None:
        return ""
    arguments = ["mlscale", "quant", "probe", "--config", str(run.shared_path / "config.json")]
    # Options that execute code are not accepted from a stored config.
    if config.get("model_factory"):
        arguments += ["--model-factory", config["model_factory"]]
    if config.get("trust"):
        arguments.append("--trust")
    return format_shell_command(arguments)
