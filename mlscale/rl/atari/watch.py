"""The `mlscale atari watch` command: record a video of one episode.

The emulator returns either the agent's observation or the RGB screen, not both. Two emulators
therefore run the episode in lockstep, with the same seed and actions, and are compared at every
step. With `--env`, the user's emulator gives both.

Shape suffixes: H height, W width, C color channels.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from mlscale.core.engine.work import limit_threads
from mlscale.core.errors import UserError
from mlscale.core.report.video import add_frame_caption, check_video_format, save_run_video
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.core.runs.stored import read_run
from mlscale.core.seeding import derive_seed
from mlscale.rl.atari.agents.actions import get_protocol_actions
from mlscale.rl.atari.agents.base import Agent, AgentEntry, Task
from mlscale.rl.atari.agents.network_agent import get_action_stats
from mlscale.rl.atari.agents.registry import (
    check_games_supported,
    choose_observation,
    find_agent,
    make_agent,
)
from mlscale.rl.atari.config import WatchConfig
from mlscale.rl.atari.episode_notes import describe_inferred_actions, describe_masked_actions
from mlscale.rl.atari.games import Game, find_game
from mlscale.rl.atari.observations import DEFAULT_OBSERVATION, SCREEN_OBSERVATION, ObservationSpec
from mlscale.rl.atari.play.async_env import AsyncAtariEnv, Episode, EpisodeEndReason, EpisodeSeeds
from mlscale.rl.atari.play.checked_agent import CheckedAgent
from mlscale.rl.atari.play.fire import resolve_fire_reset
from mlscale.rl.atari.play.jobs import POLICY_THREADS, derive_episode_seeds
from mlscale.rl.atari.play.protocols import ATARI_FPS, EVAL_PROTOCOLS, EvalProtocol
from mlscale.rl.atari.published import find_published_agent, is_published_agent
from mlscale.rl.atari.replay import EpisodePlan, plan_replay
from mlscale.rl.atari.user_env.environment import UserEnv
from mlscale.rl.atari.user_env.evaluation import describe_env_settings, find_only_game
from mlscale.rl.atari.user_env.games import PlayedGame
from mlscale.rl.atari.user_env.player import (
    EnvPlayer,
    seed_global_generators,
    translate_player_errors,
)
from mlscale.rl.atari.user_env.policies import load_user_code
from mlscale.rl.atari.user_env.screens import FRAMES_PER_IMAGE, ScreenRecorder
from mlscale.rl.atari.user_env.stack import read_requested_settings

PROGRESS_INTERVAL_STEPS = 50


class _Recording(NamedTuple):
    """An episode that is played as its frames are read.

    Attributes:
        video_frames: Ends with a frame that has the episode.
        fps: Video frames per second of game time.
        max_frames: The most emulator frames that the episode can have.
        protocol: The result's `protocol`, which is complete after the last frame.
    """

    video_frames: Iterator[VideoFrame]
    fps: float
    max_frames: int
    protocol: dict[str, Any]


def run(config: WatchConfig, run: Run) -> Result:
    """Record an episode of an evaluation, or the first that `atari eval` would run with this seed.

    Raises:
        UserError: The agent, game or episode is unknown, or the `video` extra is not installed.
        WorkFailed: The agent raised an exception, an episode did not get its stored score, or the
            video could not be written.
    """
    check_video_format(config.format)
    plan = plan_replay(config) if config.episode else None
    if plan is None and config.ckpt is not None and _is_evaluation(config.ckpt):
        raise UserError(f"{config.ckpt} is an evaluation", "add --episode best, worst or a number")
    start = _start_in_user_env if (plan.config if plan else config).env else _start
    plan, recording = start(plan.config if plan else config, plan, run)

    run.rewind(0)
    protocol = recording.protocol
    player = f"{protocol['agent']}, {protocol['name']}"
    caption = VideoCaption(find_game(protocol["game"]).display_name, player, recording.fps)
    images = _render_frames(recording, plan, caption, run)
    video = save_run_video(run, images, config.format, recording.fps)
    (episode,) = run.records
    if plan.stored:
        run.note(
            f"episode {plan.stored.episode} of seed {plan.stored.seed} got the score that "
            f"{config.ckpt} stores"
        )
    elif episode["end"] == "frame cap" and protocol["max_frames"] == config.max_frames:
        run.note(f"the episode was truncated at {config.max_frames:,} frames (--max-frames)")
    return Result(
        study=run.study,
        metrics={
            "score": Metric(episode["score"], "game points", 1),
            "frames": Metric(episode["frames"], "frames", 1),
        },
        protocol=protocol,
        tables={"episodes": run.records, "video": video.to_result_dict(recording.fps)},
    )


def _is_evaluation(path: Path) -> bool:
    return (path / "result.json").is_file() and read_run(path).study == "atari.eval"


def _plan_first_episode(config: WatchConfig, game: str, *, fire: bool = False) -> EpisodePlan:
    protocol = None
    if config.protocol != "env":
        protocol = _apply_frame_cap(EVAL_PROTOCOLS[config.protocol], config.max_frames, fire=fire)
    seeds = [derive_episode_seeds(game, config.seed, 0)]
    return EpisodePlan(config=config, protocol=protocol, seeds=seeds)


def _start(
    config: WatchConfig, plan: EpisodePlan | None, run: Run
) -> tuple[EpisodePlan, _Recording]:
    """Load an agent that acts on mlscale's own preprocessing."""
    entry = _find_runnable_agent(config)
    game = _choose_game(config, entry)
    if entry.note:
        run.note(entry.note)
    if plan is None:
        fire = resolve_fire_reset(config.fire, entry, [game.rom_id], run)
        plan = _plan_first_episode(config, game.rom_id, fire=fire)
    plan.check_weights(entry.weights.get(game.rom_id))
    protocol = plan.protocol
    assert protocol is not None  # noqa: S101 - only --env has settings of its own

    # Use the same seeds as `atari eval`
    limit_threads(POLICY_THREADS)
    action_ids = get_protocol_actions(game.rom_id, protocol)
    seed = derive_seed(config.seed, "group", game.rom_id, 0)
    agent = make_agent(entry.factory, Task(game=game.rom_id, action_ids=action_ids, seed=seed))
    observation = choose_observation(entry, config.observation, agent)
    *earlier, seeds = plan.seeds

    def play() -> Iterator[VideoFrame]:
        yield from record_episode(
            game.rom_id,
            protocol,
            seeds,
            agent,
            len(action_ids),
            observation,
            entry.name,
            earlier=earlier,
            batch_size=plan.batch_size,
            max_score=plan.max_score,
        )
        action_stats = get_action_stats(agent)
        if num_outputs := action_stats.get("inferred_actions"):
            run.note(describe_inferred_actions({game.display_name: num_outputs}))
        if num_policy_actions := action_stats.get("policy_actions"):
            run.note(describe_masked_actions(game.display_name, num_policy_actions))

    conditions = (
        dataclasses.asdict(protocol)
        | {"game": game.rom_id, "agent": entry.name, "observation": str(observation)}
        | ({"choice": entry.choice} if entry.choice else {})
        | ({"weights": entry.weights[game.rom_id]} if game.rom_id in entry.weights else {})
    )
    fps = ATARI_FPS / protocol.frame_skip
    return plan, _Recording(play(), fps, protocol.max_frames, conditions)


