"""Terminal summaries of `mlscale quant quantize` and `mlscale quant diff`."""

from __future__ import annotations

import textwrap
from typing import TYPE_CHECKING, Any

from mlscale.core.report.numbers import counted, percent
from mlscale.core.summary import (
    Document,
    StyledText,
    SummaryBlock,
    named_table,
    to_plain_text,
)
from mlscale.quant.loading.words import amount, listed
from mlscale.quant.probe.report.identification import describe_identification

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

Row = dict[str, Any]
WORST = 10
NAMED = 3
WHOLE = {"kl": "KL, nats", "score_error": "error of scores", "hidden_sqnr_db": "hidden SQNR, dB"}
"""Measures of a whole model, of which a kind of models has one."""


TEXTS = {"text": "", "ids": "", "random": "RANDOM ", "sampled": "sampled "}
"""Kinds of token input, and the word that marks those that are not real text."""


def describe_examples(kind: str, num_tokens: int, num_examples: int) -> str:
    """Return how much a model was run on, in words; made-up examples stand out."""
    if kind in TEXTS:
        return f"{num_tokens:,} {TEXTS[kind]}tokens"
    noun = kind.removesuffix("s")
    return (
        counted(num_examples, "TONE", "TONES") if kind == "tones" else counted(num_examples, noun)
    )


def summarize_identification(protocol: Row) -> Iterator[SummaryBlock]:
    """Print what was inferred about the checkpoint, and how."""
    for line in describe_identification(protocol.get("identification") or {}):
        yield textwrap.fill(line, WIDTH, subsequent_indent="  ", break_on_hyphens=False)


def summarize_quantize(document: Document) -> Iterator[SummaryBlock]:
    """Summarize sizes, what both models' outputs differ by, and the worst matrices."""
    tables, metrics, protocol = document["tables"], document["metrics"], document["protocol"]
    if "layers" not in tables:
        return
    before, after = metrics["bytes_before"]["value"], metrics["bytes"]["value"]
    yield (
        f"{protocol['model']} under {protocol['scheme']}: {amount(before)} in float32, "
        f"{amount(after)} now ({100 * after / before:.0f} %)"
    )
    yield from summarize_identification(protocol)
    stay = [*tables["kept"], *tables["heads"]]
    yield (
        f"{len(tables['layers'])} matrices quantised"
        + (f"; in 16 bit: {listed(stay, NAMED)}" if stay else "")
    )
    yield from _summarize_against_exact(document)
    if tables.get("task"):
        yield _describe_task(tables["task"])
    yield ""
    titles = ["worst matrices", "inputs", "outputs", "weight, dB"]
    rows = [
        [
            row["name"],
            f"{row['features_in']:,}",
            f"{row['features_out']:,}",
            "exact" if row["weight_sqnr_db"] is None else f"{row['weight_sqnr_db']:.1f}",
        ]
        for row in tables["layers"][:WORST]
    ]
    yield named_table(titles, rows)
    yield "dB: signal to noise of the weight itself"
    if document["artifacts"]:
        yield ""
        yield from _summarize_export(protocol.get("format", "mlscale"), tables.get("verification"))
    if findings := tables.get("severe_degradation"):
        yield from _summarize_degradation(findings)


LOAD_INSTRUCTIONS = {
    "mlscale": "saved in model/ of the run; load it with "
    "mlscale.quant.load_quantized(), or with from_pretrained(..., trust_remote_code=True)",
    "compressed-tensors": "saved in model/ of the run; load it with from_pretrained() (needs "
    "compressed-tensors) or with load_quantized()",
    "gguf": "saved as model/model.gguf of the run, for llama.cpp and compatible runtimes",
}
WIDTH = 80


def _summarize_export(form: str, verification: Row | None) -> Iterator[SummaryBlock]:
    """Print where the export is, and which loaders reproduced the in-memory model."""
    lines = [LOAD_INSTRUCTIONS[form]]
    if verification is not None:  # older results have none
        for row in verification["loaders"]:
            if row["status"] != "passed":
                lines.append(f"NOT verified with {row['loader']}: {row['reason']}")
            elif row["output_error"] is not None:
                error = f"relative output error {row['output_error']:.1g}"
                lines.append(f"verified with {row['loader']}: same weights, {error}")
        if checks := verification.get("gguf", {}).get("checks"):
            lines.append(f"verified: {', '.join(checks)}")
        if verification["status"] == "skipped":
            lines.append("NOT verified with any loader: none is installed")
        if verification.get("vllm", {}).get("meets_requirements"):
            lines.append("layer schemes meet the requirements for vLLM (vLLM was not run)")
    for line in lines:
        yield textwrap.fill(line, WIDTH, subsequent_indent="  ", break_on_hyphens=False)


def _summarize_degradation(findings: list[str]) -> Iterator[SummaryBlock]:
    yield ""
    yield StyledText("WARNING: severe degradation compared with the original model", "bold red")
    for finding in findings:
        yield StyledText(f"  {finding}", "red")
    yield "Try more bits, --target-kl, or --keep with the advice of `mlscale quant probe`."


def _describe_task(tried: Row) -> str:
    """Return what a task found before and after, in words."""
    show = _percent if tried["measured"] == "accuracy" else "{:.4g}".format
    change = f"{100 * tried['change']:+.2g} {'points' if tried['measured'] == 'accuracy' else '%'}"
    if tried["ci95"]:
        low, high = (f"{100 * end:+.2g}" for end in tried["ci95"])
        change += f", 95 % {low} to {high}"
    texts = counted(tried["texts"], "text")
    both = f"{show(tried['before'])}, {show(tried['after'])} now"
    return f"{tried['measured']} on {texts}: {both} ({change})"


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"


