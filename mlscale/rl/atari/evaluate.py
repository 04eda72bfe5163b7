"""The `mlscale atari eval` command: run episodes on the emulator and score them.

An interrupted evaluation resumes after its last recorded episode and gives the same result as an
uninterrupted one.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from mlscale.core.engine.factory import make_engine
from mlscale.core.engine.jobs import JobEngine
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.resources.devices import DeviceSupport, describe_device
from mlscale.core.resources.limits import get_default_num_workers
from mlscale.core.resources.size_checks import check_sizes, fit_sweep
from mlscale.core.runs.reporter import DetailNote
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.grid import JobGrid, run_grid
from mlscale.rl.atari.agents.base import AgentEntry, PolicyOutputError
from mlscale.rl.atari.agents.checkpoint_directory import (
    is_checkpoint_directory,
    load_checkpoint_directory,
)
from mlscale.rl.atari.agents.files import SB3_SUFFIX, WEIGHTS_SUFFIXES, find_file_format
from mlscale.rl.atari.agents.registry import check_games_supported, choose_observation, find_agent
from mlscale.rl.atari.config import DEFAULT_NUM_ENVS, EvalConfig
from mlscale.rl.atari.emulator_build import record_build
from mlscale.rl.atari.evaluated_weights import (
    check_weights_unchanged,
    get_policy_id,
    read_recorded_policies,
    save_weights_metadata,
)
from mlscale.rl.atari.evaluation_progress import EvaluationProgress
from mlscale.rl.atari.evaluation_scores import (
    collect_agent,
    collect_training_runs,
    index_episodes,
    score_evaluation,
)
from mlscale.rl.atari.games import find_game, get_benchmark_games, is_benchmark_game, parse_games
from mlscale.rl.atari.metrics.published_baselines import (
    load_published_runs,
    score_published_baselines,
)
from mlscale.rl.atari.observations import ObservationSpec
from mlscale.rl.atari.play.fire import resolve_fire_reset
from mlscale.rl.atari.play.inline_emulator import supports_inline
from mlscale.rl.atari.play.jobs import (
    ENV_JOB_FUNCTION,
    EVAL_JOB_FUNCTION,
    THREADS_PER_WORKER,
    check_observation_unchanged,
    estimate_eval_job,
    estimate_records,
    get_recorded_observation,
    make_eval_jobs,
    resolve_protocol,
)
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS
from mlscale.rl.atari.play.score_cap import resolve_max_scores
from mlscale.rl.atari.play.shards import shard_cpu_jobs
from mlscale.rl.atari.play.startup import (
    get_worker_modules,
    import_torch_in_parallel,
    may_have_gpu,
    with_report_imports,
)
from mlscale.rl.atari.published import find_published_agent, is_published_agent
from mlscale.rl.atari.records import ReferenceScores, resolve_reference_scores
from mlscale.rl.atari.results import PROTOCOL_MISMATCH_NOTE, build_scoring_result
from mlscale.rl.atari.scores.names import find_game_in_path
from mlscale.rl.atari.stored_scores import describe_default_games, describe_long_episodes
from mlscale.rl.atari.training_runs import (
    TrainingRun,
    add_policy,
    has_several_runs_per_game,
    is_in_study,
    load_training_runs,
    make_training_run_jobs,
)


def run(config: EvalConfig, run: Run) -> Result:
    """Run all evaluation episodes that are not yet recorded, then score the agent.

    Raises:
        UserError: The agent, game or record list is unknown, or the run directory is corrupt.
        WorkFailed: A job failed. `partial` holds the result of the completed jobs, unless the
            policy returned non-finite values or invalid actions.
    """
    reference = resolve_reference_scores(config.records)
    is_directory = is_checkpoint_directory(config)
    if is_published_agent(config.agent) and not (config.ckpt or config.env or is_directory):
        return _score_published(config, run, reference)

    # Resolve the agent and its games. A resumed evaluation must use the same weights.
    with import_torch_in_parallel() if config.engine == "local" else contextlib.nullcontext():
        entry, training_runs = _load_agents(config, run, is_directory=is_directory)
    observation = choose_observation(entry, config.observation)
    if entry.observation:  # otherwise the workers check the agent instance's declaration
        check_observation_unchanged(get_recorded_observation(run.records), observation)
    games = _choose_games(config, entry.default_games or entry.games) or _infer_games_from_filename(
        config.agent, run
    )
    check_games_supported(games, entry.games, entry.name, entry.other_games)
    training_runs = [trained for trained in training_runs if trained.game in games]
    weights = {game: entry.weights[game] for game in games if game in entry.weights}
    # A study's training runs continue when it gets more frames. Their episodes name the weights,
    # so that those of earlier weights are not counted.
    may_grow = bool(config.ckpt and weights) and all(map(is_in_study, config.ckpt))
    if not may_grow:
        check_weights_unchanged(run, weights)

    # One job per game and seed
    engine = _fit_engine(config, run, entry, observation, len(training_runs or games))
    fire = resolve_fire_reset(config.fire, entry, games, run)
    grid = _make_grid(
        config, run, reference, entry, games, training_runs, fire=fire, may_grow=may_grow
    )
    num_finished = sum(
        len(index_episodes(records, config)) for records in grid.group_records(run).values()
    )
    _add_agent_notes(config, run, entry, games)
    _add_protocol_notes(config, run, num_finished)

    # Run the remaining episodes
    progress = EvaluationProgress(run, num_finished, len(grid.jobs) * config.episodes)

    def begin() -> None:
        save_weights_metadata(run, weights)
        record_build(run, is_remote=config.engine == "ray")

    writes_report = config.report and run.path is not None
    take = with_report_imports(progress.update) if writes_report else progress.update
    grid_result = run_grid(run, grid, shard_cpu_jobs(engine), take=take, begin=begin)

    # Score both new and previously recorded episodes
    protocol = _describe_protocol(config, run, entry, training_runs, fire=fire)
    protocol |= {"weights": weights} if weights else {}
    invalid = [item for item in grid_result.failures if isinstance(item.error, PolicyOutputError)]
    if invalid:  # scoring the other jobs would keep only the episodes in which the policy worked
        others = [item for item in grid_result.failures if item not in invalid]
        return dataclasses.replace(grid_result, failures=invalid + others).raise_on_failure(
            Result(study=run.study, protocol=protocol, status="failed")
        )
    if training_runs:
        agents = collect_training_runs(config, run, grid, training_runs, protocol)
    else:
        agents = collect_agent(config, run, grid, reference, entry, protocol)
    return grid_result.raise_on_failure(
        score_evaluation(config, run, agents, reference, protocol, grid_result.status)
    )


def _load_agents(
    config: EvalConfig, run: Run, *, is_directory: bool
) -> tuple[AgentEntry, list[TrainingRun]]:
    """Return the agent's entry, and the runs of `--ckpt` if a game or an agent has several."""
    if is_directory:
        return load_checkpoint_directory(config, run, functools.partial(_find_entry, config)), []
    if has_several_runs_per_game(config.ckpt):
        return load_training_runs(config)
    return _find_entry(config, config.agent), []


