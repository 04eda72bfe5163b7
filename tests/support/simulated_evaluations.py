"""Results of `atari eval` and `batch train` with simulated noise, for baseline checks."""

from pathlib import Path

import numpy as np

from mlscale.commands.atari import EVAL_METRICS
from mlscale.commands.baseline_check import BaselineCheck
from mlscale.commands.check_config import CheckConfig
from mlscale.core.runs.results import Result, build_result_document
from mlscale.core.runs.run import Run
from mlscale.rl.atari.config import ScoringOptions
from mlscale.rl.atari.episode_record import EpisodeRecord
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.scoring import (
    build_agent_row,
    collect_aggregate_metrics,
    describe_scoring_options,
)
from mlscale.rl.atari.records import resolve_reference_scores

OPTIONS = ScoringOptions(resamples=100)
REFERENCE = resolve_reference_scores(OPTIONS.records)


def make_document(result, seed=0, **config):
    return build_result_document(
        result,
        seed=seed,
        config={"seed": seed, **config},
        artifacts=[],
        elapsed_s=0,
        environment={},
    )


def make_evaluation(episodes, seed=0, policy="same"):
    """Score the (seeds, episodes) or (episodes,) raw scores of each game, as `atari eval` does."""
    by_seed = {game: np.atleast_2d(scores).astype(float) for game, scores in episodes.items()}
    records = {
        game: [
            [EpisodeRecord(game=game, score=x, episode=k, policy=policy) for k, x in enumerate(run)]
            for run in scores.tolist()
        ]
        for game, scores in by_seed.items()
    }
    agent = build_agent_row(
        AgentRuns(agent="mine", episodes=records, origin=""), OPTIONS, REFERENCE
    )
    tables = {"agents": [agent]}
    protocol = describe_scoring_options(OPTIONS, REFERENCE)
    metrics = collect_aggregate_metrics(tables)
    result = Result(study="atari.eval", metrics=metrics, tables=tables, protocol=protocol)
    return make_document(result, seed, agent="mine")


def check_with_noise(document, baselines, metric_set=EVAL_METRICS, only=()):
    """Return the gates of `--tolerance noise` by metric."""
    config = CheckConfig(run=Path("run"), tolerance="noise", only=only)
    by_path = {str(number): baseline for number, baseline in enumerate(baselines)}
    check = BaselineCheck(metric_set, document, by_path, config, Run("runs.check", config))
    return {gate["metric"]: gate for gate in check.evaluate_gates()}


def has_failure(gates):
    return not all(gate["passed"] for gate in gates.values())
