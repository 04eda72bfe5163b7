"""What `mlscale tokenize` says on a terminal, drawn from the result document alone."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from rich.table import Table

from mlscale.cli.tables import metrics_table, named_table, short_table
from mlscale.core.safe_text import visible
from mlscale.tokenize.evaluation.report import STREAMS, rates_table, text_table

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from rich.console import Console

Document = dict[str, Any]
Row = dict[str, Any]


def draw_train(document: Document, console: Console) -> None:
    """Draw a row for each vocabulary."""
    rows = document["tables"].get("vocabularies", [])
    if not rows:
        return
    metrics = document["metrics"]
    console.print(
        f"{metrics['corpus_words']['value']:,} words, "
        f"{metrics['corpus_bytes']['value'] / 1e6:,.1f} MB of text"
    )
    cells = [
        (
            row["name"],
            f"{row['pieces']:,}",
            "exact" if row["lossless"] else "loses spaces",
            f"{row['training_s']:.1f} s"
            if row["trained_as"] == row["name"]
            else f"as {row['trained_as']}",
            row["sha256"][:12],
        )
        for row in rows
    ]
    titles = ("vocabulary", "pieces", "round trip", "training", "sha256")
    console.print(named_table(console, titles, cells, words=("round trip", "sha256")))


def draw_encode(document: Document, console: Console) -> None:
    """Draw what was counted, and where the ids are."""
    metrics, protocol = document["metrics"], document["protocol"]
    if not metrics:
        return
    bytes_per_token = metrics["text_bytes"]["value"] / max(metrics["tokens"]["value"], 1)
    console.print(
        f"{visible(protocol['tokenizer']['name'])}, spaces {protocol['spaces']}, "
        f"{bytes_per_token:.2f} bytes a token"
    )
    console.print(metrics_table(metrics, "{:,}".format))
    console.print(f"ids: {visible(document['tables']['files'][0])}")


def draw_export(document: Document, console: Console) -> None:
    """Say what was written."""
    pieces = document["metrics"]["pieces"]["value"]
    console.print(
        f"{document['protocol']['file']}: {pieces:,} pieces, the same ids for known characters"
    )


def draw_eval(document: Document, console: Console) -> None:
    """Draw how tokenizers cut words, what a text takes, and what languages cost."""
    tables, protocol = document["tables"], document["protocol"]
    rows = tables.get("tokenizers", [])
    if not rows:
        return
    for gold in protocol["golds"]:
        rates = [row["golds"][gold] for row in rows]
        changes = [one["rates"] for one in tables["differences"] if one["gold"] == gold]
        console.print(f"boundaries in {rates[0]['f1']['n']:,} words of {gold}, %")
        _draw_rates(rows, rates, changes, console)
        console.print()
    console.print(f"{protocol['text_words']:,} words, {protocol['text_bytes']:,} bytes")
    _draw_text(rows, protocol, "the first row", console)
    for texts in protocol["labelled"]:
        found = [row["labelled"][texts] for row in rows]
        console.print(
            f"\nlabels of {found[0]['macro_f1']['n']:,} texts of {visible(texts)} from their "
            "pieces, macro-F1, %"
        )
        rates, changes = ([{"f1": one[name]} for one in found] for name in ("macro_f1", "to_first"))
        _draw_rates(rows, rates, changes[1:], console)
    if "languages" in rows[0]:
        _draw_languages(rows, console)
    console.print(f"\n{protocol['meaning']}")


def _draw_rates(
    rows: Sequence[Row],
    rates: Sequence[Mapping[str, Any]],
    changes: Sequence[Mapping[str, Any]],
    console: Console,
) -> None:
    """Draw rates, and how those of all but the first differ from the first's."""
    console.print(short_table(rates_table(rows, rates), console))
    if changes:
        console.print(short_table(rates_table(rows[1:], changes), console, first="to first"))


def _draw_text(rows: Sequence[Row], protocol: Document, compared: str, console: Console) -> None:
    """Draw what a text takes with the tokens of spaces, and without them.

    Args:
        rows: Of tokenizers.
        protocol: Of the result.
        compared: What numbers of tokens are compared with.
        console: Where to draw.
    """
    for stream, title in STREAMS.items():
        table = text_table(rows, [stream])
        console.print(short_table(table, console, first=f"{title} spaces"))
    console.print(f"word, bytes: tokens a word, bytes a token\nratio: of tokens, to {compared}")
    console.print("whole: % of words in one token; twice: % of pieces with and without a mark")
    console.print(f"Shan., Renyi: Shannon and Renyi efficiency, alpha {protocol['renyi_alpha']:g}")


def _draw_languages(rows: Sequence[Row], console: Console) -> None:
    first, *others = rows[0]["languages"]["kept"]["parity"]
    cells = [
        (
            row["name"],
            STREAMS[stream],
            f"{found['gini']:.3f}",
            *(f"{found['parity'][name]:.2f}" for name in others),
        )
        for row in rows
        for stream, found in row["languages"].items()
    ]
    console.print(f"\ntokens for the same text, {first} = 1; Gini: 0 where all languages are equal")
    titles = ("tokeniser", "spaces", "Gini", *others)
    console.print(named_table(console, titles, cells, words=("spaces",)))


def draw_compare(document: Document, console: Console) -> None:
    """Draw how words are cut, what the largest vocabularies do to text, and what was found."""
    tables, protocol = document["tables"], document["protocol"]
    if not tables:
        return
    rows = tables["tokenizers"]
    sizes = dict.fromkeys(row["size"] for row in rows)
    by_size = {size: [row for row in rows if row["size"] == size] for size in sizes}
    console.print(f"{protocol['text_words']:,} words, {protocol['text_bytes'] / 1e6:,.1f} MB")
    for gold in protocol["golds"]:
        number = rows[0]["golds"][gold]["f1"]["n"]
        console.print(f"\nboundaries in {number:,} words of {gold}, %")
        for size, own in by_size.items():
            table = rates_table(own, [row["golds"][gold] for row in own])
            title = f"{size:,} pieces" if size else "others"
            console.print(short_table(table, console, first=title))
    console.print()
    shown = by_size[max(filter(None, by_size))] + by_size.get(None, [])
    compared = "the same model with markers; of others, to the first row"
    _draw_text(shown, protocol, compared, console)
    for found in tables["findings"]:
        _draw_found(found, console)
    console.print(f"\n{protocol['meaning']}")


def _draw_found(found: Row, console: Console) -> None:
    console.print(f"\n{found['model']} without word boundary markers, {found['size']:,} pieces")
    table = Table.grid(padding=(0, 1))
    for about, sentence in found["sentences"].items():
        table.add_row(f" {about}", visible(sentence.replace("\N{NO-BREAK SPACE}", " "), keep="\n"))
    console.print(table)
