"""The answer of `mlscale qd run`."""

from __future__ import annotations

from mlscale.core.report.answers import format_estimate, get_metric_values, join_sentences
from mlscale.core.report.numbers import format_count, format_headline, format_percent
from mlscale.core.report.summary import Document
from mlscale.rl.qd.tasks.config import is_gym_task

HELD_OUT_DEFINITION = "new evaluations"
"""The `qd_score` of the protocol of a stochastic task. Other results have no such entry."""


def answer_run(document: Document) -> str:
    """Give the archive's coverage, its best fitness and its QD-score."""
    values = get_metric_values(document)
    protocol = document["protocol"]
    budget = f"After {format_count(protocol['evaluations'], 'evaluation')}"
    if not values.get("coverage"):
        return join_sentences(f"{budget}, the archive is empty")
    num_filled = round(values["coverage"] * protocol["cells"])
    best = f"The best fitness is {format_headline(values['max_fitness'])}"
    if "held_out_fitness" in values:
        best = _describe_held_out_fitness(document)
    if "qd_score" in values:
        source = " in new evaluations" if "qd_score" in protocol else ""
        score = f"the QD-score{source} is {format_headline(values['qd_score'])}"
    elif document["config"].get("offset") is not None or is_gym_task(protocol["task"]):
        score = "there is no QD-score"
    else:
        score = "a QD-score needs --offset"
    return join_sentences(
        f"{budget}, the archive has a solution in {num_filled:,} of "
        f"{format_count(protocol['cells'], 'cell')} ({format_percent(values['coverage'])})",
        f"{best}, and {score}",
    )


def _describe_held_out_fitness(document: Document) -> str:
    metric = document["metrics"]["held_out_fitness"]
    value = format_estimate(metric["value"], metric["ci95"], format_headline)
    if is_gym_task(document["protocol"]["task"]):
        episodes = format_count(metric["n"], "new episode")
        return f"The best policy's mean return on {episodes} is {value}"
    evaluations = format_count(metric["n"], "new evaluation")
    return f"The best solution's mean fitness in {evaluations} is {value}"
