"""`mlscale atari eval`: plays real episodes and scores them.

An interrupted evaluation resumes after its last finished episode, and its result is that of an
unbroken one.
"""

from __future__ import annotations

import dataclasses
import json
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.devices import devices_for_jobs, resolve_device
from mlscale.core.engine.jobs import Progressed, Record, Recorded
from mlscale.core.engine.make import make_engine
from mlscale.core.errors import UserError
from mlscale.core.files import to_json
from mlscale.core.grid import Grid, run_grid
from mlscale.core.report.exports import Table, to_csv
from mlscale.core.results import Result
from mlscale.rl.atari.agents.registry import CLEANRL, SB3, check_covered, find_agent
from mlscale.rl.atari.compare import runs_of_published
from mlscale.rl.atari.emulator_build import record_build
from mlscale.rl.atari.games import all_games, find_game, is_game, parse_games
from mlscale.rl.atari.measures.scoring import ONE_TRAINING, AgentRuns, conventions
from mlscale.rl.atari.play.fire import resolve_fire
from mlscale.rl.atari.play.jobs import THREADS_PER_WORKER, WORK, make_jobs, resolve_protocol
from mlscale.rl.atari.play.protocols import PROTOCOLS
from mlscale.rl.atari.published import find_published, is_published
from mlscale.rl.atari.records import find_reference
from mlscale.rl.atari.results import UNEQUAL_PROTOCOLS, outcome
from mlscale.rl.atari.scores.names import game_of_file

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.engine.jobs import Event
    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.rl.atari.agents.base import AgentEntry
    from mlscale.rl.atari.config import EvalConfig
    from mlscale.rl.atari.records import Reference

    Weights = Mapping[str, Mapping[str, Any]]

EPISODE_COLUMNS = ("game", "seed", "episode", "score")
WEIGHTS_FILE = "weights.json"


def run(config: EvalConfig, run: Run) -> Result:
    """Play the episodes that are missing and score all of them.

    Raises:
        UserError: Unknown agent, game or record list, or a damaged run directory.
        WorkFailed: A job failed; `partial` holds the result of those that did not.
    """
    reference = find_reference(config.records)
    if is_published(config.agent) and not config.ckpt:
        return _score_published(config, run, reference)

    # The agent and its games; a resumed evaluation keeps its weights
    config = _as_begun(config, run)
    entry = find_agent(
        config.agent,
        trust=config.trust,
        checkpoints=config.ckpt,
        deterministic=config.deterministic,
    )
    games = _choose_games(config, entry.games) or _named_game(config.agent, run)
    check_covered(games, entry.games, entry.name, entry.other_games)
    weights = {game: entry.weights[game] for game in games if game in entry.weights}
    check_weights(run, weights)

    # One job per game and seed
    run.device = _device(config.device, entry)
    fire = resolve_fire(config.fire, entry, games, run)
    grid = Grid(
        work=WORK,
        jobs=make_jobs(config, games, devices_for_jobs(run.device), entry.checkpoints, fire=fire),
        key_of=_key_of,
        is_done=lambda _, records: len(_counted(records, config)) == config.episodes,
        what="jobs",
    )
    num_finished = sum(len(_counted(own, config)) for own in grid.finished(run).values())
    if entry.note:
        run.note(entry.note)
    _note_conditions(config, run, num_finished)

    # Play the episodes that are missing
    engine = make_engine(
        config.engine,
        num_workers=config.workers,
        threads_per_worker=THREADS_PER_WORKER,
        silence_limit_s=config.silence_limit_s,
        preload=("ale_py", "torch") if entry.uses_torch else ("ale_py",),
    )
    progress = EvaluationProgress(run, num_finished, len(grid.jobs) * config.episodes)

    def begin() -> None:
        keep_weights(run, weights)
        record_build(run, is_remote=config.engine == "ray")

    ended = run_grid(run, grid, engine, take=progress.take, begin=begin)

    # Score all of them
    protocol = dataclasses.asdict(resolve_protocol(config, fire=fire))
    protocol |= {"choice": entry.choice} if entry.choice else {}
    protocol |= {"weights": weights} if weights else {}
    return ended.checked(_score(config, run, grid, reference, entry, protocol, ended.status))


