"""The report of a comparison: what was found, a box to type words in, figures and tables."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from mlscale.core.figures import draw
from mlscale.core.report.blocks import Card, Column, Facts, FigureBlock, Section, SortableTable
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.heat_map import HeatCell, HeatMap
from mlscale.core.report.numbers import interval, percent, points, tick
from mlscale.tokenize.compare.figures import paint_f1, paint_f1_by_size, paint_lengths
from mlscale.tokenize.compare.results import TITLES
from mlscale.tokenize.evaluation.report import rates_table, text_table
from mlscale.tokenize.explorer.pack import can_pack, explorer

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

Row = dict[str, Any]
SENTENCE = "The unhappy tokenizer reinitialized its hyperparameters."
NUM_EXAMPLES = 5
FIGURE_IN, AROUND_IN, ROW_IN = 3.1, 0.8, 0.3
OF_TEXT = (
    "What the corpus takes, with tokens that stand for whitespace and without them. Relative: to "
    "the same model with markers; for others, to the first row."
)


def write_report(run: Run, result: Result, tokenizers: Sequence[Tokenizer]) -> None:
    """Draw the figures and write `report.html` into the run's directory."""
    tables = result.tables
    rows = tables["tokenizers"]
    sections = [
        *(
            Section(
                f"{TITLES[one['model']]} without markers, {one['size']:,} pieces",
                (Facts(one["sentences"]),),
            )
            for one in tables["findings"]
        ),
        _explorer(tokenizers, [row["word"] for row in tables["words"]], run),
        *([Section("Chosen words", (chosen_words(tables["words"]),))] if tables["words"] else []),
        *(
            Section(f"Parts of words: {gold}", (_f1(run, gold, rows), _rates(gold, rows)))
            for gold in result.protocol["golds"]
        ),
        _lengths(run, tables["lengths"], rows),
        where_they_differ(tables["differences"]),
        Section("Text", (text_table(rows, caption=OF_TEXT),)),
        Section("Conditions", (Facts(_conditions(result.protocol)),)),
    ]
    report = report_on(
        run,
        result,
        title="Subword vocabularies with and without word boundary markers",
        cards=_cards(tables["changes"], tables["findings"]),
        sections=tuple(sections),
    )
    write_page(run, report)


def _explorer(tokenizers: Sequence[Tokenizer], words: Sequence[str], run: Run) -> Section:
    shown = [one for one in tokenizers if can_pack(one)]
    for one in tokenizers:
        if one not in shown:
            run.note(f"{one.name} splits text in a way that the report's page cannot reproduce")
    return Section("Type a word", (explorer(shown, [*words[:NUM_EXAMPLES], SENTENCE]),))


def _f1(run: Run, gold: str, rows: Sequence[Row]) -> FigureBlock:
    """Draw F1 against the size of vocabularies; where there is one size, of each tokenizer."""
    shown = [
        row | {"f1": row["golds"][gold]["f1"]["value"], "f1_ci95": row["golds"][gold]["f1"]["ci95"]}
        for row in rows
    ]
    trained = [row for row in shown if row["size"] is not None]
    caption = f"F1 of boundaries between the parts of words of {gold}, with 95 % intervals"
    name = f"f1_{gold}"
    if len({row["size"] for row in trained}) == 1:
        paint = functools.partial(paint_f1, rows=shown)
        svg = draw(run, name, paint, height_in=AROUND_IN + ROW_IN * len(shown))
        return FigureBlock(svg=svg, caption=f"{caption} over words.", alt="F1 of each tokeniser")
    svg = draw(run, name, functools.partial(paint_f1_by_size, rows=trained), height_in=FIGURE_IN)
    caption += " over words, against the size of the vocabulary."
    return FigureBlock(svg=svg, caption=caption, alt="F1 against vocabulary size")


def _rates(gold: str, rows: Sequence[Row]) -> SortableTable:
    rates = [row["golds"][gold] for row in rows]
    return rates_table(rows, rates, f"Boundaries in {rates[0]['f1']['n']:,} words of {gold}.")