def _fit_engine(
    config: EvalConfig,
    run: Run,
    entry: AgentEntry,
    observation: ObservationSpec,
    jobs_per_seed: int,
) -> JobEngine:
    """Create the engine, with no more workers than fit in memory."""
    is_inline = bool(config.env) or supports_inline(observation)
    engine = _make_eval_engine(config, entry, is_inline=is_inline)
    run.reporter.note(describe_device("float32", engine.device or "cpu"))
    check_sizes(config, lambda sizes: estimate_records(sizes, jobs_per_seed))
    estimate = functools.partial(estimate_eval_job, observation=observation)
    return fit_sweep(config, run, engine, estimate, jobs_per_seed=jobs_per_seed)


def _make_grid(
    config: EvalConfig,
    run: Run,
    reference: ReferenceScores,
    entry: AgentEntry,
    games: Sequence[str],
    training_runs: Sequence[TrainingRun],
    *,
    fire: bool,
    may_grow: bool,
) -> JobGrid:
    """Create one job per evaluation seed and game, or per evaluation seed and training run."""
    make_jobs = functools.partial(
        make_eval_jobs,
        config,
        policy_files=entry.policy_files,
        checkpoint_series=entry.checkpoint_series,
        fire=fire,
        recorded_observation=get_recorded_observation(run.records),
        max_scores=resolve_max_scores(config, games, reference, run),
    )
    if training_runs:
        jobs = make_training_run_jobs(training_runs, make_jobs)
        recorded_policies = read_recorded_policies(run)
    elif may_grow:
        jobs = [
            add_policy(job, get_policy_id(entry.weights[job.payload["game"]]["sha256"]))
            for job in make_jobs(games, entry.checkpoints)
        ]
        recorded_policies = read_recorded_policies(run)
    else:
        jobs = make_jobs(games, entry.checkpoints)
        recorded_policies = {}
    return JobGrid(
        work=ENV_JOB_FUNCTION if config.env else EVAL_JOB_FUNCTION,
        jobs=jobs,
        get_job_key=functools.partial(_get_job_key, recorded_policies),
        is_done=lambda _, records: len(index_episodes(records, config)) == config.episodes,
        job_label="jobs",
    )


