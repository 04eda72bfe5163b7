"""Terminal summaries of `mlscale pretrain`."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

from mlscale.core.report.numbers import compact, counted
from mlscale.core.safe_text import visible
from mlscale.core.summary import (
    Document,
    SummaryBlock,
    TextColumn,
    TextTable,
    metrics_table,
    named_table,
    plain_table,
    short_table,
)
from mlscale.pretrain.finetune.report import classes_table, floors_table, scores_table
from mlscale.pretrain.predict.config import MASKS
from mlscale.pretrain.study.report import cells_table

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

Row = dict[str, Any]
MOST_ROWS = 20
"""Of texts, or of labels of one text."""
MOST_CLASSES = 10


def summarize_run(document: Document) -> Iterator[SummaryBlock]:
    """Summarize what a training run came to, and what its numbers hold under."""
    metrics, protocol = document["metrics"], document["protocol"]
    if not metrics:
        return
    yield metrics_table(metrics)
    yield (
        f"{document['config']['architecture']}, {protocol['parameters'] / 1e6:,.1f} M parameters, "
        f"boundary {protocol['boundary']}, tokeniser {protocol['tokenizer']}, "
        f"{protocol['number_format']}"
    )


def summarize_fill(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the likeliest pieces of every mask."""
    for (text, mask), rows in itertools.groupby(
        document["tables"]["fillings"], key=lambda row: (row["text"], row["mask"])
    ):
        is_only = sum(text.count(one) for one in MASKS) == 1
        yield visible(text) + ("" if is_only else f" (mask {mask})")
        yield _likely((row["probability"], row["piece"], row["filled"]) for row in rows)


def _likely(rows: Iterable[tuple[float, *tuple[str, ...]]]) -> TextTable:
    """Return a table of probabilities and what they are of."""
    table = TextTable([TextColumn(align="right", overflow="truncate")], show_header=False)
    for share, *words in rows:
        table.add_row(_percent(share), *map(visible, words))
    return table


def summarize_finetune(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the scores of a fine-tuned model and its baselines, and what they say."""
    protocol, tables = document["protocol"], document["tables"]
    rows = [row for row in tables.get("models", ()) if row["scores"]]
    if not rows:
        return
    yield short_table(scores_table(tables, protocol["headline"]))
    texts = protocol["texts"]
    yield (
        f"{protocol['task']}: learnt from {texts['train']:,} texts, measured on "
        f"{tables['measured_texts']:,}; {counted(len(rows[0]['seeds']), 'seed')}"
    )
    if tables["differences"]:
        floors = floors_table(tables["differences"])
        yield short_table(floors)
        yield floors.caption
        yield tables["verdict"]
    classes = [row for row in tables.get("classes", ()) if row["model"] == rows[0]["model"]]
    if 0 < len(classes) <= MOST_CLASSES:  # report.html has more, and the baselines'
        title = f"{rows[0]['model']}, by class"
        yield short_table(classes_table(classes), first_header=title)
    kept = protocol.get("model")  # earlier versions kept none
    if kept:
        yield (
            f"model/ has the model of seed {kept['seed']}, after epoch {kept['epoch']}: the best "
            f"on the texts to choose by ({kept['score'].replace('_', ' ')} {kept['dev']:.3f})"
        )


def summarize_predict(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the labels of each text, or all labels of the only one."""
    tables, protocol = document["tables"], document["protocol"]
    rows = tables["predictions"]
    total = int(document["metrics"]["texts"]["value"])
    if total == 1 and rows:
        yield from _summarize_one(rows[0])
        return
    if rows:
        table = plain_table("predicted")
        if "probability" in rows[0]:
            table.columns.append(TextColumn("probability", "right"))
        table.columns.append(TextColumn("text", overflow="truncate"))
        for row in rows[:MOST_ROWS]:
            shares = [_shares(row["probability"])] if "probability" in row else []
            texts = " / ".join(row[name] for name in ("text", "pair") if name in row)
            table.add_row(_predicted(row["predicted"]), *shares, visible(texts))
        yield table
        if total > MOST_ROWS:
            yield f"... and {total - MOST_ROWS:,} more: --out FILE.csv writes them all"
    labels = tables["labels"]
    if labels:
        counts = ", ".join(
            f"{visible(one['label'])} {one['times']:,}" for one in labels[:MOST_ROWS]
        )
        yield f"{total:,} texts: {counts}"
    if protocol["file"]:
        yield f"answers to {total:,} texts: {visible(protocol['file'])}"


def _summarize_one(row: Row) -> Iterator[SummaryBlock]:
    """Summarize the prediction for one text: label probabilities, spans, or a number."""
    predicted = row["predicted"]
    if "probabilities" in row:
        shares = sorted(row["probabilities"].items(), key=lambda item: -item[1])
        yield _likely((share, name) for name, share in shares[:MOST_ROWS])
    elif isinstance(predicted, list) and predicted:
        yield _likely((one["probability"], one["label"], one["text"]) for one in predicted)
    else:
        yield "no spans" if predicted == [] else _predicted(predicted)


def _predicted(value: Any) -> str:
    """Return a label, several, spans or a number in one line."""
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, str):
        return visible(value)
    parts = [one if isinstance(one, str) else f"{one['label']} {one['text']}" for one in value]
    return visible(", ".join(parts)) or "-"


def _shares(value: Any) -> str:
    return ", ".join(_percent(one) for one in (value if isinstance(value, list) else [value]))


def summarize_study(document: Document) -> Iterator[SummaryBlock]:
    """Summarize a table for each task and size, and what it says of word boundaries."""
    tables, protocol = document["tables"], document["protocol"]
    if not tables.get("cells"):
        return
    answers = {(one["task"], one["scale"]): one for one in tables["answers"]}
    for key, rows in itertools.groupby(tables["cells"], lambda row: (row["task"], row["scale"])):
        answer = answers[key]
        yield f"{answer['task']}, {answer['scale']}: {answer['score'].replace('_', ' ')}"
        yield short_table(cells_table(list(rows)))
        yield answer["answer"]
        yield ""
    over_seeds = [one["task"] for one in tables["answers"] if not one.get("over_texts")]
    over = "seeds and texts"
    if over_seeds:  # training runs of an earlier version kept no answers to single texts
        is_all = len(over_seeds) == len(tables["answers"])
        over = (
            "seeds" if is_all else f"{over}, for {', '.join(dict.fromkeys(over_seeds))} over seeds"
        )
    times = "once" if protocol["epochs"] == 1 else f"{protocol['epochs']:g} times"
    yield (
        f"{compact(protocol['chars'])} characters of text, read {times}; "
        f"{counted(protocol['seeds'], 'seed')}; 95 % intervals over {over}"
    )


def summarize_plan(document: Document) -> Iterator[SummaryBlock]:
    """Summarize what a grid would train and what that takes."""
    titles = ("scale", "parameters", "trainings", "FLOPs", "hours")
    cells = [
        (
            row["scale"],
            compact(row["parameters"]),
            str(row["trainings"]),
            f"{row['flops']:.1e}",
            f"{row['hours']:,.2g}",
        )
        for row in document["tables"]["scales"]
    ]
    yield named_table(titles, cells)
    yield "cells: " + ", ".join(document["tables"]["cells"])
    yield document["protocol"]["hours"]


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"
