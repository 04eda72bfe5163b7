"""The answer of `mlscale decentral train`: the model's quality, and the traffic that it took."""

from __future__ import annotations

from statistics import mean
from typing import TYPE_CHECKING

from mlscale.core.report.numbers import format_count, format_magnitude, format_percent
from mlscale.core.report.summary import to_plain_text
from mlscale.core.resources.allocations import format_bytes

if TYPE_CHECKING:
    from mlscale.core.report.summary import Document


def answer_train(document: Document) -> str:
    """Give the final test metric, and compare the mean traffic with that of all-reduce."""
    epochs = document["tables"]["epochs"]
    if not epochs:
        return ""
    last = epochs[-1]
    if last.get("accuracy") is None or "perplexity" in last:
        quality = f"a test loss of {format_magnitude(last['test_loss'], 4)}"
    else:
        quality = f"a test accuracy of {format_percent(last['accuracy'])}"
    is_elastic = "membership" in document["tables"]
    model = "The model"
    if last["replicas"] > 1 and not is_elastic:
        model = f"The mean of the {last['replicas']:,} replicas"
    text = f"{model} has {quality} after {format_count(last['epoch'], 'epoch')}."
    return to_plain_text(text + _describe_traffic(document))


def _describe_traffic(document: Document) -> str:
    tables = document["tables"]
    sent_bytes = mean(row["sent_bytes_per_step"] for row in tables["epochs"])
    if not sent_bytes:
        return ""
    text = f" A replica sends {format_bytes(round(sent_bytes))} per step"
    reference_bytes = tables.get("all_reduce", {}).get("sent_bytes_per_step")
    if reference_bytes and document["protocol"]["algorithm"] != "allreduce":
        text += f", {format_magnitude(sent_bytes / reference_bytes, 2)} times as much as all-reduce"
    return f"{text}."
