"""`mlscale atari`: train and evaluate Atari agents against human world records."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command, Invocation, TrainingReport
from mlscale.core.errors import UserError
from mlscale.core.gates.declarations import (
    ALL_METRICS,
    MetricSet,
    at_least_zero,
    prefix_names,
    read_conditions,
)
from mlscale.core.report.panels import Panel
from mlscale.core.runs.files import RunPolicy
from mlscale.rl.atari.config import (
    EVAL_PRESETS,
    AgentsConfig,
    CompareConfig,
    EvalConfig,
    GamesConfig,
    ScoreConfig,
    WatchConfig,
)
from mlscale.rl.atari.games import find_game, parse_games
from mlscale.rl.dqn.atari.config import AtariTrainConfig
from mlscale.rl.dqn.atari.presets import TRAIN_PRESETS, choose_default_preset
from mlscale.rl.dqn.atari.study.config import (
    STUDY_PRESETS,
    AtariStudyConfig,
    choose_default_study_preset,
)
from mlscale.rl.dqn.atari.study.stored import find_study_runs


def _expand_eval_checkpoints(invocation: Invocation[EvalConfig]) -> Invocation[EvalConfig]:
    """Replace each `atari study` directory in `--ckpt` with its training runs."""
    config = invocation.config
    checkpoints: list[Path] = []
    notes = list(invocation.notes)
    for path in config.ckpt:
        study = find_study_runs(path, config.agent)
        if study is None:
            checkpoints.append(path)
        else:
            checkpoints += [run for seeds in study.paths.values() for run in seeds]
            notes += study.notes
    return replace(invocation, config=replace(config, ckpt=tuple(checkpoints)), notes=tuple(notes))


def _select_watch_checkpoint(invocation: Invocation[WatchConfig]) -> Invocation[WatchConfig]:
    """Replace an `atari study` directory in `--ckpt` with the first seed of the chosen game."""
    config = invocation.config
    study = (
        find_study_runs(config.ckpt, config.agent) if config.ckpt and not config.episode else None
    )
    if study is None:
        return invocation
    agents = list(dict.fromkeys(agent for agent, _ in study.paths))
    if len(agents) > 1:
        raise UserError(
            f"{config.ckpt} has runs of several agents: {', '.join(agents)}",
            f"choose one of them, e.g. --agent {agents[0]}",
        )
    runs = {game: seeds[0] for (_, game), seeds in study.paths.items()}
    only_game = min(runs) if len(runs) == 1 else ""
    game = find_game(config.game).rom_id if config.game else only_game
    if game not in runs:
        raise UserError(
            f"{config.ckpt} contains runs for these games: {', '.join(runs)}",
            f"choose one of them, e.g. --game {min(runs)}",
        )
    note = f"{config.ckpt} is a study; using its first seed: {runs[game]}"
    return replace(invocation, config=replace(config, ckpt=runs[game]), notes=(note,))


def _get_watch_label(config: WatchConfig) -> str:
    agent = config.agent or (config.ckpt.name if config.ckpt else "")
    return f"{agent}-{config.game}"


def _list_scored_games(document: Mapping[str, Any]) -> list[str]:
    """Return the games of a score table, or each distinct set if the agents' games differ."""
    game_sets = {
        tuple(sorted(row["game"] for row in agent["games"]))
        for agent in document["tables"]["agents"]
    }
    return list(*game_sets) if len(game_sets) == 1 else sorted(map(",".join, game_sets))


def _list_protocols(document: Mapping[str, Any]) -> list[str] | None:
    """Return the protocols, modes and difficulties of the scored episodes, if any is known."""
    conditions = {
        f"{name} {value}"
        for agent in document["tables"]["agents"]
        for row in agent["games"]
        for name, value in row["episode_records"].items()
        if name in ("protocol", "mode", "difficulty")
    }
    return sorted(conditions) or None


def _identify_scored_inputs(document: Mapping[str, Any]) -> list[object]:
    origins = [row["origin"] for row in document["tables"]["agents"]]
    return [*origins, document["config"].get("file"), document["config"].get("agents")]


def _list_study_names(config: Mapping[str, Any]) -> dict[str, list[str]]:
    games = [game.rom_id for game in parse_games(config["games"])]
    if len(config["agents"]) == 1:
        return {"game": games}
    return {"game": [f"{game}/{agent}" for game in games for agent in config["agents"]]}


def _list_game_names(config: Mapping[str, Any]) -> dict[str, list[str]]:
    selection = "all" if config.get("games", "") in ("", "common") else config["games"]
    return {"game": [game.rom_id for game in parse_games(selection)]}


def _list_eval_names(config: Mapping[str, Any]) -> dict[str, list[str]]:
    """Only the runs of `--ckpt` can be several agents, whose metrics are named AGENT/METRIC."""
    return _list_game_names(config) | ({} if config.get("ckpt") else {"agent": []})


