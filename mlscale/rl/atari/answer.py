"""The answer of the Atari scoring commands, and the short summary of `mlscale atari eval`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath

from mlscale.core.errors import format_truncated_list
from mlscale.core.report.answers import format_estimate, format_names, join_sentences
from mlscale.core.report.numbers import format_count, format_headline, format_percent
from mlscale.core.report.summary import Document, SummaryBlock
from mlscale.rl.atari.episode_notes import get_variant
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.metrics.origins import is_own_agent
from mlscale.rl.atari.metrics.rows import AgentScoreRow
from mlscale.rl.atari.metrics.scales import SABER_SCALE, ScoreScale, get_metric_scales
from mlscale.rl.atari.metrics.verdict import Verdict
from mlscale.rl.atari.report.labels import shorten_agent_labels
from mlscale.rl.atari.report.tables import has_truncation_mark
from mlscale.rl.atari.terminal import (
    describe_environments,
    summarize_checkpoints,
    summarize_eval,
    summarize_game_scores,
)

MAX_BRIEF_GAMES = 12
MAX_NAMED_GAMES = 15
MAX_AGENTS_WITH_CAVEATS = 3


def answer_scores(document: Document) -> str:
    """Give the median and mean of one agent, or the range of the medians of several."""
    if "agents" not in document["tables"]:
        return ""
    scale = get_metric_scales(document["config"]["metric"])[0]
    agents: list[AgentScoreRow] = shorten_agent_labels(document["tables"])["agents"]
    scored = [agent for agent in agents if _list_scored_games(agent, scale)]
    if len(scored) == 1:
        text, comment = _describe_agent(scored[0], scale)
    elif scored:
        text, comment = _describe_agents(scored, scale)
    elif len(agents) == 1 and len(rows := agents[0]["games"]) == 1 and get_variant(rows[0]):
        score = format_headline(rows[0]["score"])
        text = f"The agent '{_get_name(agents[0])}' scores {score} points in {rows[0]['name']}"
        comment = ""
    else:
        text, comment = f"None of the games has a score of the {scale.full} to compare with", ""
    if document["config"].get("select_checkpoint") == "all":  # The summary lists the others too.
        text = f"At {_name_last_checkpoint(document)}, {text[0].lower()}{text[1:]}"
    return join_sentences(text, _describe_caveats(agents, is_subject=len(agents) == 1) or comment)


def answer_comparison(document: Document) -> str:
    """Say which agent is better, or that the data cannot tell. The user's agents come first."""
    tables = document["tables"]
    if "verdict" not in tables:
        return answer_scores(document)
    agents: list[AgentScoreRow] = tables["agents"]
    own = [agent for agent in agents if is_own_agent(str(agent["origin"]))]
    verdict: Verdict | None = tables.get("own_verdict", tables["verdict"])
    if len(own) == 1:
        text, comment = _describe_standing(own[0], [item for item in agents if item is not own[0]])
    elif verdict is None:
        reason = _explain_missing_verdict(own or agents)
        text = f"The data cannot tell which agent is better, because {reason}"
        comment = ""
    else:
        text, comment = _describe_verdict(verdict, len(own or agents))
    if caveats := _describe_caveats(agents, is_subject=False):
        comment = f"{comment}; {caveats[0].lower()}{caveats[1:]}" if comment else caveats
    return join_sentences(text, comment)


def _name_last_checkpoint(document: Document) -> str:
    files = {line.partition(": ")[2] for line in document["protocol"]["policy_files"]}
    if len(files) > 1:
        return "the last checkpoint of each training run"
    return f"the last checkpoint ({PurePosixPath(files.pop()).name})"


def _explain_missing_verdict(agents: Sequence[AgentScoreRow]) -> str:
    """Say why no game can be compared between all of the agents."""
    variants = [{row["name"]: get_variant(row) for row in agent["games"]} for agent in agents]
    games = sorted(set.intersection(*map(set, variants)))
    if not games:
        return "no game has scores of all"
    if all(len({by_game[game] for by_game in variants}) > 1 for game in games):
        return f"they played {format_names(games)} in different modes or difficulties"
    # The other scales compare raw scores, which every game has.
    return f"no common game has a {SABER_SCALE.title} score"