def _find_entry(config: EvalConfig, agent: str) -> AgentEntry:
    if config.env:
        from mlscale.rl.atari.user_env.evaluation import find_env_agent  # imports Gymnasium

        return find_env_agent(config, agent)
    return find_agent(
        agent,
        trust=config.trust,
        checkpoints=config.ckpt,
        deterministic=config.deterministic,
        observation=config.observation,
    )


def _describe_protocol(
    config: EvalConfig,
    run: Run,
    entry: AgentEntry,
    training_runs: Sequence[TrainingRun],
    *,
    fire: bool,
) -> dict[str, Any]:
    """Return the conditions of the episodes, for the result's `protocol`."""
    if config.env:
        from mlscale.rl.atari.user_env.evaluation import describe_env_protocol

        protocol = describe_env_protocol(config, run)
    else:
        protocol = dataclasses.asdict(resolve_protocol(config, fire=fire))
        if used_observation := get_recorded_observation(run.records):
            protocol["observation"] = used_observation
    protocol |= {"stop_at_record": config.stop_at_record} if config.stop_at_record else {}
    protocol |= {"choice": entry.choice} if entry.choice else {}
    if training_runs:
        protocol["training_runs"] = [trained.describe() for trained in training_runs]
    if entry.policy_files:
        protocol["policy_files"] = [
            f"{game}/{seed}: {path.as_posix()}"
            for game, paths in entry.policy_files.items()
            for seed, path in paths.items()
        ]
    return protocol


def _make_eval_engine(
    config: EvalConfig, entry: AgentEntry, *, is_inline: bool = False
) -> JobEngine:
    """Create the engine, skipping device detection if the agent has no use for a GPU.

    `is_inline` is whether the emulators can run on the agent's thread, with one worker per core.

    Raises:
        UserError: The requested device is not available.
    """
    is_local = config.engine == "local"
    may_use_gpu = entry.uses_torch and not entry.prefers_cpu and (not is_local or may_have_gpu())
    make = functools.partial(
        make_engine,
        config.engine,
        device=config.device,
        support=DeviceSupport(prefers_cpu=not may_use_gpu),
        threads_per_worker=THREADS_PER_WORKER,
        heartbeat_timeout_s=config.timeout,
        preload=get_worker_modules(uses_torch=entry.uses_torch),
    )
    engine = make(num_workers=config.workers)
    if engine.device == "cpu" and is_local and is_inline:
        return make(num_workers=config.workers, threads_per_worker=1)
    if engine.device == "mps" and not config.workers and not engine.is_remote:
        # Emulation is the bottleneck, and an MPS process has no costly context as a CUDA one does.
        return make(num_workers=get_default_num_workers(THREADS_PER_WORKER))
    return engine


def _choose_games(config: EvalConfig, covered: Sequence[str] | None) -> list[str]:
    """Return the games in `--games`, or else the agent's games. Empty if neither restricts them."""
    if config.games:
        return [game.rom_id for game in parse_games(config.games)]
    return list(covered or ())


