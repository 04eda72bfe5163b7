"""HTML report of the tokenizer comparison: F1 figures, findings, an explorer and tables."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import (
    Column,
    FigureBlock,
    KeyValueList,
    MetricCard,
    Section,
    SortableTable,
)
from mlscale.core.report.build import build_report, write_html_report
from mlscale.core.report.figures import render_figure
from mlscale.core.report.heat_map import HeatMap, HeatMapCell
from mlscale.core.report.numbers import (
    format_interval,
    format_percent,
    format_percent_tick,
    format_percentage_points,
)
from mlscale.tokenize.compare.figures import (
    plot_f1_by_tokenizer,
    plot_f1_by_vocab_size,
    plot_token_lengths,
)
from mlscale.tokenize.compare.results import MODEL_TITLES
from mlscale.tokenize.evaluation.report import (
    build_boundary_table,
    build_text_metrics_table,
)
from mlscale.tokenize.explorer.pack import build_explorer_widget, is_explorer_supported

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run
    from mlscale.tokenize.compare.results import MarkerChangeRow, MarkerFindingRow
    from mlscale.tokenize.compare.segmentations import DisagreementRow
    from mlscale.tokenize.evaluation.results import TokenizerRow
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

EXAMPLE_SENTENCE = "The unhappy tokenizer reinitialized its hyperparameters."
NUM_EXPLORER_EXAMPLES = 5
FIGURE_HEIGHT_IN = 3.1
FIGURE_MARGIN_IN = 0.8
ROW_HEIGHT_IN = 0.3
CORPUS_TABLE_CAPTION = (
    "Metrics of the held-out text with and without whitespace tokens. "
    "Relative length is compared with the "
    "same model with markers, or with the first row for other tokenizers."
)


def write_report(run: Run, result: Result, tokenizers: Sequence[Tokenizer]) -> None:
    """Plot the figures and write `report.html` to the run directory."""
    tables = result.tables
    rows = tables["tokenizers"]
    sections = [
        *(
            Section(
                f"Morpheme boundaries: {gold}",
                (_build_f1_figure(run, gold, rows), _build_boundary_table(gold, rows)),
                export_name=f"parts_of_words_{gold}",
            )
            for gold in result.protocol["golds"]
        ),
        *(_build_finding_section(finding) for finding in tables["findings"]),
        _build_explorer_section(tokenizers, [row["word"] for row in tables["words"]], run),
    ]
    if tables["words"]:
        examples = build_example_words_table(tables["words"])
        sections.append(Section("Example words", (examples,), export_name="chosen_words"))
    sections += [
        _build_lengths_section(run, tables["lengths"], rows),
        build_disagreement_section(tables["differences"]),
        Section(
            "Corpus metrics",
            (build_text_metrics_table(rows, caption=CORPUS_TABLE_CAPTION),),
            export_name="text",
        ),
        Section("Setup", (KeyValueList(_describe_setup(result.protocol)),)),
    ]
    report = build_report(
        run,
        result,
        title="Subword tokenizers with and without word-boundary markers",
        cards=_build_cards(tables["changes"], tables["findings"]),
        sections=tuple(sections),
    )
    write_html_report(run, report)


def _build_finding_section(finding: MarkerFindingRow) -> Section:
    """Build the section that summarizes the effect of removing one model's markers."""
    title = f"{MODEL_TITLES[finding['model']]} without markers, vocabulary size {finding['size']:,}"
    sentences = finding["sentences"]
    return Section(title, (KeyValueList(sentences),))


def _build_explorer_section(
    tokenizers: Sequence[Tokenizer], words: Sequence[str], run: Run
) -> Section:
    displayed = [tokenizer for tokenizer in tokenizers if is_explorer_supported(tokenizer)]
    for tokenizer in tokenizers:
        if tokenizer not in displayed:
            run.note(
                f"{tokenizer.name} is omitted from the report's explorer, which cannot reproduce "
                "its pre-tokenization"
            )
    return Section(
        "Tokenizer explorer",
        (build_explorer_widget(displayed, [*words[:NUM_EXPLORER_EXAMPLES], EXAMPLE_SENTENCE]),),
    )


def _build_f1_figure(run: Run, gold: str, rows: Sequence[TokenizerRow]) -> FigureBlock:
    """Plot F1 against vocabulary size, or per tokenizer if there is only one size."""
    displayed: list[dict[str, Any]] = [
        {
            **row,
            "f1": row["golds"][gold]["f1"]["value"],
            "f1_ci95": row["golds"][gold]["f1"]["ci95"],
        }
        for row in rows
    ]
    trained = [row for row in displayed if row["size"] is not None]
    caption = f"Morpheme boundary F1 on {gold}, with 95% bootstrap confidence intervals"
    name = f"f1_{gold}"
    if len({row["size"] for row in trained}) == 1:
        plot = functools.partial(plot_f1_by_tokenizer, rows=displayed)
        svg = render_figure(
            run, name, plot, height_in=FIGURE_MARGIN_IN + ROW_HEIGHT_IN * len(displayed)
        )
        return FigureBlock(svg=svg, caption=f"{caption} over words.", alt="F1 of each tokenizer")
    svg = render_figure(
        run,
        name,
        functools.partial(plot_f1_by_vocab_size, rows=trained),
        height_in=FIGURE_HEIGHT_IN,
    )
    caption += " over words, by vocabulary size."
    return FigureBlock(svg=svg, caption=caption, alt="F1 against vocabulary size")