def _summarize_against_exact(document: Document) -> Iterator[SummaryBlock]:
    row, protocol = document["tables"]["model"], document["protocol"]
    if row is None:
        return
    compared = protocol["compared_on"]
    examples = describe_examples(
        compared["kind"], compared["num_tokens"], compared.get("examples", 0)
    )
    yield f"against float32 on {examples}:"
    yield f"  {_changes_in_words(row)}"
    if nearest := document["tables"].get("nearest"):
        yield f"  rounded to nearest instead of GPTQ: {_changes_in_words(nearest)}"


def _changes_in_words(row: Row) -> str:
    """Return what changed in a model's output."""
    said = []
    if row["kl"] is not None:
        said.append(f"KL {row['kl']:.2g} nats a position, top-1 {100 * row['top1']:.1f} %")
    if row.get("box_error") is not None:
        said.append(f"boxes off by {100 * row['box_error']:.2g} % of an image's sides")
    change = row["perplexity_change"]
    if change is not None and change["value"] is not None:
        said.append(f"change of perplexity {to_plain_text(percent(change['value']))}")
    if row.get("score_error") is not None:
        said.append(_scores_in_words(row))
    if row["hidden_sqnr_db"] is not None:
        said.append(f"hidden states {row['hidden_sqnr_db']:.1f} dB")
    return ", ".join(said)


def _scores_in_words(row: Document) -> str:
    """Return what happened to scores, and what it is to be seen against."""
    spread = row["score_spread"]
    beside = "" if spread is None else f" where scores spread by {spread:.2g}"
    return f"scores off by {row['score_error']:.2g}{beside} (root mean squares)"


def summarize_diff(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the most changed tensors or matrices, and what changed altogether."""
    if "tensors" in document["tables"]:
        yield from _summarize_tensors(document)
    elif "layers" in document["tables"]:
        yield from _summarize_probes(document)


def _summarize_tensors(document: Document) -> Iterator[SummaryBlock]:
    metrics, rows = document["metrics"], document["tables"]["tensors"]
    counts = {
        name: int(metrics[name]["value"])
        for name in ("same", "changed", "reshaped", "removed", "added")
    }
    yield ", ".join(f"{number:,} {name}" for name, number in counts.items() if number)
    whole = metrics["relative_change"]["value"]
    if whole is not None:
        yield f"all that both have, as one: {_of_norm(whole)} of the first's norm"
    shown = [row for row in rows if row["status"] != "same"][: document["config"]["rows"]]
    if not shown:
        return
    yield ""
    titles = ["tensor", "change", "dB", "largest", ""]
    cells = [[row["name"], *_tensor_cells(row)] for row in shown]
    yield named_table(titles, cells)
    yield "change: of the norm; dB: the same as signal to noise"


def _tensor_cells(row: Row) -> list[str]:
    if row["relative_change"] is None:
        return ["", "", "", _status(row)]
    return [
        _of_norm(row["relative_change"]),
        f"{row['sqnr_db']:.1f}" if row["sqnr_db"] is not None else "-",
        f"{row['max_change']:.2g}",
        _types(row),
    ]


def _status(row: Row) -> str:
    if row["status"] == "reshaped":
        return f"{_shape(row['shape'])} to {_shape(row['second_shape'])}"
    return f"{row['status']} {_shape(row['shape'] or row['second_shape'])}"


def _types(row: Row) -> str:
    before, after = row["dtype"], row["second_dtype"]
    return "" if before == after else f"{before} to {after}"


def _shape(shape: list[int]) -> str:
    return " x ".join(f"{size:,}" for size in shape) or "one number"


def _summarize_probes(document: Document) -> Iterator[SummaryBlock]:
    tables, judged = document["tables"], document["protocol"]["judged"]
    first, title = next(
        (key, title)
        for key, title in WHOLE.items()
        if key == "hidden_sqnr_db" or any(_is_known(row.get(key)) for row in tables["model"])
    )
    titles = ["whole model", title, "", "top-1", ""]
    rows = [
        [row["scheme"], *_both(row[first], ".3g"), *_both(row["top1"], ".1%")]
        for row in tables["model"]
    ]
    yield named_table(titles, rows)
    yield ""
    titles = ["matrix", f"{judged}, dB", "", "change", "crest", "", "rank", ""]
    rows = []
    for row in tables["layers"][: document["config"]["rows"]]:
        ratio = row["sqnr_db"].get(judged, {})
        change = ratio.get("change")
        rows.append(
            [
                row["name"],
                *_both(ratio, ".1f"),
                "-" if change is None else f"{change:+.1f}",
                *_both(row["crest"], ".1f"),
                *_both(row["rank"], "d"),
            ]
        )
    yield named_table(titles, rows)
    yield "first and second of each; the most worsened come first"


def _is_known(pair: Mapping[str, Any] | None) -> bool:
    return pair is not None and pair["first"] is not None


def _both(pair: Mapping[str, Any], form: str) -> tuple[str, str]:
    first, second = (
        "-" if pair.get(which) is None else format(pair[which], form)
        for which in ("first", "second")
    )
    return first, second


def _of_norm(ratio: float) -> str:
    return f"{100 * ratio:.3g} %"