def _describe_caveats(agents: Sequence[AgentScoreRow], *, is_subject: bool) -> str:
    """Name the missing games, truncated episodes and other modes behind the agents' scores.

    `is_subject` is whether the previous sentence is about the only agent.
    """
    clauses = []
    for agent in agents:
        owner = "" if is_subject else f" of {agent['agent']}"
        if missing := [find_game(game).display_name for game in agent.get("missing_games", ())]:
            names = format_truncated_list(missing, MAX_NAMED_GAMES)
            clauses.append(f"scores{owner} are missing for {names}")
    clauses = [format_truncated_list(clauses, MAX_AGENTS_WITH_CAVEATS, "; ")] if clauses else []
    truncated = [
        (agent["agent"], row["game"])
        for agent in agents
        for row in agent["games"]
        if has_truncation_mark(row)
    ]
    if truncated:  # In Skiing, a truncated episode can exceed the record.
        owner = "" if is_subject else f" of {format_names(list(dict(truncated)))}"
        games = format_count(len({game for _, game in truncated}), "game")
        clauses.append(f"episodes{owner} ended before game over in {games}")
    rows = [row for agent in agents for row in agent["games"] if get_variant(row)]
    if variants := sorted({f"{row['name']} ({get_variant(row)})" for row in rows}):
        clauses.append(f"no record applies to {format_names(variants)}")
    text = "; ".join(clauses)
    return text[:1].upper() + text[1:]


def _describe_standing(agent: AgentScoreRow, others: Sequence[AgentScoreRow]) -> tuple[str, str]:
    """Place the user's only agent among published ones, which have no seeds to give intervals."""
    scores = {row["game"]: row["score"] for row in agent["games"] if not get_variant(row)}
    margins_by_name = {
        other["agent"]: margins
        for other in others
        if (
            margins := [
                scores[r["game"]] - r["score"] for r in other["games"] if r["game"] in scores
            ]
        )
    }
    if not margins_by_name:
        names = {row["name"] for row in agent["games"]}
        for other in others:
            if any(row["name"] in names for row in other["games"]):
                reason = _explain_missing_verdict([agent, other])
                pair = f"{agent['agent']} or {other['agent']}"
                return f"The data cannot tell whether {pair} is better, because {reason}", ""
        return f"{agent['agent']} shares no game with the other agents", ""
    comment = "Published and bundled scores have no seeds, so the data cannot tell which is better"
    names_by_relation: dict[str, list[str]] = {"ahead of": [], "level with": [], "behind": []}
    for name, margins in margins_by_name.items():
        ahead = sum(margin > 0 for margin in margins)
        behind = sum(margin < 0 for margin in margins)
        if len(margins_by_name) == 1:
            games = format_count(len(margins), "common game")
            lead = f"is ahead of {name} in {ahead} of {games}, and behind in {behind}"
            return f"{agent['agent']} {lead}", comment
        relation = "level with" if ahead == behind else "ahead of" if ahead > behind else "behind"
        names_by_relation[relation].append(name)
    parts = [f"{text} {format_names(names)}" for text, names in names_by_relation.items() if names]
    return f"By the number of games won, {agent['agent']} is {', and '.join(parts)}", comment


def _describe_verdict(verdict: Verdict, num_agents: int) -> tuple[str, str]:
    leader, rival = verdict["leader"], verdict["rival"]
    games = format_count(verdict["num_games"], "common game")
    if not verdict["ci95"]:
        ahead, behind = verdict["games_ahead"], verdict["games_behind"]
        if behind > ahead:
            leader, rival, ahead, behind = rival, leader, behind, ahead
        lead = f"{leader} is ahead of {rival} in {ahead} of {games}, and behind in {behind}"
        if num_agents > 2:
            lead = f"Of the two leading agents, {lead}"
        return lead, "With fewer than three seeds, the data cannot tell which agent is better"
    estimate = format_estimate(verdict["probability"], verdict["ci95"], format_percent)
    if verdict["ci95"][0] <= 0.5:
        return (
            f"The data cannot tell whether {leader} or {rival} is better",
            f"The probability of improvement of {leader} is {estimate} over {games}",
        )
    evidence = f"with a probability of improvement of {estimate} over {games}"
    if num_agents == 2:
        return f"{leader} is better than {rival}, {evidence}", ""
    return (
        f"{leader} is better than the {num_agents - 1} other agents",
        f"It leads the closest, {rival}, {evidence}",
    )