def _build_boundary_table(gold: str, rows: Sequence[TokenizerRow]) -> SortableTable:
    rates = [row["golds"][gold] for row in rows]
    return build_boundary_table(
        rows, rates, f"Morpheme boundary metrics on {rates[0]['f1']['n']:,} {gold} words."
    )


def _build_lengths_section(
    run: Run, lengths: Sequence[Mapping[str, Any]], rows: Sequence[TokenizerRow]
) -> Section:
    by_name = {row["name"]: row for row in reversed(rows)}  # the largest size comes first
    plotted = [{**by_name[entry["name"]], "tokens": entry["tokens"]} for entry in lengths]
    svg = render_figure(
        run,
        "token_lengths",
        functools.partial(plot_token_lengths, rows=plotted),
        height_in=FIGURE_HEIGHT_IN,
    )
    caption = "Distribution of token lengths over the corpus's words. Dotted lines are the means."
    return Section("Token length", (FigureBlock(svg=svg, caption=caption, alt="Tokens by length"),))


def _build_cards(
    changes: Sequence[MarkerChangeRow], findings: Sequence[MarkerFindingRow]
) -> tuple[MetricCard, ...]:
    sizes = {row["size"] for row in findings}
    return tuple(
        MetricCard(
            name=f"{MODEL_TITLES[change['model']]}: F1 gain without markers",
            value=format_percentage_points(rates["f1"]["value"]),
            interval=format_interval(rates["f1"]["ci95"], format_percentage_points),
            n=f"{rates['f1']['n']:,} {gold} words",
            unit="points",
        )
        for change in changes
        if change["size"] in sizes
        for gold, rates in change["golds"].items()
    )


def _describe_setup(protocol: Mapping[str, Any]) -> dict[str, str]:
    text = protocol["text"]
    return {
        "text": f"{text['name']}: {protocol['text_words']:,} words, {protocol['text_bytes']:,} "
        f"bytes, sha256 {text['sha256']}",
        "text source": ", ".join(filter(None, (text["origin"], text["version"]))),
        **{
            f"gold set {name}": f"{gold['origin']}, sha256 {gold['sha256']}"
            for name, gold in protocol["golds"].items()
        },
        "confidence intervals": f"95%, from {protocol['resamples']:,} bootstrap resamples of words",
        "Renyi efficiency": f"alpha {protocol['renyi_alpha']:g}",
        "note": protocol["meaning"],
    }


def build_example_words_table(rows: Sequence[Mapping[str, Any]]) -> SortableTable:
    """Build the table of each tokenizer's segmentation of the example words."""
    names = list(rows[0]["segmentations"])
    return SortableTable(
        caption="Segmentation of each example word when it follows a space.",
        columns=(Column("word"), *(Column(name) for name in names)),
        rows=tuple((row["word"], *(row["segmentations"][name] for name in names)) for row in rows),
    )


def build_disagreement_section(rows: Sequence[DisagreementRow]) -> Section:
    """Build the section on pairwise disagreement: a heatmap and the most frequent examples."""
    return Section(
        "Segmentation differences",
        (_build_disagreement_heatmap(rows), _build_disagreement_table(rows)),
        export_name="tokenizer_differences",
    )


def _build_disagreement_heatmap(rows: Sequence[DisagreementRow]) -> HeatMap:
    names = list(dict.fromkeys(name for row in rows for name in (row["first"], row["second"])))
    fractions = {frozenset((row["first"], row["second"])): row["fraction"] for row in rows}
    largest = max(fractions.values()) or 1.0
    return HeatMap(
        caption="Fraction of word occurrences that each pair of tokenizers segments differently.",
        corner="",
        columns=tuple(names),
        rows=tuple(
            (
                first,
                tuple(_build_heatmap_cell(fractions, first, second, largest) for second in names),
            )
            for first in names
        ),
        scale=tuple(
            (k / 4, format_percent_tick(round(k * largest / 4, 3))) for k in range(0, 5, 2)
        ),
        scale_title="words segmented differently",
    )


def _build_heatmap_cell(
    fractions: Any, first: str, second: str, largest: float
) -> HeatMapCell | None:
    if first == second:
        return None
    fraction = fractions[frozenset((first, second))]
    text = (
        f"{first} and {second} segment {format_percent(fraction)} of word occurrences differently"
    )
    return HeatMapCell(format_percent(fraction, 2), fraction / largest, text)


def _build_disagreement_table(rows: Sequence[DisagreementRow]) -> SortableTable:
    return SortableTable(
        caption=(
            "Most frequent words that each pair segments differently. Filter by two tokenizer "
            "names."
        ),
        columns=(
            Column("word"),
            Column("occurrences", "number", 0),
            Column("first segmentation", "long"),
            Column("second segmentation", "long"),
            Column("first tokenizer"),
            Column("second tokenizer"),
        ),
        rows=tuple(
            (
                word["word"],
                word["count"],
                word["first"],
                word["second"],
                row["first"],
                row["second"],
            )
            for row in rows
            for word in row["words"]
        ),
    )
