"""Selection of a training run's robot: built in, imported from a file, or stored in the run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.training.loop import CheckpointManager
from mlscale.rl.robots.robot import load_default_robot
from mlscale.rl.walk.trained import ROBOT_FILE, load_saved_robot

if TYPE_CHECKING:
    from mlscale.core.runs import Run
    from mlscale.rl.robots.robot import Robot
    from mlscale.rl.walk.config import TrainConfig


def load_robot(config: TrainConfig, run: Run) -> Robot:
    """Load the run's robot, saving its MJCF in the run directory for later commands."""
    if run.path is not None and CheckpointManager(run).steps():
        return load_saved_robot(run.path)
    robot = load_default_robot()
    if config.robot is not None:
        from mlscale.rl.robots.prepare import PdGains, prepare_robot

        gains = PdGains(stiffness=config.stiffness, damping=config.damping)
        robot = prepare_robot(
            config.robot, feet=config.feet, gains=gains, home_pose=config.home_pose
        )
    run.write(ROBOT_FILE, robot.xml)
    return robot