def _list_evaluated_policies(document: Mapping[str, Any]) -> list[str]:
    rows = [row for agent in document["tables"]["agents"] for row in agent["games"]]
    policies = {policy for row in rows for policy in row["policies"]}
    return sorted({policy or document["config"]["agent"] for policy in policies})


def _choose_eval_defaults(options: Mapping[str, Any]) -> dict[str, Any]:
    return {"protocol": "env"} if options.get("env") else {}


def _list_paper_files(config: Mapping[str, Any]) -> dict[str, str]:
    scale = {"hns": "hns", "saber": "saber"}.get(config["metric"], "hwrns")
    return {"LaTeX table": "games.tex", "main figure": f"figures/aggregate_scores_{scale}.pdf"}


_SCORE_FAMILIES = ("hns", "chns", "hwrns", "saber")
_SCORES = (
    *(f"{family}_{name}" for family in _SCORE_FAMILIES for name in ("mean", "median", "iqm")),
    "hwrns_clipped_mean",
    "records_broken",
    "atari57_median_predicted",
)
_OPTIMALITY_GAPS = tuple(f"{family}_gap" for family in _SCORE_FAMILIES)
_SYNONYMS = {"hwrb": "records_broken"}
_SCORING_CONDITIONS = {
    "games": _list_scored_games,
    **read_conditions("protocol", "records", "saber_clip", "ties"),
}
_EMULATOR_CONDITIONS = read_conditions(
    "protocol",
    "sticky_prob",
    "full_actions",
    "max_frames",
    "stuck_frames",
    "noop_max",
    "frame_skip",
    "stop_at_record",
)
_GAME_SCORES = ("score_{game}", "{agent}/score_{game}")
SCORE_METRICS = MetricSet(
    higher=(*_SCORES, *prefix_names("{agent}/", *_SCORES), *_GAME_SCORES),
    details=_GAME_SCORES,
    placeholders=_list_game_names,
    lower=(*_OPTIMALITY_GAPS, *prefix_names("{agent}/", *_OPTIMALITY_GAPS)),
    # Score tables do not state their protocol, and are comparable with any result.
    conditions=_SCORING_CONDITIONS | {"evaluation": (_list_protocols, "study")},
    worst_values=at_least_zero("records_broken", "{agent}/records_broken"),
    synonyms=_SYNONYMS,
    evaluated_model=_identify_scored_inputs,
    read_episodes="mlscale.rl.atari.metrics.episode_samples:read_episode_samples",
)
EVAL_METRICS = replace(
    SCORE_METRICS,
    placeholders=_list_eval_names,
    conditions=_SCORING_CONDITIONS
    | _EMULATOR_CONDITIONS
    | read_conditions("protocol", "environments"),
    evaluated_model=_list_evaluated_policies,
)
TRAIN_METRICS = MetricSet(
    higher=("mean_return", "final_return", "best_return"),
    neither=("episodes", "final_episodes"),
    conditions={
        "game": lambda document: find_game(document["protocol"]["game"]).rom_id,
        "protocol": "config.protocol",
    },
)
STUDY_METRICS = MetricSet(
    higher=("{game}",),  # With several agents, the names are GAME/AGENT.
    placeholders=_list_study_names,
    conditions={
        "games": lambda document: sorted({row["game"] for row in document["tables"]["games"]}),
        "protocol": "config.protocol",
    },
    over_seeds=ALL_METRICS,
)
WATCH_METRICS = MetricSet(
    higher=("score",),
    neither=("frames",),
    conditions={"game": "protocol.game", **_EMULATOR_CONDITIONS},
)