def _start_in_user_env(
    config: WatchConfig, plan: EpisodePlan | None, run: Run
) -> tuple[EpisodePlan, _Recording]:
    """Load the agent and the environment of `--env`."""
    seed_global_generators(config.seed)  # as in `atari eval`, for an untrained network
    code = load_user_code(
        config.env, config.agent, trust=config.trust, deterministic=config.deterministic
    )
    game = find_game(config.game).rom_id if config.game else find_only_game(code.make_env)
    if game is None:
        raise UserError("--game is required", "the function of --env takes the game's name")
    plan = plan or _plan_first_episode(config, game)
    limit_threads(POLICY_THREADS)
    recorder = ScreenRecorder()
    name = plan.protocol.name if plan.protocol else "env"
    conditions: dict[str, Any] = {"name": name, "game": game, "agent": config.agent}

    def prepare(env: UserEnv) -> None:
        recorder.attach(env)
        if plan.protocol is None and plan.stored is None:
            own_limit = read_requested_settings(env.base).max_frames
            env.set_max_frames(min(own_limit or config.max_frames, config.max_frames))

    def play() -> Iterator[VideoFrame]:
        with translate_player_errors(), threadpool_limits(POLICY_THREADS, "blas"):
            player = EnvPlayer(code, game, plan.protocol, plan.max_frames, plan.max_score)
            steps = player.play(plan.seeds[-1], prepare)
            while not isinstance(played := next(steps), PlayedGame):
                yield from (VideoFrame(*screen, None) for screen in recorder.take())
        yield from (VideoFrame(*screen, None) for screen in recorder.take())
        conditions.update(describe_env_settings(config.env, [played.settings], plan.protocol, run))
        episode = Episode(
            episode=plan.seeds[-1].episode,
            score=played.score,
            frames=played.frames,
            end=cast(EpisodeEndReason, played.end),
        )
        yield VideoFrame(recorder.get_last_screen(), played.score, played.frames, episode)

    return plan, _Recording(play(), ATARI_FPS / FRAMES_PER_IMAGE, config.max_frames, conditions)


def _find_runnable_agent(config: WatchConfig) -> AgentEntry:
    if config.ckpt is None and is_published_agent(config.agent):
        raise UserError(
            f"cannot record {find_published_agent(config.agent).display_name}: only its published "
            "scores are available, not its weights",
            "run `mlscale atari agents` to list the runnable agents",
        )
    checkpoints = () if config.ckpt is None else (config.ckpt,)
    return find_agent(
        config.agent,
        trust=config.trust,
        checkpoints=checkpoints,
        deterministic=config.deterministic,
        observation=config.observation,
    )