def _list_scored_games(agent: AgentScoreRow, scale: ScoreScale) -> list[str]:
    return sorted(row["name"] for row in agent["games"] if row[scale.name] is not None)


def _format_aggregate(agent: AgentScoreRow, scale: ScoreScale, statistic: str) -> str:
    aggregate = agent["aggregates"][f"{scale.name}_{statistic}"]
    text = format_percent(aggregate["value"])
    if aggregate["ci95"]:
        text += f" (95% CI {' to '.join(map(format_percent, aggregate['ci95']))})"
    return text


def _get_name(agent: AgentScoreRow) -> str:
    return agent.get("full_name", agent["agent"])


def _describe_agent(agent: AgentScoreRow, scale: ScoreScale) -> tuple[str, str]:
    games = _list_scored_games(agent, scale)
    median = _format_aggregate(agent, scale, "median")
    # The name may be any word, such as that of scores.csv, so it is not the subject.
    text = f"The agent '{_get_name(agent)}' reaches {median} of the {scale.full}"
    if len(games) == 1:
        text += f" in {games[0]}, where random play is 0%"
    else:
        mean = _format_aggregate(agent, scale, "mean")
        cap = ", with each game capped at 200%" if scale.name == "saber" else ""
        text += f" in the median of {len(games)} games, and {mean} on average{cap}"
    if scale.name == "hns":
        return text, ""
    num_records = sum(bool(row["record_broken"]) for row in agent["games"])
    return text, f"It reaches {format_count(num_records, 'record') if num_records else 'no record'}"


def _describe_agents(agents: list[AgentScoreRow], scale: ScoreScale) -> tuple[str, str]:
    key = f"{scale.name}_median"
    ranked = sorted(agents, key=lambda agent: agent["aggregates"][key]["value"] or 0)
    lowest, highest = (
        f"{_format_aggregate(agent, scale, 'median')} for {agent['agent']}"
        for agent in (ranked[0], ranked[-1])
    )
    text = f"Relative to the {scale.full}, the median score ranges from {lowest} to {highest}"
    if len({agent["aggregates"][key]["value"] for agent in agents}) == 1:
        median = format_percent(ranked[0]["aggregates"][key]["value"])
        text = f"Every agent has a median score of {median} of the {scale.full}"
    if len({tuple(_list_scored_games(agent, scale)) for agent in agents}) > 1:
        return text, "The agents were scored on different games"
    return text, ""


def suggest_comparison(document: Document, run_path: Path) -> tuple[str, list[str]] | None:
    """Suggest a comparison with a published agent, if the run has played games that it has."""
    agents: list[AgentScoreRow] = document["tables"]["agents"]
    played = [row for agent in agents for row in agent["games"] if row.get("episodes")]
    if not any(row["human"] is not None for row in played):
        return None
    arguments = ["atari", "compare", str(run_path), "rainbow", "--games", "common"]
    return "compare with Rainbow", arguments


def summarize_eval_briefly(document: Document) -> Iterator[SummaryBlock]:
    """Yield the scores of all games, or of the best and worst ones."""
    agents: list[AgentScoreRow] = document["tables"]["agents"]
    scale, *other_scales = get_metric_scales(document["config"]["metric"])
    if len(agents) > 1 or other_scales:
        yield from summarize_eval(document)
        return
    yield from summarize_checkpoints(document)
    agent = agents[0]
    games = agent["games"]
    scored = [row for row in games if row[scale.name] is not None]
    if len(scored) > MAX_BRIEF_GAMES:
        half = MAX_BRIEF_GAMES // 2
        scored.sort(key=lambda row: row[scale.name] or 0)
        yield f"the {half} highest and {half} lowest of {len(scored)} games:"
        games = scored[:half] + scored[-half:]
    yield from summarize_game_scores({**agent, "games": games}, scale)
    if scored:
        yield f"{scale.title}: 0% is random play, and 100% is the {scale.full}"
    yield f"protocol: {document['protocol']['name']}"
    yield from describe_environments(document["protocol"])
