"""The answer of `mlscale decentral train`: the model's quality, and the traffic that it took."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mlscale.core.report.answers import (
    describe_references,
    format_names,
    join_clauses,
    join_sentences,
    name_accuracy,
)
from mlscale.core.report.numbers import format_count, format_magnitude, format_percent
from mlscale.core.report.summary import Document
from mlscale.core.resources.allocations import format_bytes
from mlscale.core.system.torchrun import torchrun_world
from mlscale.decentral.rows import EpochRow
from mlscale.decentral.training.records import compute_mean_traffic, list_task_metrics
from mlscale.supervised.tasks.options import is_custom_task

NOTABLE_ACCURACY_GAP = 0.05
MAX_TASK_METRICS = 2


def answer_train(document: Document) -> str:
    """Give the final test metric, and compare the mean traffic with that of all-reduce."""
    epochs: list[EpochRow] = document["tables"]["epochs"]
    if not epochs:
        return ""
    last = epochs[-1]
    protocol = document["protocol"]
    accuracy = last.get("accuracy")
    if "test_loss" not in last:
        quality = "no test score"
    elif accuracy is None or "perplexity" in last:
        quality = f"a test loss of {format_magnitude(last['test_loss'], 4)}"
    else:
        quality = f"a {name_accuracy('test accuracy', protocol)} of {format_percent(accuracy)}"
    if is_custom_task(protocol["task"]) and "perplexity" not in last:
        quality = format_names([quality, *_describe_task_metrics(last)])
    is_elastic = "membership" in document["tables"]
    model = "The model"
    if last["replicas"] > 1 and not is_elastic:
        model = f"The mean of the {last['replicas']:,} replicas"
    text = f"{model} has {quality} after {format_count(last['epoch'], 'epoch')}"
    # Averaging can harm a model, and so can batch norm statistics from few examples.
    own_accuracy = last.get("local_accuracy")
    if accuracy is not None and own_accuracy and own_accuracy - accuracy > NOTABLE_ACCURACY_GAP:
        name = name_accuracy("a test accuracy", protocol)
        text += f", although the replicas themselves have {name} of {format_percent(own_accuracy)}"
    if reason := protocol.get("engine_reason"):
        device = document["environment"]["device"]
        text = join_clauses(text, describe_engine(protocol["engine"], device, reason))
    details = join_clauses(describe_references(document), _describe_traffic(document))
    return join_sentences(text, details)


def describe_engine(engine: str, device: str, reason: str) -> str:
    """Say what `--engine auto` has chosen, and why."""
    if engine == "simulate":
        return f"the replicas are simulated on one GPU, because {reason}"
    if device == "cpu":
        return f"the replicas are CPU processes, because {reason}"
    return f"each replica is a process with its own GPU, because {reason}"


def suggest_baseline(document: Document, run_path: Path) -> tuple[str, list[str]]:
    """Suggest the same training with all-reduce, or else a report that can compare runs."""
    config = document["config"]
    # Other algorithms have options that all-reduce rejects.
    if config["algorithm"] != "atc" or config["gpus"] == 1 or torchrun_world():
        return "compare runs", ["decentral", "report", str(run_path)]
    arguments = ["decentral", "train", "--config", str(run_path / "config.json")]
    if is_custom_task(config["task"]):  # a config file alone may not name code to run
        arguments += ["--task", config["task"]]
    return "train the baseline", [*arguments, "--algorithm", "allreduce"]


def _describe_task_metrics(record: Mapping[str, Any]) -> list[str]:
    """Give the first of the user's metrics. The table below the answer has all of them."""
    names = [name for name in list_task_metrics(record) if record[name] is not None]
    return [
        f"a test {name} of {format_magnitude(record[name], 4)}" for name in names[:MAX_TASK_METRICS]
    ]


def _describe_traffic(document: Document) -> str:
    tables = document["tables"]
    epochs: list[EpochRow] = tables["epochs"]
    sent_bytes = compute_mean_traffic(epochs)
    if not sent_bytes:
        return ""
    text = f"A replica sends {format_bytes(round(sent_bytes))} per step"
    reference_bytes = tables.get("all_reduce", {}).get("sent_bytes_per_step")
    if reference_bytes and document["protocol"]["algorithm"] != "allreduce":
        factor = format_magnitude(sent_bytes / reference_bytes, 2)
        text += f", {factor} times as much as all-reduce would"
    return text
