"""`mlscale rl watch`: records a video of a trained agent's greedy policy.

Shape suffixes: L environments (always one); D observation dimensions; H height; W width; C colors.
"""

from __future__ import annotations

import itertools
import os
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.core.errors import UserError
from mlscale.core.results import Metric, Result
from mlscale.core.seeding import derive_seed
from mlscale.core.video import add_frame_caption, check_video_format, save_run_video
from mlscale.rl.dqn.end_reasons import EndReason, format_end_reason
from mlscale.rl.dqn.evaluate import find_latest_checkpoint, load_q_network
from mlscale.rl.dqn.training.environments import get_success_criterion, make_environment

if TYPE_CHECKING:
    from collections.abc import Iterator

    import gymnasium
    from numpy.typing import NDArray

    from mlscale.core.runs import Run
    from mlscale.rl.dqn.config import TrainConfig, WatchConfig
    from mlscale.rl.dqn.learning.networks import NumpyNetwork

DEFAULT_FPS = 30.0  # for environments without `render_fps` metadata


class RenderedStep(NamedTuple):
    """A rendered environment after a reset or a step.

    Attributes:
        frame_HWC: (H, W, 3) RGB frame with values in 0..255.
        episode: Zero-based episode index.
        episode_return: Undiscounted return so far.
        length: Number of steps so far.
        terminated: Whether the state is terminal.
        end: The `EndReason` if the episode has ended, otherwise "".
    """

    frame_HWC: NDArray[np.uint8]
    episode: int
    episode_return: float
    length: int
    terminated: bool = False
    end: str = ""


def run(config: WatchConfig, run: Run) -> Result:
    """Record a video of the first episodes that `rl eval` would run with the same seed.

    Raises:
        UserError: The directory is not an `rl train` run or has no checkpoint, the environment
            cannot render, or the `video` extra is missing.
        WorkFailed: The video could not be written.
    """
    check_video_format(config.format)
    train_config, step = find_latest_checkpoint(config.run)
    env = _make_renderable_env(train_config.env)
    run.rewind(0)
    try:
        space: Any = env.action_space
        observations: Any = env.observation_space
        obs_dim = int(observations.shape[0])
        q_network = load_q_network(config.run, step, train_config, obs_dim, int(space.n))
        fps = float(env.metadata.get("render_fps", DEFAULT_FPS))
        frames = _caption_frames(
            _run_episodes(config, env, q_network), config, train_config, run, fps
        )
        video = save_run_video(run, frames, config.format, fps)
    finally:
        env.close()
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
        protocol={
            "env": train_config.env,
            "agent": train_config.agent,
            "trained_steps": step,
            "success": get_success_criterion(train_config.env).describe(),
        },
        tables={"episodes": run.records, "film": video.to_result_dict(fps)},
    )


def _make_renderable_env(env_id: str) -> gymnasium.Env[Any, Any]:
    """Create an environment with `render_mode="rgb_array"`.

    Raises:
        UserError: The environment does not support that mode, or its renderer is not installed.
    """
    from gymnasium.error import DependencyNotInstalled

    os.environ.setdefault("SDL_VIDEODRIVER", "dummy")  # lets pygame render without a display
    probe_env = make_environment(env_id)
    modes = probe_env.metadata.get("render_modes", [])
    probe_env.close()
    if "rgb_array" not in modes:
        raise UserError(f"cannot record video: {env_id} does not support render_mode='rgb_array'")
    env = make_environment(env_id, render_mode="rgb_array")
    try:
        env.reset(seed=0)
        env.render()
    except DependencyNotInstalled:
        env.close()
        raise UserError(
            f"rendering {env_id} requires the 'video' extra", "pip install 'mlscale[video]'"
        ) from None
    return env


def _run_episodes(
    config: WatchConfig, env: gymnasium.Env[Any, Any], q_network: NumpyNetwork
) -> Iterator[RenderedStep]:
    """Run the greedy policy and yield each rendered step, up to `config.max_steps` steps."""
    space: Any = env.action_space
    num_steps = 0
    for episode in range(config.episodes):
        seed = derive_seed(derive_seed(config.seed, "eval"), "env", 0, episode)
        s_D, _ = env.reset(seed=seed)
        episode_return, length, end = 0.0, 0, ""
        yield RenderedStep(_render_frame(env), episode, episode_return, length)
        while not end:
            s_LD = np.asarray(s_D, np.float32)[None]
            action = int(q_network(s_LD).argmax())
            s_D, reward, terminated, truncated, _ = env.step(action + int(space.start))
            episode_return += float(reward)
            length, num_steps = length + 1, num_steps + 1
            if terminated:
                end = EndReason.TERMINATED
            elif truncated:
                end = EndReason.TRUNCATED
            elif num_steps == config.max_steps:
                end = EndReason.VIDEO_LIMIT
            yield RenderedStep(_render_frame(env), episode, episode_return, length, terminated, end)
        if num_steps == config.max_steps:
            return


def _render_frame(env: gymnasium.Env[Any, Any]) -> NDArray[np.uint8]:
    frame_HWC: Any = env.render()
    return np.asarray(frame_HWC, np.uint8)


def _caption_frames(
    steps: Iterator[RenderedStep],
    config: WatchConfig,
    train_config: TrainConfig,
    run: Run,
    fps: float,
) -> Iterator[NDArray[np.uint8]]:
    """Yield captioned video frames and log each episode, holding its last frame for one second."""
    success = get_success_criterion(train_config.env)
    for step in steps:
        status = format_end_reason(step.end) or f"step {step.length:,}"
        counter = f"  episode {step.episode + 1} of {config.episodes}"
        frame = add_frame_caption(
            step.frame_HWC,
            [
                (train_config.env, f"return {step.episode_return:.4g}"),
                (train_config.agent + (counter if config.episodes > 1 else ""), status),
            ],
        )
        yield frame
        if step.end:
            run.log(
                {
                    "episode": step.episode,
                    "return": step.episode_return,
                    "length": step.length,
                    "success": success(step.episode_return, terminated=step.terminated),
                    "end": step.end,
                }
            )
            run.reporter.progress(step.episode + 1, config.episodes, "episodes")
            yield from itertools.repeat(frame, round(fps))
