"""Vectorized locomotion environment: velocity commands, rewards, resets and slope curriculum.

Terminations and commands are handled in NumPy on the CPU, with one device-to-host transfer of the
fall flags per step. Everything else stays on the simulation device. Shape suffixes: N robots; K
selected robots.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.core.errors import WorkFailed
from mlscale.core.seeding import derive_seed, make_rng, restore_rng_state
from mlscale.rl.robots.robot import CONTROL_STEP_S
from mlscale.rl.walk import rewards
from mlscale.rl.walk.robot_batch import RobotBatch

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.rl.robots.robot import Robot
    from mlscale.rl.walk.config import LocomotionConfig

EPISODE_STEPS = 1_000
COMMAND_INTERVAL_STEPS = 250
"""Control steps between command resampling and slope curriculum updates."""
PUSH_INTERVAL_STEPS = 500
MAX_PUSH_VELOCITY_M_S = 0.7
SLOPE_PER_LEVEL_RAD = np.radians(2.5)
"""Slope increment per curriculum level, in radians."""
MAX_SLOPE_LEVEL = 10
CURRICULUM_PROMOTION_THRESHOLD, CURRICULUM_DEMOTION_THRESHOLD = 0.8, 0.4
"""Fractions of the commanded distance above and below which a robot changes slope level."""
FRICTION_RANGE = (0.4, 1.2)
MAX_ADDED_MASS_FRACTION = 0.25
MAX_DIVERGED_FRACTION = 0.01


class LocomotionStepResult(NamedTuple):
    """Rewards, episode terminations and statistics of one control step."""

    rewards_N: Tensor
    done_N: Tensor
    """Whether each episode ended, by a fall or by the time limit."""
    timed_out_N: Tensor
    falls: int
    diverged: int
    means: dict[str, Tensor]
    """Unweighted mean of each reward term over all robots."""


class LocomotionEnv:
    """Vectorized velocity-tracking environment that resets robots automatically.

    `threads` is the number of CPU physics threads; None uses all cores.
    """

    def __init__(
        self,
        config: LocomotionConfig,
        robot: Robot,
        threads: int | None = None,
        device: str = "cpu",
    ) -> None:
        import torch

        num = config.robots
        self._config, self._randomized = config, set(config.randomise)
        self.robots = RobotBatch(robot, num, threads, device)
        self._rng = make_rng(config.seed, "robots")
        self._noise = None
        if "noise" in self._randomized:
            self._noise = torch.Generator(device).manual_seed(derive_seed(config.seed, "noise"))
        self._randomize_dynamics()
        # Randomize the initial episode lengths so that robots do not all reset at once.
        self._episode_steps_N = self._rng.integers(0, EPISODE_STEPS, num)
        self._air_time_N4 = torch.zeros(num, 4, device=device)
        self._last_contacts_N4 = torch.zeros(num, 4, dtype=torch.bool, device=device)
        self._commanded_distance_N, self._traveled_distance_N = np.zeros(num), np.zeros(num)
        self.levels_N = np.zeros(num, np.int64)
        self._uphill_N = np.where(self._rng.random(num) < 0.5, -1.0, 1.0)
        all_ids = np.arange(num)
        self._resample_commands(all_ids)
        self.robots.reset(all_ids, self._rng)
        self.robots.refresh()
        self.observations_N48 = self.robots.observe(self._noise)

    def step(self, actions_N12: Tensor) -> LocomotionStepResult:
        """Advance one control step and reset the robots that fell or reached the time limit."""
        import torch

        robots = self.robots
        speeds_N12 = robots.physics.states.joint_velocities_N12.clone()
        previous_actions_N12 = robots.actions_N12
        self._push_robots()
        robots.step(actions_N12)
        self._episode_steps_N += 1
        step = rewards.RewardInputs(
            body_frame=robots.body_frame,
            commands_N3=robots.commands_N3,
            joint_accelerations_N12=(robots.physics.states.joint_velocities_N12 - speeds_N12)
            / CONTROL_STEP_S,
            action_changes_N12=robots.actions_N12 - previous_actions_N12,
            torques_N12=robots.torques(),
            **self._update_air_time(),
        )
        terms = rewards.compute_reward_terms(step, self._config.reward.stride_s)
        weighted_terms = rewards.scale_reward_terms(terms, self._config.reward, CONTROL_STEP_S)
        means_9 = torch.stack([*terms.values()]).nan_to_num_(0.0, 0.0, 0.0).mean(dim=1)
        fell_N, diverged_N = torch.stack([robots.fallen_N, robots.diverged_N]).cpu().numpy()
        timed_out_N = (self._episode_steps_N >= EPISODE_STEPS) & ~fell_N
        result = LocomotionStepResult(
            rewards_N=rewards.sum_reward_terms(weighted_terms).nan_to_num_(0.0, 0.0, 0.0),
            done_N=torch.from_numpy(fell_N | timed_out_N).to(robots.device),
            timed_out_N=torch.from_numpy(timed_out_N).to(robots.device),
            falls=int(fell_N.sum()),
            diverged=int(diverged_N.sum()),
            means=dict(zip(terms, means_9.unbind(), strict=True)),
        )
        self._reset_and_resample(fell_N, timed_out_N)
        self.observations_N48 = robots.observe(self._noise)
        return result

    def _update_air_time(self) -> dict[str, Tensor]:
        """Update each foot's air time; return the air times and the mask of feet that landed."""
        contacts_N4 = self.robots.physics.states.contacts_N4
        down_N4 = contacts_N4 | self._last_contacts_N4  # filter out contact flicker
        self._last_contacts_N4 = contacts_N4
        landed_N4 = (self._air_time_N4 > 0) & down_N4
        air_N4 = self._air_time_N4 + CONTROL_STEP_S
        self._air_time_N4 = air_N4 * ~down_N4
        return {"air_N4": air_N4, "landed_N4": landed_N4}

    def _reset_and_resample(
        self, fell_N: NDArray[np.bool_], timed_out_N: NDArray[np.bool_]
    ) -> None:
        """Update the slope curriculum, resample commands and reset finished episodes."""
        is_due_N = self._episode_steps_N % COMMAND_INTERVAL_STEPS == 0
        if self._config.slopes:
            self._update_curriculum(is_due_N, fell_N)
        ended_K = np.flatnonzero(fell_N | timed_out_N)
        self._episode_steps_N[ended_K] = 0
        self._resample_commands(np.flatnonzero(is_due_N | fell_N))
        if len(ended_K):
            self.robots.reset(ended_K, self._rng)
            index_K = self.robots.to_index_tensor(ended_K)
            self._air_time_N4[index_K] = 0
            self._last_contacts_N4[index_K] = False
            self.robots.refresh()

    def _update_curriculum(self, is_due_N: NDArray[np.bool_], fell_N: NDArray[np.bool_]) -> None:
        """Move robots that track their commands to steeper slopes, and demote those that fail."""
        commands_N2 = self.robots.commands_N3[:, :2].cpu().double().numpy()
        speed_N = np.linalg.norm(commands_N2, axis=1)
        velocity_N2 = self.robots.body_frame.velocity_N3[:, :2].cpu().double().numpy()
        along_N = (commands_N2 * velocity_N2).sum(axis=1) / np.maximum(speed_N, 1e-6)
        self._commanded_distance_N += CONTROL_STEP_S * speed_N
        self._traveled_distance_N += CONTROL_STEP_S * np.nan_to_num(along_N)
        evaluated_N = is_due_N | fell_N
        if not evaluated_N.any():
            return
        is_moving_N = (
            self._commanded_distance_N > 0.5
        )  # meters; shorter distances are uninformative
        promote_N = (
            evaluated_N
            & ~fell_N
            & is_moving_N
            & (
                self._traveled_distance_N
                > CURRICULUM_PROMOTION_THRESHOLD * self._commanded_distance_N
            )
        )
        demote_N = evaluated_N & (
            fell_N
            | (
                is_moving_N
                & (
                    self._traveled_distance_N
                    < CURRICULUM_DEMOTION_THRESHOLD * self._commanded_distance_N
                )
            )
        )
        levels_N = np.clip(self.levels_N + promote_N.astype(int) - demote_N, 0, MAX_SLOPE_LEVEL)
        changed_K = np.flatnonzero(levels_N != self.levels_N)
        self.levels_N = levels_N
        self._commanded_distance_N[evaluated_N] = self._traveled_distance_N[evaluated_N] = 0
        self.robots.set_slopes(
            changed_K, (self._uphill_N * self.levels_N * SLOPE_PER_LEVEL_RAD)[changed_K]
        )

    def _resample_commands(self, ids_K: NDArray[np.int64]) -> None:
        """Sample new velocity commands for the given robots."""
        import torch

        if not len(ids_K):
            return
        commands_K3 = np.zeros((len(ids_K), 3))
        if self._config.commands == "forward":
            commands_K3[:, 0] = self._rng.uniform(0.3, 1.0, len(ids_K))
        else:
            commands_K3[:] = self._rng.uniform(-1, 1, (len(ids_K), 3)) * [1.0, 0.6, 1.0]
            stands_K = np.linalg.norm(commands_K3[:, :2], axis=1) < 0.2
            commands_K3[stands_K, :2] = 0
        robots, sampled_K3 = self.robots, torch.from_numpy(commands_K3).float()
        robots.commands_N3[robots.to_index_tensor(ids_K)] = sampled_K3.to(robots.device)

    def _randomize_dynamics(self) -> None:
        """Randomize each robot's friction and base mass, if enabled."""
        num, friction_N, added_mass_N = self._config.robots, None, None
        if "friction" in self._randomized:
            friction_N = self._rng.uniform(*FRICTION_RANGE, num)
        if "mass" in self._randomized:
            base_kg = self.robots.robot.model.body_mass[1]
            added_mass_N = base_kg * self._rng.uniform(
                -MAX_ADDED_MASS_FRACTION, MAX_ADDED_MASS_FRACTION, num
            )
        if friction_N is not None or added_mass_N is not None:
            self.robots.physics.randomize(friction_N, added_mass_N)

    def _push_robots(self) -> None:
        """Apply a random velocity impulse to the robots that are due for a push, if enabled."""
        if "pushes" in self._randomized:
            pushed_K = np.flatnonzero(
                self._episode_steps_N % PUSH_INTERVAL_STEPS == PUSH_INTERVAL_STEPS - 1
            )
            velocity_K2 = self._rng.uniform(
                -MAX_PUSH_VELOCITY_M_S, MAX_PUSH_VELOCITY_M_S, (len(pushed_K), 2)
            )
            self.robots.physics.push(pushed_K, velocity_K2)

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the tensors and RNG state needed to resume the environment exactly."""
        import torch

        robots = self.robots
        tensors = {
            f"physics/{name}": tensor for name, tensor in robots.physics.state_dict().items()
        }
        tensors |= {name: getattr(robots, name) for name in CHECKPOINTED_ROBOT_ATTRIBUTES}
        tensors |= {
            key: torch.as_tensor(getattr(self, name))
            for key, name in CHECKPOINTED_ENV_ATTRIBUTES.items()
        }
        if self._noise is not None:
            tensors["noise"] = self._noise.get_state()
        return tensors, {"rng": self._rng.bit_generator.state}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the environment from the output of `state_dict`."""
        robots = self.robots
        prefix = "physics/"
        robots.physics.load_state_dict(
            {
                name.removeprefix(prefix): tensor
                for name, tensor in tensors.items()
                if prefix in name
            }
        )
        for name in CHECKPOINTED_ROBOT_ATTRIBUTES:
            setattr(robots, name, tensors[name].to(robots.device))
        for key, name in CHECKPOINTED_ENV_ATTRIBUTES.items():
            is_array, tensor = isinstance(getattr(self, name), np.ndarray), tensors[key]
            setattr(self, name, tensor.numpy() if is_array else tensor.to(robots.device))
        if self._noise is not None:
            restore_rng_state(self._noise, tensors["noise"])
        self._rng.bit_generator.state = state["rng"]
        robots.refresh()


CHECKPOINTED_ROBOT_ATTRIBUTES = ("commands_N3", "actions_N12", "gravity_N3", "diverged_N")
CHECKPOINTED_ENV_ATTRIBUTES = {
    "_clock_N": "_episode_steps_N",
    "_air_N4": "_air_time_N4",
    "_touched_N4": "_last_contacts_N4",
    "_asked_N": "_commanded_distance_N",
    "_went_N": "_traveled_distance_N",
    "levels_N": "levels_N",
    "_uphill_N": "_uphill_N",
    "observations_N48": "observations_N48",
}
"""Checkpoint key of each environment tensor, mapped to the attribute that holds it."""


def check_simulation_stable(num_diverged: int, num_robots: int) -> None:
    """Check that the simulation is numerically stable.

    Raises:
        WorkFailed: More than one robot, and more than 1% of all, diverged since the last update.
    """
    if num_diverged > max(1, MAX_DIVERGED_FRACTION * num_robots):
        raise WorkFailed(
            f"the physics simulation diverged for {num_diverged} of {num_robots} robots",
            "try a lower --stiffness or a higher --damping",
        )
