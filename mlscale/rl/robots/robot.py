"""Quadruped model: its MJCF and the properties read from it.

`parse_robot` expects the form that `prepare` produces: a floating base, 12 hinge joints ordered
like their position actuators, one touch sensor per foot named after the foot's sphere, a `home`
keyframe with the standing pose, and a floor that only the robot collides with.
"""

from __future__ import annotations

import functools
import importlib.resources
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from mujoco import MjModel  # noqa: TC004 - the annotation is not evaluated
    from numpy.typing import NDArray

    Floats = NDArray[np.float64]

NUM_JOINTS, NUM_FEET = 12, 4
CONTROL_STEP_S = 0.02
"""Time between policy actions, in seconds."""
FALLEN_HEIGHT_FRACTION = 0.5
"""A robot has fallen if its base is below this fraction of its standing height."""


@dataclass(frozen=True, slots=True, eq=False)
class Robot:
    """Compiled quadruped model with its joint, foot and actuator properties.

    Attributes:
        xml: Self-contained MJCF source.
        model: The compiled MuJoCo model.
        joints: Names of the actuated joints, in the order used by all joint arrays.
        feet: Names of the feet, in touch sensor order.
        home_19: Standing pose as `qpos`: base position (3), quaternion (4), joint angles (12).
        stiffness_12: Proportional gains, in N m/rad.
        damping_12: Derivative gains, in N m s/rad.
        torque_12: Torque limits, in N m.
    """

    xml: str
    model: MjModel
    joints: tuple[str, ...]
    feet: tuple[str, ...]
    home_19: Floats
    stiffness_12: Floats
    damping_12: Floats
    torque_12: Floats

    @property
    def home_12(self) -> Floats:
        """Joint angles of the standing pose."""
        return self.home_19[7:]

    @property
    def fallen_height(self) -> float:
        """Base height below which the robot counts as fallen."""
        return FALLEN_HEIGHT_FRACTION * float(self.home_19[2])

    @property
    def substeps(self) -> int:
        """Number of physics steps per control step (decimation)."""
        return max(1, round(CONTROL_STEP_S / float(self.model.opt.timestep)))

    @property
    def mass(self) -> float:
        """Total mass of the robot, in kg."""
        return float(self.model.body_mass.sum())


@functools.cache
def load_default_robot() -> Robot:
    """Load the built-in quadruped."""
    file = importlib.resources.files(__package__) / "quadruped.xml"
    return parse_robot(file.read_text("utf-8"))


def parse_robot(xml: str) -> Robot:
    """Build a `Robot` from MJCF text in the prepared form.

    Raises:
        ValueError: MuJoCo cannot compile the MJCF.
    """
    import mujoco

    model = mujoco.MjModel.from_xml_string(xml)
    unlimited = ~model.actuator_forcelimited.astype(bool)
    return Robot(
        xml=xml,
        model=model,
        joints=tuple(model.joint(int(k)).name for k in model.actuator_trnid[:, 0]),
        feet=tuple(model.sensor(k).name for k in range(NUM_FEET)),
        home_19=model.key("home").qpos.copy(),
        stiffness_12=model.actuator_gainprm[:, 0].copy(),
        damping_12=-model.actuator_biasprm[:, 2],
        torque_12=np.where(unlimited, np.inf, model.actuator_forcerange[:, 1]),
    )
