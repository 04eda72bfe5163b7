"""`mlscale rl watch`: records a video of a trained agent's greedy policy.

Shape suffixes: L environments (always one); D observation dimensions; H height; W width; C colors.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import UserError
from mlscale.core.report.video import add_frame_caption, check_video_format, save_run_video
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.core.seeding import derive_seed
from mlscale.core.system.shell import format_install_command
from mlscale.core.user_code.loading import isolate_user_output
from mlscale.rl.dqn.config import WatchConfig
from mlscale.rl.dqn.end_reasons import EndReason
from mlscale.rl.dqn.envs.checked import CheckedEnv, EnvError
from mlscale.rl.dqn.envs.inspection import note_capped_episodes
from mlscale.rl.dqn.envs.loading import EnvFactory
from mlscale.rl.dqn.evaluate import StoredAgent, load_agent
from mlscale.rl.dqn.training.environments import FinishedEpisode

DEFAULT_FPS = 30.0  # for environments without `render_fps` metadata


class RenderedStep(NamedTuple):
    """A rendered environment after a reset or a step.

    Attributes:
        frame_HWC: (H, W, 3) RGB frame with values in 0..255.
        episode: Zero-based episode index.
        episode_return: Undiscounted return so far.
        length: Number of steps so far.
        end: The `EndReason` if the episode has ended, otherwise "".
        outcome: The outcome if the episode has ended.
    """

    frame_HWC: NDArray[np.uint8]
    episode: int
    episode_return: float
    length: int
    end: str = ""
    outcome: FinishedEpisode | None = None


@isolate_user_output()
def run(config: WatchConfig, run: Run) -> Result:
    """Record a video of the first episodes that `rl eval` would run with the same seed.

    Raises:
        UserError: The directory is not an `rl train` run or has no checkpoint, the environment
            cannot render, or the `video` extra is missing.
        WorkFailed: The environment failed, or the video could not be written.
    """
    check_video_format(config.format)
    agent = load_agent(config, run)
    cap = agent.env_info.get_episode_cap(config.max_episode_steps)
    factory = EnvFactory(agent.config, agent.directory)
    with contextlib.closing(_make_renderable_env(factory)) as env:
        run.rewind(0)
        fps = float(env.env.metadata.get("render_fps") or DEFAULT_FPS)
        frames = _caption_frames(_run_episodes(config, env, agent, cap), config, agent, run, fps)
        video = save_run_video(run, frames, config.format, fps)
    capped = [
        row for row in run.records if (row["end"], row["length"]) == (EndReason.TRUNCATED, cap)
    ]
    note_capped_episodes(run, len(capped), cap)
    if run.records[-1]["end"] == EndReason.VIDEO_LIMIT:
        run.note(f"the video was truncated after {config.max_steps:,} steps (--max-steps)")

    returns = [float(record["return"]) for record in run.records]
    lengths = [int(record["length"]) for record in run.records]
    return Result(
        study=run.study,
        metrics={
            "mean_return": Metric(float(np.mean(returns)), "return", len(returns)),
            "mean_length": Metric(float(np.mean(lengths)), "steps", len(returns)),
        },
        protocol=agent.describe(run),
        tables={"episodes": run.records, "video": video.to_result_dict(fps)},
    )


def _make_renderable_env(factory: EnvFactory) -> CheckedEnv:
    """Create an environment with `render_mode="rgb_array"`.

    Raises:
        UserError: The environment does not support that mode, or its renderer is not installed.
    """
    from gymnasium.error import DependencyNotInstalled

    os.environ.setdefault("SDL_VIDEODRIVER", "dummy")  # lets pygame render without a display
    name = factory.config.env
    with contextlib.closing(CheckedEnv(factory)) as probe:
        is_rendering = probe.env.render_mode == "rgb_array"
        modes = probe.env.metadata.get("render_modes", [])
    if not is_rendering and "rgb_array" not in modes:
        raise UserError(f"cannot record video: {name} does not support render_mode='rgb_array'")
    if not is_rendering and not factory.accepts_render_mode():
        raise UserError(
            f"cannot record video: {name} has no render_mode parameter",
            "add render_mode=None to the function and pass it to the environment",
        )
    render_mode = None if is_rendering else "rgb_array"
    try:
        with contextlib.closing(CheckedEnv(factory, render_mode)) as probe:
            probe.reset(0, np.zeros(probe.flattener.obs_dim, np.float32))
            probe.render()
    except EnvError as error:
        if isinstance(error.__cause__, DependencyNotInstalled):
            raise UserError(
                f"rendering {name} requires the 'video' extra", format_install_command("video")
            ) from None
        raise UserError(error.message, error.hint) from error
    return CheckedEnv(factory, render_mode)  # a new instance, like that of `rl eval`


def _run_episodes(
    config: WatchConfig, env: CheckedEnv, agent: StoredAgent, cap: int | None
) -> Iterator[RenderedStep]:
    """Run the greedy policy and yield each rendered step, up to `config.max_steps` steps."""
    s_LD = np.zeros((1, agent.env_info.obs_dim), np.float32)
    num_steps = 0
    for episode in range(config.episodes):
        env.reset(derive_seed(derive_seed(config.seed, "eval"), "env", 0, episode), s_LD[0])
        episode_return = 0.0
        end = ""
        outcome = None
        yield RenderedStep(env.render(), episode, episode_return, 0)
        while not end:
            reward, terminated, truncated = env.step(int(agent.q_network(s_LD).argmax()), s_LD[0])
            episode_return += reward
            num_steps += 1
            if terminated:
                end = EndReason.TERMINATED
            elif truncated or env.length == cap:
                end = EndReason.TRUNCATED
            elif num_steps == config.max_steps:
                end = EndReason.VIDEO_LIMIT
            if end:
                outcome = FinishedEpisode(0, episode_return, env.length, terminated, env.is_success)
            yield RenderedStep(env.render(), episode, episode_return, env.length, end, outcome)
        if num_steps == config.max_steps:
            return


def _caption_frames(
    steps: Iterator[RenderedStep],
    config: WatchConfig,
    agent: StoredAgent,
    run: Run,
    fps: float,
) -> Iterator[NDArray[np.uint8]]:
    """Yield captioned video frames and log each episode, holding its last frame for one second."""
    for step in steps:
        status = step.end or f"step {step.length:,}"
        counter = f"  episode {step.episode + 1} of {config.episodes}"
        frame = add_frame_caption(
            step.frame_HWC,
            [
                (agent.config.env, f"return {step.episode_return:.4g}"),
                (agent.config.agent + (counter if config.episodes > 1 else ""), status),
            ],
        )
        yield frame
        if step.outcome is not None:
            run.log(
                {
                    "episode": step.episode,
                    "return": step.episode_return,
                    "length": step.length,
                    "success": agent.env_info.success(step.outcome),
                    "end": step.end,
                }
            )
            run.reporter.progress(step.episode + 1, config.episodes, "recording episodes")
            yield from itertools.repeat(frame, round(fps))
