"""`mlscale walk watch`: a film of a trained robot that follows commands."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from mlscale.core.devices import use_threads
from mlscale.core.results import Metric, Result
from mlscale.core.video import add_film, check_format, with_caption
from mlscale.rl.robots.robot import CONTROL_STEP_S
from mlscale.rl.robots.video import choose_gl, draw_robot
from mlscale.rl.walk.playing import PICTURES_EVERY, SHOWN, follow, standing
from mlscale.rl.walk.trained import load_trained

if TYPE_CHECKING:
    from collections.abc import Iterator

    import numpy as np
    from numpy.typing import NDArray

    from mlscale.core.runs import Run
    from mlscale.rl.walk.config import WatchConfig


def run(config: WatchConfig, run: Run) -> Result:
    """Film the commands that the page of the training run shows.

    Raises:
        UserError: The run is no training run or has no checkpoint yet, the extra `video` is
            missing, or there is no OpenGL.
        WorkFailed: The film could not be written.
    """
    choose_gl()
    check_format(config.format)
    use_threads()
    trained = load_trained(config.run)
    slope, commands = math.radians(config.slope), SHOWN[trained.config.commands]
    num_steps = sum(command.steps for command in commands)
    walkers = standing(trained.robot, 1, [slope])
    texts, speeds = [], []

    def positions() -> Iterator[NDArray[np.float64]]:
        for step, command in enumerate(follow(walkers, trained.policy, commands)):
            if step % PICTURES_EVERY == 0:
                texts.append(command.text)
                speeds.append(float(walkers.felt.velocity_N3[0, :2].norm()))
                run.reporter.progress(step, num_steps, command.text)
                yield walkers.physics.states.positions()[0].double().numpy()

    def pictures() -> Iterator[NDArray[np.uint8]]:
        where = f"{config.slope:g} degrees " + ("up" if config.slope > 0 else "down")
        for picture in draw_robot(trained.robot, positions(), slope):
            ground = where.replace("-", "") if slope else "flat ground"
            yield with_caption(picture, [(texts[-1], f"{speeds[-1]:.1f} m/s"), (ground, "")])

    pictures_per_s = 1 / (PICTURES_EVERY * CONTROL_STEP_S)
    film = add_film(run, pictures(), config.format, pictures_per_s)
    return Result(
        study=run.study,
        metrics={"fell": Metric(float(walkers.fallen_N[0]), "of 1", 1)},
        protocol={"samples": trained.samples, "slope_degrees": config.slope},
        tables={"film": film.described(pictures_per_s)},
    )
