"""`mlscale atari train`: trains one agent on one game, with checkpoints for exact resumption."""

from __future__ import annotations

import contextlib
import dataclasses
import statistics
from collections.abc import Iterator, Mapping

from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_compact
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.resources.devices import (
    DeviceSupport,
    choose_device,
    describe_compute_setup,
    resolve_dtype,
    set_torch_threads,
)
from mlscale.core.resources.limits import count_usable_cpus
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.runs.results import Metric, Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.system.shell import format_shell_command
from mlscale.core.training.precision import allow_tf32
from mlscale.rl.atari.emulator_build import record_build
from mlscale.rl.atari.games import parse_games
from mlscale.rl.dqn.atari.components import make_pqn_components, make_replay_components
from mlscale.rl.dqn.atari.config import FRAME_SKIP, AtariTrainConfig
from mlscale.rl.dqn.atari.memory import estimate_training
from mlscale.rl.dqn.atari.presets import note_atari100k_deviation
from mlscale.rl.dqn.atari.returns import select_final_episodes
from mlscale.rl.dqn.training.episodes import compute_episode_metrics
from mlscale.rl.dqn.training.loop import EpisodeTrainer, TrainingBudget, train_agent
from mlscale.rl.dqn.training.pqn_trainer import PqnTrainer
from mlscale.rl.dqn.training.trainer import DqnTrainer

REPORTED_METRICS = ("episodes", "mean_return", "final_return", "best_return")
LONG_EPISODE_RATIO = 3
"""Ratio of the lengths of unfinished and finished episodes above which the returns get a note."""


def run(config: AtariTrainConfig, run: Run, *, shares_cores: bool = False) -> Result:
    """Train for `config.frames` emulator frames, resuming from the latest checkpoint if any.

    On CUDA, PQN's emulators use all cores by default, unless the run `shares_cores` with others.

    Raises:
        UserError: The game or device is unknown, or the replay buffer does not fit in memory.
        WorkFailed: A loss became NaN or infinite. Earlier checkpoints are kept.
    """
    games = parse_games(config.game)
    if len(games) != 1:
        study = format_shell_command(["mlscale", "atari", "study", "--games", config.game])
        raise UserError(
            f"--game must be a single game, but {config.game!r} selects {len(games)}",
            f"choose one, e.g. --game {games[0].rom_id}, or train on all of them with: {study}",
        )
    config = dataclasses.replace(config, game=games[0].rom_id)  # normalizes Pong and ALE/Pong-v5

    support = DeviceSupport(mps=bool(config.device))
    run.device = choose_device(config.device or "auto", support=support).device
    check_sizes(config, lambda sizes: estimate_training(sizes, [config.agent], run.device))
    set_torch_threads(config.threads)
    run.reporter.note(describe_compute_setup(resolve_dtype(config.dtype, run.device), run.device))
    run.store_choices(device=run.device)
    note_atari100k_deviation(config, run)
    keep_freed_memory()
    fastest_dtype = resolve_dtype("auto", run.device)
    if config.dtype == "bfloat16" != fastest_dtype:
        run.note(
            "no native bfloat16 support was detected on this device; emulating it can be many "
            "times slower"
        )

    def report(done: int, total: int) -> None:
        run.reporter.progress(done, total, "replaying the checkpoint's actions")

    trainer: EpisodeTrainer
    if config.learner == "parallel":
        fills_cores = run.device.startswith("cuda") and config.threads == 1 and not shares_cores
        num_processes = count_usable_cpus() if fills_cores else config.threads
        trainer = PqnTrainer(config, make_pqn_components(config, run.device, num_processes))
    else:
        components = make_replay_components(config, run.device, report)
        trainer = DqnTrainer(config, config.agent, components)

    budget = make_training_budget(config)
    record_build(run)

    def make_result(status: RunStatus) -> Result:
        note_unfinished_episodes(run, trainer.step, config.num_envs)
        trained: dict[str, object] = {**budget.describe(trainer.step, config.frames)}
        if isinstance(trainer, DqnTrainer) and (why := trainer.value_range.describe_divergence()):
            run.note(WarningNote(why))
            trained["divergence"] = why
        return build_result(config, run, status, trained)

    with limit_training_threads(config.threads), allow_tf32(run.device):
        return train_agent(trainer, budget, run, make_result)


@contextlib.contextmanager
def limit_training_threads(num_threads: int) -> Iterator[None]:
    """Limit OpenMP to `num_threads`, and a BLAS library with its own thread pool to one thread.

    NumPy's OpenBLAS threads busy-wait after each call. If they occupy the cores, every parallel
    operation of PyTorch waits for the scheduler, which makes inference several times slower.
    """
    from threadpoolctl import ThreadpoolController

    libraries = ThreadpoolController()
    with (
        libraries.limit(limits=num_threads),
        libraries.select(threading_layer="pthreads").limit(limits=1),
    ):
        yield


def make_training_budget(config: AtariTrainConfig) -> TrainingBudget:
    """Create the training budget of an Atari run, reported in emulator frames."""
    return TrainingBudget(
        steps=config.steps,
        checkpoint_every_steps=config.checkpoint_every_frames // FRAME_SKIP,
        unit="frames",
        per_step=FRAME_SKIP,
        steps_at_once=config.steps_at_once,
    )


def note_unfinished_episodes(run: Run, num_steps: int, num_envs: int) -> None:
    """Add a note if the unfinished episodes are much longer than those in `final_return`.

    On Atlantis, `dqn_mbe` rarely loses once an episode is long. The finished episodes are then the
    early losses, which are about a tenth as long as the unfinished ones.
    """
    lengths = [record["length"] for record in run.records]
    if not lengths:
        return
    final_lengths = [record["length"] for record in select_final_episodes(run.records)]
    finished_frames = FRAME_SKIP * statistics.fmean(final_lengths)
    unfinished_frames = FRAME_SKIP * (num_steps - sum(lengths)) / num_envs
    if unfinished_frames > LONG_EPISODE_RATIO * finished_frames:
        run.note(
            "the returns omit the unfinished episodes, which average about "
            f"{format_compact(unfinished_frames)} frames, compared with "
            f"{format_compact(finished_frames)} for the last finished ones; measure the final "
            "policy with mlscale atari eval"
        )


def build_result(
    config: AtariTrainConfig, run: Run, status: RunStatus, trained: Mapping[str, object]
) -> Result:
    """Build the result from the logged episodes; `trained` has further protocol entries."""
    metrics = compute_episode_metrics(run.records, REPORTED_METRICS)
    if returns := [record["return"] for record in select_final_episodes(run.records)]:
        metrics["final_return"] = Metric(statistics.fmean(returns), metrics["final_return"].unit, 1)
        metrics["final_episodes"] = Metric(len(returns), "episodes", 1)
    return Result(
        study=run.study,
        metrics=metrics,
        protocol={
            "game": config.game,
            **trained,
            "conditions": config.protocol,
            "dtype": resolve_dtype(config.dtype, run.device),
            "returns": "game score of training episodes, including exploratory actions",
        },
        status=status,
    )
