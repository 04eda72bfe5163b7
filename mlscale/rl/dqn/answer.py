"""The answers of `mlscale rl`."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import mean
from typing import Any

from mlscale.core.report.answers import (
    Difference,
    describe_differences,
    describe_exclusions,
    describe_means,
    format_estimate,
    format_names,
    get_metric_values,
    join_sentences,
)
from mlscale.core.report.numbers import format_count, format_headline
from mlscale.core.report.summary import Document
from mlscale.rl.dqn.end_reasons import EndReason
from mlscale.rl.dqn.training.episodes import FINAL_RETURN_EPISODES


def describe_final_return(values: Mapping[str, Any], env: str) -> str:
    """Give the mean return of the last training episodes, from the values of a run's metrics."""
    if "final_return" not in values:
        return f"No episode of {env} ended during training, so there is no return"
    num_episodes = values.get("final_episodes", min(values["episodes"], FINAL_RETURN_EPISODES))
    value = format_headline(values["final_return"])
    if num_episodes == 1:
        which = "only" if values["episodes"] == 1 else "last"
        return f"The agent's return on {env} is {value} in its {which} complete training episode"
    episodes = f"its last {num_episodes} training episodes"
    return f"The agent's mean return on {env} is {value} over {episodes}"


def answer_train(document: Document) -> str:
    """Give the final return, and how often and how early the agent succeeded."""
    values = get_metric_values(document)
    successes = _describe_successes(values.get("successes"), values["episodes"])
    if "first_success_step" in values:
        successes += f", first after {format_count(values['first_success_step'], 'step')}"
    return join_sentences(describe_final_return(values, document["protocol"]["env"]), successes)


def _describe_successes(num_successes: int | None, num_episodes: int) -> str:
    if num_successes is None:
        return ""
    return f"It succeeded in {num_successes:,} of {format_count(num_episodes, 'episode')}"


def answer_eval(document: Document) -> str:
    """Give the mean return of the evaluation episodes, and their successes."""
    metric = document["metrics"]["mean_return"]
    value = format_estimate(metric["value"], metric["ci95"], format_headline)
    return join_sentences(
        f"The agent's mean return on {document['protocol']['env']} is {value} over "
        f"{format_count(metric['n'], 'episode')}",
        _describe_successes(get_metric_values(document).get("successes"), metric["n"]),
    )


def answer_watch(document: Document) -> str:
    """Give the mean return of the recorded episodes."""
    episodes = document["tables"]["episodes"]
    value = format_headline(document["metrics"]["mean_return"]["value"])
    is_truncated = episodes[-1]["end"] == EndReason.VIDEO_LIMIT
    return join_sentences(
        f"The video shows {format_count(len(episodes), 'episode')} of "
        f"{document['protocol']['env']}, with a mean return of {value}",
        "It stops before the end of an episode, whose return is incomplete" if is_truncated else "",
    )


def answer_explore(document: Document) -> str:
    """Give each policy's goals, or its state coverage if no goal was reached."""
    rows = document["tables"]["policies"]
    protocol = document["protocol"]
    episodes = f"In {format_count(protocol['episodes'], 'episode')} of {protocol['env']}"

    def list_means(key: str) -> str:
        return format_names(
            [f"{format_headline(mean(row[key]))} for {row['policy']}" for row in rows]
        )

    if any(goals for row in rows for goals in row["goals"]):
        text = f"{episodes}, the number of successes is {list_means('goals')}"
    else:
        text = f"{episodes}, success is unknown"
        if None not in rows[0]["goals"]:
            text = f"{episodes}, no policy succeeded"
        if all(None not in row["cells"] for row in rows):
            text += f", and the number of {protocol['coverage']} visited is {list_means('cells')}"
    num_seeds = len(rows[0]["seed"])
    if num_seeds == 1:
        return join_sentences(text, "With one seed, there is no confidence interval")
    return join_sentences(
        text, f"Counts are means over {num_seeds:,} seeds, without a significance test"
    )


def answer_study(document: Document) -> str:
    """Compare each agent's final return and successes with those of the reference agent."""
    config = document["config"]
    rows = {row["agent"]: row for row in document["tables"]["agents"]}
    exclusions = describe_exclusions(
        name
        for name in config["agents"]
        if name not in rows or len(rows[name]["seeds"]) < config["seeds"]
    )
    if not rows:
        return join_sentences(f"No run has a result to compare{exclusions}")
    returns = _describe_metric(document, "final_return", "final return") + exclusions
    successes = [row["successes"]["mean"] for row in rows.values() if row["successes"]]
    if not successes:
        return join_sentences(returns)
    if not any(successes):
        subject = "No other run" if exclusions else "No agent"
        return join_sentences(returns, f"{subject} succeeded within {config['steps']:,} steps")
    return join_sentences(returns, _describe_metric(document, "successes", "number of successes"))


def _describe_metric(document: Document, key: str, title: str) -> str:
    summaries = {row["agent"]: row[key] for row in document["tables"]["agents"]}
    first = document["protocol"].get("versus") or next(iter(summaries), "")
    differences = [
        Difference(
            row["second"],
            row["difference"],
            row["ci95"],
            len(row["seeds"]),
            is_biased=row.get("is_biased", False),
        ).negate()
        for row in document["tables"]["differences"]
        if (row["metric"], row["first"]) == (key, first)
    ]
    if not differences:
        return describe_means(title, summaries)
    baseline = f"{format_headline(summaries[first]['mean'])} for {first}"
    return describe_differences(title, baseline, differences)
