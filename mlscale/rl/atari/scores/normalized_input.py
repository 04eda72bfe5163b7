"""Detect normalized scores, and convert those of `--human-normalized` input to raw scores.

    game,score
    alien,0.9      random play scores 228
    qbert,1.1      random play scores 164

No policy that scores at all stays this far below random play, so the user is asked.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from statistics import fmean, median

from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import WarningNote
from mlscale.rl.atari.games import find_game, get_benchmark_games
from mlscale.rl.atari.records import ReferenceScores, load_builtin_reference
from mlscale.rl.atari.scores.pooling import ScoredRun, assign_runs
from mlscale.rl.atari.scores.vocabulary import NORMALIZED_SCORE_PATTERN

MAX_PLAUSIBLE_MEDIAN = 25.0
"""A higher median is more likely a percentage than a multiple of the human score."""
MIN_GAMES_FOR_MEDIAN = 5
"""In a single game, such as Video Pinball, an agent can score far higher multiples."""
MIN_GAMES_FOR_PERCENTAGES = 8
"""Only this many games reveal percentages, which unlike ratios may be whole numbers."""
NORMALIZED_HINT = (
    "pass --human-normalized if the human scores 1 (divide percentages by 100 first), or "
    "--no-human-normalized if they are raw scores; if they are another quantity, such as clipped "
    "rewards, choose the scores with --score-column"
)


def ask_if_normalized(runs: Sequence[ScoredRun]) -> None:
    """Check runs whose scores are about to be used as raw scores.

    Raises:
        UserError: Their name or their values suggest that they are normalized.
    """
    runs = [run for run in runs if not run.source.is_evaluation]
    for run in runs:
        if NORMALIZED_SCORE_PATTERN.fullmatch(run.score_name):
            raise UserError(f"{run.file}: {run.score_name} looks normalized", NORMALIZED_HINT)
    for agent, by_game in assign_runs(runs, []).items():
        scores = {
            get_benchmark_games()[game].rom_id: fmean(run.totals[-1].mean for run in seeds)
            for game, seeds in by_game.items()
        }
        finals = (run.totals[-1].mean for seeds in by_game.values() for run in seeds)
        may_be_normalized = len(scores) >= MIN_GAMES_FOR_PERCENTAGES or any(x % 1 for x in finals)
        if may_be_normalized and (game := detect_normalized_scores(scores)):
            raise UserError(
                f"the scores of {agent} look normalized: {scores[game]:.4g} in "
                f"{find_game(game).display_name}, where random play scores "
                f"{load_builtin_reference().random[game]:,.0f}",
                NORMALIZED_HINT,
            )


def detect_normalized_scores(scores: Mapping[str, float]) -> str | None:
    """Return an example game (ROM ID) if an agent's scores look normalized, or else None.

    Only games whose random score is in the hundreds are informative. Among the published agents,
    only one scores below half of the random score, in one such game. Normalized ratios fall below
    1/20 of the random score in most games, and percentages below half of it in many. Zero scores
    are ignored because weak policies produce them.
    """
    random = load_builtin_reference().random
    fractions = {
        game: abs(score) / random[game]
        for game, score in scores.items()
        if score and random[game] >= 100
    }
    num_ratios = sum(fraction < 1 / 20 for fraction in fractions.values())
    num_percentages = sum(fraction < 1 / 2 for fraction in fractions.values())
    are_percentages = (
        len(fractions) >= MIN_GAMES_FOR_PERCENTAGES and num_percentages > len(fractions) / 5
    )
    if num_ratios > len(fractions) / 4 or are_percentages:
        return min(fractions, key=fractions.__getitem__)
    return None


def restore_raw_scores(
    runs: Sequence[ScoredRun], reference: ReferenceScores, notes: list[str]
) -> list[ScoredRun]:
    """Undo the human normalization of all runs, except for those that mlscale has evaluated.

    Raises:
        UserError: The scores of many games are too high to be ratios.
    """
    normalized = [run for run in runs if not run.source.is_evaluation]
    if not normalized:
        notes.append("--human-normalized is ignored for `atari eval` runs, whose scores are raw")
        return list(runs)
    notes.append(
        "raw scores and world record metrics are derived from the human-normalized scores, which "
        "assumes the random and human scores of `mlscale atari games`"
    )
    if (ratio := median(run.totals[-1].mean for run in normalized)) > MAX_PLAUSIBLE_MEDIAN:
        message = (
            f"the median score is {ratio:,.4g} times the human's; --human-normalized expects "
            "ratios, in which the human scores 1"
        )
        if len({run.game for run in normalized}) >= MIN_GAMES_FOR_MEDIAN:
            hint = "divide percentages by 100, or pass --no-human-normalized for raw scores"
            raise UserError(message, hint)
        notes.append(WarningNote(f"{message}, not percentages or raw scores"))
    return [run if run.source.is_evaluation else _restore_run(run, reference) for run in runs]


def _restore_run(run: ScoredRun, reference: ReferenceScores) -> ScoredRun:
    game = get_benchmark_games()[run.game].rom_id
    random, human = reference.random[game], reference.human[game]
    means = random + run.step_means.means * (human - random)
    totals = dataclasses.replace(run.step_means, means=means)
    return dataclasses.replace(run, totals=totals)