ATARI_GAMES_COMMAND = Command(
    name="atari.games",
    summary="List the 57 games with their random, human and world-record scores.",
    examples=("mlscale atari games",),
    config_type=GamesConfig,
    run="mlscale.rl.atari.listings:run_games",
    summarize="mlscale.rl.atari.terminal:summarize_games",
    creates_run_dir=False,
    policy=ALWAYS_RECOMPUTE,
)
ATARI_AGENTS_COMMAND = Command(
    name="atari.agents",
    summary="List the runnable agents and the published score tables.",
    examples=("mlscale atari agents",),
    config_type=AgentsConfig,
    run="mlscale.rl.atari.listings:run_agents",
    summarize="mlscale.rl.atari.terminal:summarize_agents",
    creates_run_dir=False,
    policy=ALWAYS_RECOMPUTE,
)
ATARI_SCORE_COMMAND = Command(
    name="atari.score",
    summary="Compute normalized scores from a score table or training logs.",
    examples=("mlscale atari score scores.csv --metric hwr",),
    config_type=ScoreConfig,
    run="mlscale.rl.atari.compare:run_score",
    summarize="mlscale.rl.atari.terminal:summarize_score",
    answer="mlscale.rl.atari.answer:answer_scores",
    metrics=SCORE_METRICS,
    label=lambda config: config.file.stem,
    policy=ALWAYS_RECOMPUTE,
)
ATARI_COMPARE_COMMAND = Command(
    name="atari.compare",
    summary="Compare published agents, score tables and evaluation runs.",
    examples=("mlscale atari compare rainbow muzero",),
    config_type=CompareConfig,
    run="mlscale.rl.atari.compare:run_compare",
    summarize="mlscale.rl.atari.terminal:summarize_score",
    answer="mlscale.rl.atari.answer:answer_comparison",
    list_main_files=_list_paper_files,
    metrics=SCORE_METRICS,
    label=lambda config: "-".join(config.agents),
    policy=ALWAYS_RECOMPUTE,
)
ATARI_TRAIN_COMMAND = Command(
    name="atari.train",
    summary="Train a DQN agent on one game.",
    examples=("mlscale atari train --agent dqn_mbe --game pong --out runs/pong",),
    config_type=AtariTrainConfig,
    run="mlscale.rl.dqn.atari.train:run",
    summarize="mlscale.rl.dqn.terminal:summarize_atari_train",
    answer="mlscale.rl.dqn.atari.answer:answer_train",
    metrics=TRAIN_METRICS,
    details="With --games, --agents or --seeds, this runs `mlscale atari study`.",
    presets=TRAIN_PRESETS,
    default_preset=choose_default_preset,
    label=lambda config: f"{config.agent}-{config.game}",
    report=TrainingReport(
        panels=(
            Panel("Episode return", {"return": "return"}),
            Panel("TD loss", {"loss": "loss"}),
            Panel("Episode length (agent steps)", {"length": "length"}),
            Panel("Exploration rate (epsilon)", {"epsilon": "epsilon"}),
            Panel("Novelty of exploratory actions", {"novelty": "novelty"}),
        ),
        next_commands=("mlscale atari eval --ckpt RUN", "mlscale atari watch --ckpt RUN"),
    ),
)
ATARI_STUDY_COMMAND = Command(
    name="atari.study",
    summary="Train and compare agents over several games and seeds.",
    examples=("mlscale atari study --games pong,breakout --agents dqn,dqn_mbe --seeds 3",),
    config_type=AtariStudyConfig,
    run="mlscale.rl.dqn.atari.study.run:run",
    summarize="mlscale.rl.dqn.terminal:summarize_atari_study",
    answer="mlscale.rl.dqn.atari.answer:answer_study",
    metrics=STUDY_METRICS,
    presets=STUDY_PRESETS,
    default_preset=choose_default_study_preset,
    label=lambda config: f"{'-'.join(config.agents)}-{config.games}",
    policy=RunPolicy(nested_runs=("*-s*[0-9]",), nested_study="atari.train"),
)
ATARI_EVAL_COMMAND = Command(
    name="atari.eval",
    summary="Evaluate an agent in the emulator and compute normalized scores.",
    examples=("mlscale atari eval --agent dqn_mbe --metric hwr",),
    config_type=EvalConfig,
    run="mlscale.rl.atari.evaluate:run",
    summarize="mlscale.rl.atari.terminal:summarize_eval",
    answer="mlscale.rl.atari.answer:answer_scores",
    summarize_briefly="mlscale.rl.atari.answer:summarize_eval_briefly",
    suggest_next="mlscale.rl.atari.answer:suggest_comparison",
    metrics=EVAL_METRICS,
    presets=EVAL_PRESETS,
    defaults=_choose_eval_defaults,
    label=lambda config: config.agent or config.ckpt[0].name,
    rewrite=_expand_eval_checkpoints,
)
ATARI_WATCH_COMMAND = Command(
    name="atari.watch",
    summary="Record a video of an agent playing one episode.",
    examples=("mlscale atari watch --agent dqn_mbe --game pong",),
    config_type=WatchConfig,
    run="mlscale.rl.atari.watch:run",
    summarize="mlscale.rl.dqn.terminal:summarize_watch",
    answer="mlscale.rl.dqn.atari.answer:answer_watch",
    metrics=WATCH_METRICS,
    defaults=_choose_eval_defaults,
    label=_get_watch_label,
    rewrite=_select_watch_checkpoint,
    policy=ALWAYS_RECOMPUTE,
)

GROUP_COMMANDS = (
    ATARI_GAMES_COMMAND,
    ATARI_AGENTS_COMMAND,
    ATARI_SCORE_COMMAND,
    ATARI_COMPARE_COMMAND,
    ATARI_TRAIN_COMMAND,
    ATARI_STUDY_COMMAND,
    ATARI_EVAL_COMMAND,
    ATARI_WATCH_COMMAND,
)
