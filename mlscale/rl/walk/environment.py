"""Vectorized locomotion environment: velocity commands, rewards, resets and curricula.

Resets, commands and curricula are masks on the simulation device, and all state is updated in
place. A step therefore never waits for the device, and CUDA graphs can capture all of it but the
physics. Shape suffixes: N robots.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from mlscale.core.errors import WorkFailed
from mlscale.core.seeding import derive_seed, make_rng, restore_rng_state
from mlscale.rl.robots.physics import copy_selected_rows
from mlscale.rl.robots.robot import CONTROL_STEP_S, Robot
from mlscale.rl.robots.terrain import NUM_LAYOUTS_PER_TYPE
from mlscale.rl.walk import rewards
from mlscale.rl.walk.config import LocomotionConfig
from mlscale.rl.walk.curriculum import (
    MAX_LEVEL,
    SLOPE_PER_LEVEL_RAD,
    SLOPE_PROMOTION_THRESHOLD,
    TERRAIN_PROMOTION_THRESHOLD,
    Curriculum,
)
from mlscale.rl.walk.observations import ObservationLayout
from mlscale.rl.walk.robot_batch import RobotBatch
from mlscale.rl.walk.sampling import make_sampler, may_select_any
from mlscale.rl.walk.scaling import get_speed_scale
from mlscale.rl.walk.terrains import make_training_terrain

if TYPE_CHECKING:
    from mlscale.rl.robots.robot import Floats

COMMAND_INTERVAL_STEPS = 250
"""Control steps between command resampling and curriculum updates."""
EPISODE_STEPS = 1_000
TERRAIN_EPISODE_STEPS = COMMAND_INTERVAL_STEPS
"""A terrain level can change only at a reset, so each episode on terrain has one command."""
PUSHES_PER_EPISODE = 2
MAX_PUSH_VELOCITY_M_S = 0.7
CLEARANCE_LOOKAHEAD_S = 0.05
"""A foot's clearance is measured where it will be after this time, so it rises before a riser."""
FRICTION_RANGE = (0.4, 1.2)
MAX_ADDED_MASS_FRACTION = 0.25
MAX_DIVERGED_FRACTION = 0.01


class LocomotionStepResult(NamedTuple):
    """Rewards, episode terminations and statistics of one control step."""

    rewards_N: Tensor
    done_N: Tensor
    """Whether each episode ended, by a fall or by the time limit."""
    timed_out_N: Tensor
    fell_N: Tensor
    diverged_N: Tensor
    means: dict[str, Tensor]
    """Unweighted mean of each reward term over all robots."""


