"""Terminal summaries of `mlscale tokenize`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.safe_text import visible
from mlscale.core.summary import (
    Document,
    SummaryBlock,
    TextColumn,
    TextTable,
    metrics_table,
    named_table,
    short_table,
)
from mlscale.tokenize.evaluation.report import (
    STREAM_LABELS,
    build_boundary_table,
    build_text_metrics_table,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

Row = dict[str, Any]


def summarize_train(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a row for each vocabulary."""
    rows = document["tables"].get("vocabularies", [])
    if not rows:
        return
    metrics = document["metrics"]
    yield (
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
    yield named_table(titles, cells, text_columns=("round trip", "sha256"))


def summarize_encode(document: Document) -> Iterator[SummaryBlock]:
    """Summarize what was counted, and where the ids are."""
    metrics, protocol = document["metrics"], document["protocol"]
    if not metrics:
        return
    bytes_per_token = metrics["text_bytes"]["value"] / max(metrics["tokens"]["value"], 1)
    yield (
        f"{visible(protocol['tokenizer']['name'])}, spaces {protocol['spaces']}, "
        f"{bytes_per_token:.2f} bytes a token"
    )
    yield metrics_table(metrics, "{:,}".format)
    yield f"ids: {visible(document['tables']['files'][0])}"


def summarize_export(document: Document) -> Iterator[SummaryBlock]:
    """Say what was written."""
    pieces = document["metrics"]["pieces"]["value"]
    yield f"{document['protocol']['file']}: {pieces:,} pieces, the same ids for known characters"


def summarize_eval(document: Document) -> Iterator[SummaryBlock]:
    """Summarize how tokenizers cut words, what a text takes, and what languages cost."""
    tables, protocol = document["tables"], document["protocol"]
    rows = tables.get("tokenizers", [])
    if not rows:
        return
    for gold in protocol["golds"]:
        rates = [row["golds"][gold] for row in rows]
        changes = [one["rates"] for one in tables["differences"] if one["gold"] == gold]
        yield f"boundaries in {rates[0]['f1']['n']:,} words of {gold}, %"
        yield from _summarize_rates(rows, rates, changes)
        yield ""
    yield f"{protocol['text_words']:,} words, {protocol['text_bytes']:,} bytes"
    yield from _summarize_text(rows, protocol, "the first row")
    for texts in protocol["labelled"]:
        found = [row["labelled"][texts] for row in rows]
        yield (
            f"\nlabels of {found[0]['macro_f1']['n']:,} texts of {visible(texts)} from their "
            "pieces, macro-F1, %"
        )
        rates, changes = ([{"f1": one[name]} for one in found] for name in ("macro_f1", "to_first"))
        yield from _summarize_rates(rows, rates, changes[1:])
    if "languages" in rows[0]:
        yield from _summarize_languages(rows)
    yield f"\n{protocol['meaning']}"


def _summarize_rates(
    rows: Sequence[Row], rates: Sequence[Mapping[str, Any]], changes: Sequence[Mapping[str, Any]]
) -> Iterator[SummaryBlock]:
    """Summarize rates, and how those of all but the first differ from the first's."""
    yield short_table(build_boundary_table(rows, rates))
    if changes:
        yield short_table(build_boundary_table(rows[1:], changes), first_header="to first")


def _summarize_text(
    rows: Sequence[Row], protocol: Document, compared: str
) -> Iterator[SummaryBlock]:
    """Summarize what a text takes with the tokens of spaces, and without them.

    Args:
        rows: Of tokenizers.
        protocol: Of the result.
        compared: What numbers of tokens are compared with.
    """
    for stream, title in STREAM_LABELS.items():
        table = build_text_metrics_table(rows, [stream])
        yield short_table(table, first_header=f"{title} spaces")
    yield f"word, bytes: tokens a word, bytes a token\nratio: of tokens, to {compared}"
    yield "whole: % of words in one token; twice: % of pieces with and without a mark"
    yield f"Shan., Renyi: Shannon and Renyi efficiency, alpha {protocol['renyi_alpha']:g}"


def _summarize_languages(rows: Sequence[Row]) -> Iterator[SummaryBlock]:
    first, *others = rows[0]["languages"]["kept"]["parity"]
    cells = [
        (
            row["name"],
            STREAM_LABELS[stream],
            f"{found['gini']:.3f}",
            *(f"{found['parity'][name]:.2f}" for name in others),
        )
        for row in rows
        for stream, found in row["languages"].items()
    ]
    yield f"\ntokens for the same text, {first} = 1; Gini: 0 where all languages are equal"
    titles = ("tokeniser", "spaces", "Gini", *others)
    yield named_table(titles, cells, text_columns=("spaces",))


def summarize_compare(document: Document) -> Iterator[SummaryBlock]:
    """Summarize how words are cut, what the largest vocabularies do to text, and what was found."""
    tables, protocol = document["tables"], document["protocol"]
    if not tables:
        return
    rows = tables["tokenizers"]
    sizes = dict.fromkeys(row["size"] for row in rows)
    by_size = {size: [row for row in rows if row["size"] == size] for size in sizes}
    yield f"{protocol['text_words']:,} words, {protocol['text_bytes'] / 1e6:,.1f} MB"
    for gold in protocol["golds"]:
        number = rows[0]["golds"][gold]["f1"]["n"]
        yield f"\nboundaries in {number:,} words of {gold}, %"
        for size, own in by_size.items():
            table = build_boundary_table(own, [row["golds"][gold] for row in own])
            title = f"{size:,} pieces" if size else "others"
            yield short_table(table, first_header=title)
    yield ""
    shown = by_size[max(filter(None, by_size))] + by_size.get(None, [])
    compared = "the same model with markers; of others, to the first row"
    yield from _summarize_text(shown, protocol, compared)
    for found in tables["findings"]:
        yield from _summarize_found(found)
    yield f"\n{protocol['meaning']}"


def _summarize_found(found: Row) -> Iterator[SummaryBlock]:
    yield f"\n{found['model']} without word boundary markers, {found['size']:,} pieces"
    table = TextTable([TextColumn(), TextColumn()], show_header=False)
    for about, sentence in found["sentences"].items():
        table.add_row(f" {about}", visible(sentence.replace("\N{NO-BREAK SPACE}", " "), keep="\n"))
    yield table