def _infer_games_from_filename(agent: str, run: Run) -> list[str]:
    """Return the game in a policy's file name, or all 57 games if there is none."""
    if find_file_format(Path(agent)) in WEIGHTS_SUFFIXES:
        game_name = find_game_in_path(agent)
        if game_name is not None and is_benchmark_game(game_name):
            game = find_game(game_name)
            run.note(f"inferred {game.display_name} from the file name; use --games to override")
            return [game.rom_id]
    return [game.rom_id for game in get_benchmark_games()]


def _get_job_key(policies: Mapping[str, str], record: Mapping[str, Any]) -> str:
    """Return the job key of an episode record: `game/seed`, then any step or policy.

    `policies` gives a policy, by game, to the records that were played with one run per game.

    Raises:
        KeyError: The record is not a valid episode record.
    """
    counts = [record.get(name) for name in ("seed", "episode", "score", "frames")]
    if (
        not all(type(count) is int for count in counts)  # isinstance would accept bool
        or not all(isinstance(record.get(name), str) for name in ("game", "end"))
        or record["episode"] < 0
    ):
        raise KeyError("episode")
    key = f"{record['game']}/{record['seed']}"
    suffix = record.get("step", record.get("policy", policies.get(record["game"])))
    return key if suffix is None else f"{key}/{suffix}"


def _add_agent_notes(config: EvalConfig, run: Run, entry: AgentEntry, games: Sequence[str]) -> None:
    if entry.note:
        run.note(entry.note)
    names_v5 = config.protocol == "v5" or "-v5" in config.games or "-v5" in config.agent
    if config.agent.endswith(SB3_SUFFIX) and entry.fire and names_v5 and not config.frame_skip:
        run.note(
            "an action lasts 4 frames; if training used make_atari_env on a v5 environment without "
            "frameskip=1, both skipped frames, so add --frame-skip 16"
        )
    if entry.default_games_note and not config.games:
        run.note(DetailNote(entry.default_games_note))
    if entry.stored_scores and entry.default_games and not config.games:
        run.note(describe_default_games(entry))
    has_episode_limit = config.stop_at_record is not None or config.max_frames is not None
    if not has_episode_limit and (note := describe_long_episodes(entry, games, config.protocol)):
        run.note(note)


def _add_protocol_notes(config: EvalConfig, run: Run, num_finished: int) -> None:
    if num_finished:
        episodes = format_count(num_finished, "episode that is", "episodes that are")
        run.note(f"skipping {episodes} already complete")
    if config.env and config.num_envs != DEFAULT_NUM_ENVS:
        run.note("--num-envs is ignored with --env, whose episodes run in parallel with --workers")
    protocol = EVAL_PROTOCOLS.get(config.protocol)
    required = protocol.reported_episodes if protocol else None
    if required is not None and config.episodes * config.seeds < required:
        run.note(
            f"episodes per game and seed: {config.episodes}; the {config.protocol} protocol "
            f"specifies {required} (--episodes {required})"
        )
    if config.max_frames is not None:
        run.note(f"episodes are truncated at {config.max_frames} frames, overriding the protocol")


def _score_published(config: EvalConfig, run: Run, reference: ReferenceScores) -> Result:
    """Score a published agent from its built-in score table, without running episodes."""
    published = find_published_agent(config.agent)
    options = {
        "--observation": config.observation,
        "--stop-at-record": config.stop_at_record,
        "--frame-skip": config.frame_skip,
    }
    if flag := next((flag for flag, value in options.items() if value), None):
        raise UserError(
            f"{flag} does not apply to {published.display_name}, which is a score table",
            f"omit {flag}",
        )
    runs = load_published_runs(published)
    chosen = _choose_games(config, list(runs.scores))
    check_games_supported(chosen, list(runs.scores), config.agent)
    run.note(f"using the published scores of {published.display_name}; no episodes were run")
    run.note(PROTOCOL_MISMATCH_NOTE)
    return build_scoring_result(
        run,
        [dataclasses.replace(runs, episodes={game: runs.episodes[game] for game in chosen})],
        config,
        reference,
        title=published.display_name,
        protocol={"name": "published", "described": published.protocol},
        baselines=score_published_baselines(chosen, config, reference, skip=published),
    )