def _lengths(run: Run, lengths: Sequence[Row], rows: Sequence[Row]) -> Section:
    by_name = {row["name"]: row for row in reversed(rows)}  # the largest size comes first
    found = [by_name[one["name"]] | {"tokens": one["tokens"]} for one in lengths]
    svg = draw(
        run, "token_lengths", functools.partial(paint_lengths, rows=found), height_in=FIGURE_IN
    )
    caption = "Running tokens of the corpus's words by length in letters. Dotted: means."
    return Section(
        "Length of tokens", (FigureBlock(svg=svg, caption=caption, alt="Tokens by length"),)
    )


def _cards(changes: Sequence[Row], found: Sequence[Row]) -> tuple[Card, ...]:
    sizes = {row["size"] for row in found}
    return tuple(
        Card(
            name=f"{TITLES[change['model']]}: what F1 gains without markers",
            value=points(rates["f1"]["value"]),
            interval=interval(rates["f1"]["ci95"], points),
            n=f"{rates['f1']['n']:,} words of {gold}",
            unit="points",
        )
        for change in changes
        if change["size"] in sizes
        for gold, rates in change["golds"].items()
    )


def _conditions(protocol: Mapping[str, Any]) -> dict[str, str]:
    text = protocol["text"]
    return {
        "text": f"{text['name']}: {protocol['text_words']:,} words, {protocol['text_bytes']:,} "
        f"bytes, sha256 {text['sha256']}",
        "text from": ", ".join(filter(None, (text["origin"], text["version"]))),
        **{
            f"words of {name}": f"{gold['origin']}, sha256 {gold['sha256']}"
            for name, gold in protocol["golds"].items()
        },
        "intervals": f"{protocol['resamples']:,} resamples of words, 95 %",
        "Renyi efficiency": f"alpha {protocol['renyi_alpha']:g}",
        "meaning": protocol["meaning"],
    }


def chosen_words(rows: Sequence[Row]) -> SortableTable:
    """Return the chosen words as each tokenizer cuts them."""
    names = list(rows[0]["cuts"])
    return SortableTable(
        caption="Words as each tokeniser cuts them after a space.",
        columns=(Column("word"), *(Column(name) for name in names)),
        rows=tuple((row["word"], *(row["cuts"][name] for name in names)) for row in rows),
    )


def where_they_differ(rows: Sequence[Row]) -> Section:
    """Return how much each two tokenizers differ, and the commonest words that they cut apart."""
    return Section("Where two tokenisers differ", (_shares(rows), _words(rows)))


def _shares(rows: Sequence[Row]) -> HeatMap:
    names = list(dict.fromkeys(name for row in rows for name in (row["first"], row["second"])))
    shares = {frozenset((row["first"], row["second"])): row["share"] for row in rows}
    largest = max(shares.values()) or 1.0
    return HeatMap(
        caption="Share of the corpus's running words that two tokenisers cut differently.",
        corner="",
        columns=tuple(names),
        rows=tuple(
            (one, tuple(_cell(shares, one, other, largest) for other in names)) for one in names
        ),
        scale=tuple((k / 4, tick(round(k * largest / 4, 3))) for k in range(0, 5, 2)),
        scale_title="running words cut differently",
    )


def _cell(shares: Any, one: str, other: str, largest: float) -> HeatCell | None:
    if one == other:
        return None
    share = shares[frozenset((one, other))]
    text = f"{one} and {other} cut {percent(share)} of running words differently"
    return HeatCell(percent(share, 2), share / largest, text)


def _words(rows: Sequence[Row]) -> SortableTable:
    return SortableTable(
        caption="The commonest words that each two cut differently. Filter by the names of two.",
        columns=(
            Column("word"),
            Column("occurrences", "number", 0),
            Column("first cuts", "long"),
            Column("second cuts", "long"),
            Column("first"),
            Column("second"),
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
