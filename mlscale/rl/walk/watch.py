"""`mlscale walk watch`: record a video of a trained policy following velocity commands."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from mlscale.core.devices import set_torch_threads
from mlscale.core.results import Metric, Result
from mlscale.core.video import add_frame_caption, check_video_format, save_run_video
from mlscale.rl.robots.robot import CONTROL_STEP_S
from mlscale.rl.robots.video import configure_opengl, render_frames
from mlscale.rl.walk.rollouts import DEMO_COMMANDS, STEPS_PER_FRAME, follow_commands, spawn_robots
from mlscale.rl.walk.trained import load_trained_policy

if TYPE_CHECKING:
    from collections.abc import Iterator

    import numpy as np
    from numpy.typing import NDArray

    from mlscale.core.runs import Run
    from mlscale.rl.walk.config import WatchConfig


def run(config: WatchConfig, run: Run) -> Result:
    """Record a video of the same command sequence that the training report animates.

    Raises:
        UserError: The source is not a `walk train` run or has no checkpoint, the `video` extra is
            not installed, or OpenGL is unavailable.
        WorkFailed: The video could not be written.
    """
    configure_opengl()
    check_video_format(config.format)
    set_torch_threads()
    trained = load_trained_policy(config.run)
    slope, commands = math.radians(config.slope), DEMO_COMMANDS[trained.config.commands]
    num_steps = sum(command.steps for command in commands)
    robots = spawn_robots(trained.robot, 1, [slope], layout=trained.layout)
    captions, speeds = [], []

    def positions() -> Iterator[NDArray[np.float64]]:
        for step, command in enumerate(follow_commands(robots, trained.policy, commands)):
            if step % STEPS_PER_FRAME == 0:
                captions.append(command.text)
                speeds.append(float(robots.body_frame.velocity_N3[0, :2].norm()))
                run.reporter.progress(step, num_steps, command.text)
                yield robots.physics.states.qpos()[0].double().numpy()

    def frames() -> Iterator[NDArray[np.uint8]]:
        slope_label = f"{config.slope:g} degrees " + ("uphill" if config.slope > 0 else "downhill")
        for frame in render_frames(trained.robot, positions(), slope):
            ground = slope_label.replace("-", "") if slope else "flat ground"
            yield add_frame_caption(frame, [(captions[-1], f"{speeds[-1]:.1f} m/s"), (ground, "")])

    fps = 1 / (STEPS_PER_FRAME * CONTROL_STEP_S)
    video = save_run_video(run, frames(), config.format, fps)
    return Result(
        study=run.study,
        metrics={"fell": Metric(float(robots.fallen_N[0]), "of 1", 1)},
        protocol={"samples": trained.samples, "slope_degrees": config.slope},
        tables={"film": video.to_result_dict(fps)},
    )