def _as_begun(config: EvalConfig, run: Run) -> EvalConfig:
    """Return the settings that finished episodes of a Stable-Baselines3 zip were played with.

    Records that do not say so are of a version that took the best action and pressed no FIRE.
    """
    if not config.agent.endswith(SB3) or not run.records or "fire" in run.records[0]:
        return config
    run.note("resumes as it was begun: the policy's best action, and no FIRE pressed for it")
    return dataclasses.replace(config, fire=bool(config.fire), deterministic=True)


def _device(name: str, entry: AgentEntry) -> str:
    """Return the device to compute on; an agent without torch needs none to be looked for.

    Raises:
        UserError: The named device is not here.
    """
    if name == "cpu" or (name == "auto" and not entry.uses_torch):
        return "cpu"
    return resolve_device(name)


def _choose_games(config: EvalConfig, covered: Sequence[str] | None) -> list[str]:
    """Return the games that are asked for, or those that are covered; none where both are open."""
    if config.games:
        return [game.rom_id for game in parse_games(config.games)]
    return list(covered or ())


def _named_game(agent: str, run: Run) -> list[str]:
    """Return the game that a policy's file is named after; all games for other agents."""
    if Path(agent).suffix in (SB3, CLEANRL):
        named = game_of_file(agent)
        if named is not None and is_game(named):
            game = find_game(named)
            run.note(f"plays {game.display_name}, as the file is named; --games chooses another")
            return [game.rom_id]
    return [game.rom_id for game in all_games()]


def _key_of(record: Mapping[str, Any]) -> str:
    """Return the key of an episode's job.

    Raises:
        KeyError: It is not the record of an episode.
    """
    counts = [record.get(name) for name in ("seed", "episode", "score", "frames")]
    if (
        not all(type(count) is int for count in counts)  # JSON's true is an int to isinstance
        or not all(isinstance(record.get(name), str) for name in ("game", "end"))
        or record["episode"] < 0
    ):
        raise KeyError("episode")
    return f"{record['game']}/{record['seed']}"


def _counted(records: Sequence[Record], config: EvalConfig) -> dict[int, Record]:
    """Return the episodes of a job that count, each once, by their number."""
    by_number = {int(record["episode"] or 0): record for record in records}
    return {number: r for number, r in by_number.items() if number < config.episodes}


def _note_conditions(config: EvalConfig, run: Run, num_finished: int) -> None:
    protocol = PROTOCOLS[config.protocol]
    if num_finished:
        run.note(f"{num_finished} episodes are finished already and are not played again")
    wanted = protocol.reported_episodes
    if wanted is not None and config.episodes * config.seeds < wanted:
        run.note(
            f"episodes per game and seed: {config.episodes}; the {protocol.name} protocol itself "
            f"reports {wanted} (--episodes {wanted})"
        )
    if config.max_frames is not None:
        run.note(f"episodes are cut off at {config.max_frames} frames, not by the protocol")


def _score(
    config: EvalConfig,
    run: Run,
    grid: Grid,
    reference: Reference,
    entry: AgentEntry,
    protocol: dict[str, Any],
    status: Status,
) -> Result:
    """Score each game and seed of which all episodes are finished."""
    # The games and seeds of which no episode is missing
    finished = {key: _counted(records, config) for key, records in grid.finished(run).items()}
    complete: dict[str, list[list[Record]]] = {}
    for job in sorted(grid.jobs, key=lambda job: (job.payload["game"], job.payload["seed"])):
        if len(finished[job.key]) == config.episodes:
            episodes = [finished[job.key][number] for number in range(config.episodes)]
            complete.setdefault(job.payload["game"], []).append(episodes)
    if not complete:  # nothing to score
        described = protocol | conventions(config, reference)
        return Result(study=run.study, protocol=described, status=status)

    # A seed's score is the mean of its episodes
    scores = {
        game: [float(np.mean([record["score"] for record in episodes])) for episodes in seeds]
        for game, seeds in complete.items()
    }
    run.write("scores.csv", _episode_table(entry.name, complete))
    agent = AgentRuns(
        agent=entry.name,
        scores={game: np.array(runs_R) for game, runs_R in scores.items()},
        frames=entry.train_frames,
        origin=f"played, protocol {protocol['name']}, {config.episodes} episodes a seed"
        + (ONE_TRAINING if "weights" in protocol else ""),
    )
    return outcome(
        run,
        [agent],
        config,
        reference,
        title=f"{entry.name} under protocol {protocol['name']}",
        protocol=protocol,
        played={
            game: _played(seeds) | {"scores": scores[game]} for game, seeds in complete.items()
        },
        status=status,
    )


