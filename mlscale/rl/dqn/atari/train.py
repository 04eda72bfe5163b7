"""`mlscale atari train`: trains one agent on one game, with checkpoints to resume from exactly."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.devices import choice_in_words, resolve_device, resolve_number_format, use_threads
from mlscale.core.errors import UserError
from mlscale.core.results import Result
from mlscale.core.safe_text import command_line
from mlscale.rl.atari.emulator_build import record_build
from mlscale.rl.atari.games import parse_games
from mlscale.rl.dqn.atari.config import FRAME_SKIP
from mlscale.rl.dqn.atari.parts import atari_parts, parallel_parts
from mlscale.rl.dqn.atari.presets import note_benchmark
from mlscale.rl.dqn.replay.memory import note_scarce_memory
from mlscale.rl.dqn.training.episodes import metrics_of
from mlscale.rl.dqn.training.loop import Budget, train
from mlscale.rl.dqn.training.parallel import ParallelTrainer
from mlscale.rl.dqn.training.trainer import Trainer

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.rl.dqn.atari.config import AtariTrainConfig
    from mlscale.rl.dqn.training.loop import EpisodeTrainer

REPORTED = ("episodes", "mean_return", "final_return", "best_return")


def run(config: AtariTrainConfig, run: Run) -> Result:
    """Train for `config.frames` emulator frames, from the last checkpoint where there is one.

    Raises:
        UserError: There is no such game, or no such device here, or the replay is too large.
        WorkFailed: A loss became NaN or infinite; the checkpoints before it are kept.
    """
    from threadpoolctl import threadpool_limits

    games = parse_games(config.game)
    if len(games) != 1:
        study = command_line(["mlscale", "atari", "study", "--games", config.game])
        raise UserError(
            "one game is trained on at a time",
            f"for example --game {games[0].rom_id}; on all of them: {study}",
        )
    config = dataclasses.replace(config, game=games[0].rom_id)  # from Pong or ALE/Pong-v5, too
    note_benchmark(config, run)

    # Threads, device and number format
    use_threads(config.threads)
    keep_freed_memory()
    run.device = resolve_device(config.device)
    quickest = resolve_number_format("auto", run.device)
    if config.number_format == "bfloat16" != quickest:
        run.note("no bfloat16 instructions are known here, and emulating them is many times slower")

    def report(done: int, total: int) -> None:
        run.reporter.progress(done, total, "playing the checkpoint's actions again")

    # The training run, from its parts
    trainer: EpisodeTrainer
    if config.learner == "parallel":
        trainer = ParallelTrainer(config, parallel_parts(config, run.device))
    else:
        parts = atari_parts(config, run.device, report)
        note_scarce_memory(parts.experience.memory, config.steps, run)
        trainer = Trainer(config, config.agent, parts)

    # Train it, from the last checkpoint where there is one
    number_format = resolve_number_format(config.number_format, run.device)
    run.reporter.note(choice_in_words(number_format, run.device))
    budget = budget_of(config)
    record_build(run)

    def result(status: Status) -> Result:
        return result_of(config, run, status, budget.describe(trainer.step, config.frames))

    with threadpool_limits(config.threads):  # NumPy's own threads
        return train(trainer, budget, run, result)


def budget_of(config: AtariTrainConfig) -> Budget:
    """Return how long training is."""
    return Budget(
        steps=config.steps,
        checkpoint_every_steps=config.checkpoint_every_frames // FRAME_SKIP,
        unit="frames",
        per_step=FRAME_SKIP,
        steps_at_once=config.steps_at_once,
    )


def result_of(
    config: AtariTrainConfig, run: Run, status: Status, trained: Mapping[str, int]
) -> Result:
    """Return the result of the episodes recorded, `trained` saying how long training was."""
    return Result(
        study=run.study,
        metrics=metrics_of(run.records, REPORTED),
        protocol={
            "game": config.game,
            **trained,
            "conditions": config.protocol,
            "number_format": resolve_number_format(config.number_format, run.device),
            "returns": "game points of training episodes, exploratory actions included",
        },
        status=status,
    )