class LocomotionEnv:
    """Vectorized velocity-tracking environment that resets robots automatically.

    `threads` is the number of CPU physics threads; None uses all cores.

    Attributes:
        observations_ND: The current observations, which the next step overwrites.
        generators: The generators on the device that a step samples from.
    """

    def __init__(
        self,
        config: LocomotionConfig,
        robot: Robot,
        threads: int | None = None,
        device: str = "cpu",
    ) -> None:
        num = config.num_envs
        self._config = config
        self._randomized = set(config.randomize)
        self._speed_scale = get_speed_scale(config)
        terrain = make_training_terrain(config, robot, device)
        layout = ObservationLayout.from_config(config)
        self.robots = RobotBatch(robot, num, threads, device, layout=layout, terrain=terrain)
        self._types_N = np.array(terrain.types if terrain else ())
        self._max_episode_steps = TERRAIN_EPISODE_STEPS if terrain else EPISODE_STEPS
        self._is_slope_N = torch.from_numpy(self._types_N == "slope").to(device)
        self._rng = make_rng(config.seed, "robots")
        self._randomize_dynamics()
        # Randomize the initial episode lengths so that robots do not all reset at once.
        episode_steps_N = self._rng.integers(0, self._max_episode_steps, num)
        self._episode_steps_N = torch.from_numpy(episode_steps_N).to(device)
        uphill_N = np.where(self._rng.random(num) < 0.5, -1.0, 1.0)
        self._uphill_N = torch.from_numpy(uphill_N).to(device)
        self._sampler = make_sampler(self._rng, device)
        self.generators = self._sampler.generators
        self._noise = None
        if "noise" in self._randomized:
            self._noise = torch.Generator(device).manual_seed(derive_seed(config.seed, "noise"))
            self.generators += (self._noise,)
        self._air_time_N4 = torch.zeros(num, 4, device=device)
        self._last_contacts_N4 = torch.zeros(num, 4, dtype=torch.bool, device=device)
        self._last_speeds_N12 = torch.zeros(num, 12, device=device)
        self._last_actions_N12 = torch.zeros(num, 12, device=device)
        threshold = TERRAIN_PROMOTION_THRESHOLD if terrain else SLOPE_PROMOTION_THRESHOLD
        self.curriculum = Curriculum(num, threshold, device)
        all_N = torch.ones(num, dtype=torch.bool, device=device)
        self._assign_terrain(all_N)
        self._resample_commands(all_N)
        self.robots.reset(all_N, self._sampler)
        self.robots.refresh()
        self.observations_ND = self.robots.observe_all(self._noise)

    def begin_rollout(self) -> None:
        """Prepare for steps that must repeat after loading the `state_dict` that precedes them."""
        self._sampler.reseed()

    def step(self, actions_N12: Tensor) -> LocomotionStepResult:
        """Advance one control step and reset the robots that fell or reached the time limit."""
        self.begin_step(actions_N12)
        self.robots.physics.simulate()
        return self.finish_step()

    def begin_step(self, actions_N12: Tensor) -> None:
        """Run the part of `step` that precedes the physics."""
        robots = self.robots
        self._last_speeds_N12.copy_(robots.physics.states.joint_velocities_N12)
        self._last_actions_N12.copy_(robots.actions_N12)
        self._push_robots()
        robots.begin_step(actions_N12)

    def finish_step(self) -> LocomotionStepResult:
        """Run the part of `step` that follows the physics."""
        robots = self.robots
        robots.finish_step()
        self._episode_steps_N += 1
        speed_changes_N12 = robots.physics.states.joint_velocities_N12 - self._last_speeds_N12
        step = rewards.RewardInputs(
            body_frame=robots.body_frame,
            commands_N3=robots.commands_N3,
            joint_accelerations_N12=speed_changes_N12 / CONTROL_STEP_S,
            action_changes_N12=robots.actions_N12 - self._last_actions_N12,
            torques_N12=robots.torques(),
            **self._update_air_time(),
            **self._measure_gait(),
        )
        step = rewards.to_built_in_size(step, self._speed_scale)
        terms = rewards.compute_reward_terms(step, self._config.reward)
        weighted_terms = rewards.scale_reward_terms(terms, self._config.reward, CONTROL_STEP_S)
        term_means = torch.stack([*terms.values()]).nan_to_num_(0.0, 0.0, 0.0).mean(dim=1)
        fell_N = robots.fallen_N
        timed_out_N = (self._episode_steps_N >= self._max_episode_steps) & ~fell_N
        result = LocomotionStepResult(
            rewards_N=rewards.sum_reward_terms(weighted_terms).nan_to_num_(0.0, 0.0, 0.0),
            done_N=fell_N | timed_out_N,
            timed_out_N=timed_out_N,
            fell_N=fell_N,
            diverged_N=robots.diverged_N.clone(),
            means=dict(zip(terms, term_means.unbind(), strict=True)),
        )
        self._reset_and_resample(fell_N, timed_out_N)
        self.observations_ND.copy_(robots.observe_all(self._noise))
        return result

    def _update_air_time(self) -> dict[str, Tensor]:
        """Update each foot's air time; return the air times and the mask of feet that landed."""
        contacts_N4 = self.robots.physics.states.contacts_N4
        down_N4 = contacts_N4 | self._last_contacts_N4  # filter out contact flicker
        self._last_contacts_N4.copy_(contacts_N4)
        landed_N4 = (self._air_time_N4 > 0) & down_N4
        air_N4 = self._air_time_N4 + CONTROL_STEP_S
        self._air_time_N4.copy_(air_N4 * ~down_N4)
        return {"air_N4": air_N4, "landed_N4": landed_N4}

    def _measure_gait(self) -> dict[str, Tensor]:
        """Return the reward inputs for foot clearance, slip, base height and collisions."""
        robots = self.robots
        sensors = robots.read_gait_sensors()
        velocities_N42 = sensors.foot_velocities_N43[:, :, :2]
        ahead_N43 = sensors.foot_positions_N43.clone()
        ahead_N43[:, :, :2] += CLEARANCE_LOOKAHEAD_S * velocities_N42
        return {
            "contacts_N4": robots.physics.states.contacts_N4,
            "foot_speeds_N4": velocities_N42.norm(dim=2),
            "foot_heights_N4": robots.compute_foot_heights(ahead_N43) / robots.standing_height,
            "base_height_N": robots.base_height_N / robots.standing_height,
            "collisions_N": sensors.collisions_N,
        }

    def _reset_and_resample(self, fell_N: Tensor, timed_out_N: Tensor) -> None:
        """Update the curriculum, resample commands and reset finished episodes."""
        robots = self.robots
        has_curriculum = self._config.slopes or robots.terrain is not None
        if has_curriculum:
            velocity_N2 = robots.body_frame.velocity_N3[:, :2]
            self.curriculum.record_step(robots.commands_N3[:, :2], velocity_N2)
        is_due_N = self._episode_steps_N % COMMAND_INTERVAL_STEPS == 0
        if may_select_any(is_due_N | fell_N):
            if has_curriculum:
                self._update_levels(is_due_N, fell_N)
            self._resample_commands(is_due_N | fell_N)
        ended_N = fell_N | timed_out_N
        if may_select_any(ended_N):
            self._episode_steps_N.masked_fill_(ended_N, 0)
            self._assign_terrain(ended_N)
            robots.reset(ended_N, self._sampler)
            self._air_time_N4.masked_fill_(ended_N[:, None], 0)
            self._last_contacts_N4.masked_fill_(ended_N[:, None], False)
            robots.refresh()

    def _update_levels(self, is_due_N: Tensor, fell_N: Tensor) -> None:
        """Move robots that track their commands up a level, and demote those that fail."""
        previous_levels_N = self.curriculum.levels_N.clone()
        passed_top_N = self.curriculum.update_levels(is_due_N, fell_N)
        if self._config.slopes:
            self._set_slopes(self.curriculum.levels_N != previous_levels_N)
        else:  # Revisit the easier levels, so that the policy does not forget them.
            self._sample_levels(passed_top_N)

    def _sample_levels(self, mask_N: Tensor) -> None:
        levels_N = self._sampler.sample_integers(mask_N, MAX_LEVEL + 1)
        copy_selected_rows(self.curriculum.levels_N, mask_N, levels_N)

    def _set_slopes(self, mask_N: Tensor) -> None:
        """Put the selected robots on the slopes of their levels."""
        if may_select_any(mask_N):
            slopes_N = self._uphill_N * self.curriculum.levels_N * SLOPE_PER_LEVEL_RAD
            self.robots.set_slopes(mask_N, slopes_N)

    def _assign_terrain(self, mask_N: Tensor) -> None:
        """Give robots that start an episode on terrain a random layout at their level."""
        terrain = self.robots.terrain
        if terrain is None:
            return
        if not self._config.curriculum:
            self._sample_levels(mask_N)
        levels_N = self.curriculum.levels_N.double()
        step_heights_N = self._config.ground.max_step_height * levels_N / MAX_LEVEL
        copy_selected_rows(terrain.step_heights_N, mask_N, step_heights_N)
        layout_ids_N = self._sampler.sample_integers(mask_N, NUM_LAYOUTS_PER_TYPE)
        copy_selected_rows(terrain.layout_ids_N, mask_N, layout_ids_N)
        self._set_slopes(mask_N & self._is_slope_N)

    def compute_mean_levels(self, levels_N: Floats) -> dict[str, float]:
        """Average a host copy of the curriculum's levels for the log; none on flat ground."""
        if self.robots.terrain is None:
            return {"slope_level": float(levels_N.mean())} if self._config.slopes else {}
        return {"terrain_level": float(levels_N.mean())} | {
            f"terrain_level/{name}": float(levels_N[self._types_N == name].mean())
            for name in dict.fromkeys(self.robots.terrain.types)
        }

    def _resample_commands(self, mask_N: Tensor) -> None:
        """Sample new velocity commands for the selected robots."""
        if self._config.commands == "forward":
            commands_N3 = F.pad(self._sampler.sample_uniform(mask_N, 0.3, 1.0, 1), (0, 2))
        else:
            commands_N3 = self._sampler.sample_uniform(mask_N, -1, 1, 3)
            commands_N3[:, 1].mul_(0.6)
            velocity_N2 = commands_N3[:, :2]
            velocity_N2.masked_fill_(velocity_N2.norm(dim=1, keepdim=True) < 0.2, 0)
        commands_N3[:, :2].mul_(self._speed_scale)
        commands_N3[:, 2].mul_(1 / self._speed_scale)
        copy_selected_rows(self.robots.commands_N3, mask_N, commands_N3)

    def _randomize_dynamics(self) -> None:
        """Randomize each robot's friction and base mass, if enabled."""
        num = self._config.num_envs
        friction_N = None
        added_mass_N = None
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
            interval = self._max_episode_steps // PUSHES_PER_EPISODE
            is_due_N = self._episode_steps_N % interval == interval - 1
            limit = MAX_PUSH_VELOCITY_M_S
            velocity_N2 = self._sampler.sample_uniform(is_due_N, -limit, limit, 2)
            self.robots.physics.push(is_due_N, self._speed_scale * velocity_N2)

    def list_tensors(self) -> list[Tensor]:
        """Return all tensors that a step on a GPU writes."""
        return [
            *self.robots.physics.list_tensors(),
            *self._get_checkpointed_tensors().values(),
            self._last_speeds_N12,
            self._last_actions_N12,
        ]

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the tensors and RNG state needed to resume the environment exactly."""
        physics = self.robots.physics
        tensors = {f"physics/{name}": tensor for name, tensor in physics.state_dict().items()}
        tensors |= {key: tensor.clone() for key, tensor in self._get_checkpointed_tensors().items()}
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
        for key, tensor in self._get_checkpointed_tensors().items():
            tensor.copy_(tensors[key])
        if self._noise is not None:
            restore_rng_state(self._noise, tensors["noise"])
        self._rng.bit_generator.state = state["rng"]
        robots.refresh()

    def _get_checkpointed_tensors(self) -> dict[str, Tensor]:
        robots = self.robots
        tensors = {
            "commands_N3": robots.commands_N3,
            "actions_N12": robots.actions_N12,
            "gravity_N3": robots.gravity_N3,
            "diverged_N": robots.diverged_N,
            "_clock_N": self._episode_steps_N,
            "_air_N4": self._air_time_N4,
            "_touched_N4": self._last_contacts_N4,
            "_asked_N": self.curriculum.commanded_distance_N,
            "_went_N": self.curriculum.traveled_distance_N,
            "levels_N": self.curriculum.levels_N,
            "_uphill_N": self._uphill_N,
            "observations_N48": self.observations_ND,
        }
        if robots.terrain is not None:
            tensors["terrain/feet"] = robots.feet_N42
            tensors["terrain/layout_ids"] = robots.terrain.layout_ids_N
            tensors["terrain/step_heights"] = robots.terrain.step_heights_N
        return tensors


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