def _episode_table(agent: str, complete: Mapping[str, Sequence[Sequence[Record]]]) -> str:
    """Return every counted episode as CSV: `mlscale atari score` reads it."""
    return to_csv(
        Table.from_records(
            [
                {"agent": agent} | {name: record[name] for name in EPISODE_COLUMNS}
                for seeds in complete.values()
                for episodes in seeds
                for record in episodes
            ]
        )
    )


def _played(seeds: Sequence[Sequence[Record]]) -> dict[str, Any]:
    """Return what was played of a game: episodes, frames, how they ended."""
    records = [record for episodes in seeds for record in episodes]
    ends = [str(record["end"]) for record in records]
    return {
        "episodes": len(records),
        "frames": sum(int(record["frames"] or 0) for record in records),
        "ends": {end: ends.count(end) for end in sorted(set(ends))},
    }


def _score_published(config: EvalConfig, run: Run, reference: Reference) -> Result:
    """Score a published agent's shipped table in place of playing it."""
    published = find_published(config.agent)
    runs = runs_of_published(published)
    chosen = _choose_games(config, list(runs.scores))
    check_covered(chosen, list(runs.scores), config.agent)
    run.note(f"{published.display_name} is published scores: no episode was played")
    run.note(UNEQUAL_PROTOCOLS)
    return outcome(
        run,
        [dataclasses.replace(runs, scores={game: runs.scores[game] for game in chosen})],
        config,
        reference,
        title=published.display_name,
        protocol={"name": "published", "described": published.protocol},
    )


class EvaluationProgress:
    """Tells the reporter how many episodes are done and how fast frames go by."""

    def __init__(self, run: Run, done: int, total: int) -> None:
        self._reporter = run.reporter
        self._done, self._total = done, total
        self._recorded_frames: Counter[str] = Counter()  # by job, of its finished episodes
        self._seen_frames: Counter[str] = Counter()  # by job, as it last said
        self._began_s = time.monotonic()

    def take(self, event: Event) -> None:
        """Take in an event of the engine."""
        key = event.job.key
        if isinstance(event, Recorded):
            self._done += 1
            self._recorded_frames[key] += int(event.record["frames"] or 0)
        elif isinstance(event, Progressed):
            self._seen_frames[key] = int(event.values["frames"] or 0)
        frames = (self._recorded_frames | self._seen_frames).total()
        frames_per_s = frames / max(time.monotonic() - self._began_s, 1e-3)
        game = find_game(key.partition("/")[0]).display_name
        text = f"{game}, {frames:,} frames, {frames_per_s:,.0f}/s"
        self._reporter.progress(self._done, self._total, text)


def keep_weights(run: Run, weights: Weights) -> None:
    """Write what is known of the weights, by game, into the run's directory.

    Games of earlier processes stay. To be called after `check_weights`, before the first new
    episode is logged.
    """
    if weights:
        kept = _read_weights(run) if run.records else {}
        run.write(
            WEIGHTS_FILE,
            to_json(kept | {game: dict(known) for game, known in weights.items()}) + "\n",
        )


def check_weights(run: Run, weights: Weights) -> None:
    """Refuse other weights than those of the finished episodes.

    A training run may have continued, and a new version may ship other weights: episodes of two
    agents must not end up in one score.

    Raises:
        UserError: The weights of a game are others, or the file is damaged.
    """
    if not run.records:
        return
    kept = _read_weights(run)
    changed = [
        game
        for game, known in weights.items()
        if game in kept and kept[game]["sha256"] != known["sha256"]
    ]
    if changed:
        raise UserError(
            f"{run.path} was begun with other weights for {', '.join(changed)}",
            "select them with --ckpt RUN/checkpoints/STEP, or start again with --overwrite",
        )


def _read_weights(run: Run) -> dict[str, dict[str, Any]]:
    """Return what the file says by game, each with its `sha256`; nothing without a file."""
    if run.path is None or not (run.path / WEIGHTS_FILE).exists():
        return {}
    try:
        kept = json.loads((run.path / WEIGHTS_FILE).read_text(encoding="utf-8"))
        return {game: {"sha256": known["sha256"]} | known for game, known in kept.items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise UserError(
            f"{run.path / WEIGHTS_FILE} is damaged: {error}",
            "start again in another directory with --out DIR",
        ) from None