def _choose_game(config: WatchConfig, entry: AgentEntry) -> Game:
    chosen = [find_game(config.game)] if config.game else []
    check_games_supported(
        [game.rom_id for game in chosen], entry.games, entry.name, entry.other_games
    )
    if chosen:
        return chosen[0]
    if entry.games is None or len(entry.games) != 1:
        covered = "every game" if entry.games is None else ", ".join(entry.games)
        raise UserError("--game is required", f"{entry.name} supports {covered}")
    return find_game(entry.games[0])


def _apply_frame_cap(
    protocol: EvalProtocol, max_frames: int, *, fire: bool = False
) -> EvalProtocol:
    """Return the protocol with its episode length limited to at most `max_frames`."""
    return dataclasses.replace(protocol, max_frames=min(protocol.max_frames, max_frames), fire=fire)


@dataclasses.dataclass(frozen=True, slots=True)
class VideoCaption:
    """Text overlay shown above each video frame.

    Args:
        game: Display name of the game.
        player: Agent and protocol names.
        fps: Video frames per second of game time.
    """

    game: str
    player: str
    fps: float

    def render(self, frame: VideoFrame) -> NDArray[np.uint8]:
        """Return the frame's RGB screen with the caption added."""
        minutes, seconds = divmod(frame.frames // ATARI_FPS, 60)
        end = frame.episode.end if frame.episode else f"frame {frame.frames:,}"
        rows = [
            (self.game, f"score {frame.score:,}"),
            (self.player, f"{end}  {minutes}:{seconds:02d}"),
        ]
        return add_frame_caption(frame.screen_HWC, rows)


def _render_frames(
    recording: _Recording, plan: EpisodePlan, caption: VideoCaption, run: Run
) -> Iterator[NDArray[np.uint8]]:
    """Yield captioned video frames, then log the episode and hold the last frame for one second."""
    total_frames = plan.stored.frames if plan.stored else recording.max_frames
    for index, frame in enumerate(recording.video_frames):
        image = caption.render(frame)
        yield image
        if index % PROGRESS_INTERVAL_STEPS == 0:
            run.reporter.progress(frame.frames, total_frames, f"score {frame.score:,}")
        if frame.episode is not None:
            plan.check(frame.episode.to_record())
            run.log(frame.episode.to_record())
            yield from itertools.repeat(image, round(caption.fps))


class VideoFrame(NamedTuple):
    """The screen and score after an agent step, or at the start of an episode.

    Attributes:
        screen_HWC: (210, 160, 3) uint8 RGB screen, max-pooled over the step's last two frames like
            the agent's observation, because many games draw sprites on alternate frames.
        score: Raw score so far.
        frames: Emulator frames so far.
        episode: The completed episode on the last frame, otherwise None.
    """

    screen_HWC: NDArray[np.uint8]
    score: int
    frames: int
    episode: Episode | None


def record_episode(
    game: str,
    protocol: EvalProtocol,
    start: EpisodeSeeds,
    agent: Agent,
    num_actions: int,
    observation: ObservationSpec = DEFAULT_OBSERVATION,
    agent_name: str = "",
    *,
    earlier: Sequence[EpisodeSeeds] = (),
    batch_size: int = 1,
    max_score: float | None = None,
) -> Iterator[VideoFrame]:
    """Reset the agent and run one episode of a game (ROM ID), yielding a video frame per step.

    The emulator first plays the `earlier` episodes, unrecorded. See `EpisodePlan`.

    Raises:
        WorkFailed: The agent raised an exception or returned invalid outputs.
    """
    with ThreadPoolExecutor(max_workers=2, thread_name_prefix="reset") as reset_pool:
        agent_env, render_env = envs = [
            AsyncAtariEnv(game, protocol, reset_pool, spec, max_score=max_score)
            for spec in (observation, SCREEN_OBSERVATION)
        ]
        checked = CheckedAgent(agent, agent_name, num_actions, batch_size)
        for env in envs:
            env.start_chunk([*earlier, start])
        for seeds in (*earlier, start):
            inputs = agent_env.first_observation()
            screen_HWC = render_env.first_observation()
            if seeds is start:
                yield VideoFrame(screen_HWC, 0, 0, None)
            checked.begin(0, seeds.agent_seed)
            episode = None
            while episode is None:
                if checked.is_recurrent and agent_env.take_life_start():
                    checked.begin_life(0)
                action, *_ = checked.act(np.repeat(inputs[None], batch_size, axis=0))
                for env in envs:
                    env.send(action)
                inputs, episode = agent_env.receive()
                screen_HWC, rendered_episode = render_env.receive()
                _check_in_sync(agent_env, render_env, episode == rendered_episode)
                if seeds is start:
                    yield VideoFrame(screen_HWC, agent_env.score, agent_env.frames, episode)
            for env in envs:
                env.end_episode(episode)


def _check_in_sync(
    agent_env: AsyncAtariEnv, render_env: AsyncAtariEnv, ends_are_equal: bool
) -> None:
    if not ends_are_equal or (agent_env.score, agent_env.frames) != (
        render_env.score,
        render_env.frames,
    ):
        raise RuntimeError(
            f"the agent and render emulators diverged: scores {agent_env.score} and "
            f"{render_env.score} "
            f"after {agent_env.frames} and {render_env.frames} frames"
        )
