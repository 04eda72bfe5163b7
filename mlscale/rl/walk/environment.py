"""Where robots learn: what they are asked for, what they are worth, and how they start again.

Which episodes end, and what robots are asked for, is decided on the CPU, in NumPy, from one look a
step at who has fallen; all else stays on the robots' device. Letters: N robots; K some of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.core.errors import WorkFailed
from mlscale.core.seeding import derive_seed, generator, restore_draws
from mlscale.rl.robots.robot import CONTROL_STEP_S
from mlscale.rl.walk import rewards
from mlscale.rl.walk.walkers import Walkers

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.rl.robots.robot import Robot
    from mlscale.rl.walk.config import RobotsConfig

EPISODE_STEPS = 1_000
COMMAND_STEPS = 250
"""Steps between new commands, and between judgements of who copes with a slope."""
PUSH_STEPS = 500
PUSH_M_S = 0.7
LEVEL = np.radians(2.5)
"""How much steeper each level is."""
LAST_LEVEL = 10
COPES, GIVES_UP = 0.8, 0.4
"""A robot goes up a level above the first share of the distance asked for, down below the other."""
FRICTION = (0.4, 1.2)
BASE_MASS_SHARE = 0.25
MOST_DIVERGED = 0.01


class Taken(NamedTuple):
    """What a control step came to."""

    rewards_N: Tensor
    ended_N: Tensor
    """Whether an episode ended, by a fall or by time."""
    out_of_time_N: Tensor
    falls: int
    diverged: int
    means: dict[str, Tensor]
    """Of each term of the reward, without its weight."""


class Environment:
    """Robots that walk, fall and start again; the state that `saved` gives is all there is.

    Args:
        config: What they are asked to do.
        robot: All of them are.
        threads: Of physics on the CPU; None for all.
        device: Where the robots are.
    """

    def __init__(
        self, config: RobotsConfig, robot: Robot, threads: int | None = None, device: str = "cpu"
    ) -> None:
        import torch

        num = config.robots
        self._config, self._varies = config, set(config.randomise)
        self.walkers = Walkers(robot, num, threads, device)
        self._rng = generator(config.seed, "robots")
        self._noise = None
        if "noise" in self._varies:
            self._noise = torch.Generator(device).manual_seed(derive_seed(config.seed, "noise"))
        self._vary_bodies()
        # Clocks are spread, so that robots do not start again all at once.
        self._clock_N = self._rng.integers(0, EPISODE_STEPS, num)
        self._air_N4 = torch.zeros(num, 4, device=device)
        self._touched_N4 = torch.zeros(num, 4, dtype=torch.bool, device=device)
        self._asked_N, self._went_N = np.zeros(num), np.zeros(num)
        self.levels_N = np.zeros(num, np.int64)
        self._uphill_N = np.where(self._rng.random(num) < 0.5, -1.0, 1.0)
        everyone = np.arange(num)
        self._ask(everyone)
        self.walkers.place(everyone, self._rng)
        self.walkers.feel()
        self.observations_N48 = self.walkers.observe(self._noise)

    def step(self, actions_N12: Tensor) -> Taken:
        """Take a control step; robots that fall, or whose time is up, stand up again."""
        import torch

        walkers = self.walkers
        speeds_N12 = walkers.physics.states.joint_speeds_N12.clone()
        before_N12 = walkers.actions_N12
        self._push()
        walkers.drive(actions_N12)
        self._clock_N += 1
        step = rewards.Step(
            felt=walkers.felt,
            commands_N3=walkers.commands_N3,
            joint_accelerations_N12=(walkers.physics.states.joint_speeds_N12 - speeds_N12)
            / CONTROL_STEP_S,
            action_changes_N12=walkers.actions_N12 - before_N12,
            torques_N12=walkers.torques(),
            **self._strides(),
        )
        found = rewards.terms(step, self._config.reward.stride_s)
        counted = rewards.weighted(found, self._config.reward, CONTROL_STEP_S)
        means_9 = torch.stack([*found.values()]).nan_to_num_(0.0, 0.0, 0.0).mean(dim=1)
        fell_N, diverged_N = torch.stack([walkers.fallen_N, walkers.diverged_N]).cpu().numpy()
        out_of_time_N = (self._clock_N >= EPISODE_STEPS) & ~fell_N
        taken = Taken(
            rewards_N=rewards.total(counted).nan_to_num_(0.0, 0.0, 0.0),
            ended_N=torch.from_numpy(fell_N | out_of_time_N).to(walkers.device),
            out_of_time_N=torch.from_numpy(out_of_time_N).to(walkers.device),
            falls=int(fell_N.sum()),
            diverged=int(diverged_N.sum()),
            means=dict(zip(found, means_9.unbind(), strict=True)),
        )
        self._go_on(fell_N, out_of_time_N)
        self.observations_N48 = walkers.observe(self._noise)
        return taken

    def _strides(self) -> dict[str, Tensor]:
        """Return how long feet were in the air that came down now, and go on counting."""
        touches_N4 = self.walkers.physics.states.touches_N4
        down_N4 = touches_N4 | self._touched_N4  # contacts flicker
        self._touched_N4 = touches_N4
        landed_N4 = (self._air_N4 > 0) & down_N4
        air_N4 = self._air_N4 + CONTROL_STEP_S
        self._air_N4 = air_N4 * ~down_N4
        return {"air_N4": air_N4, "landed_N4": landed_N4}

    def _go_on(self, fell_N: NDArray[np.bool_], out_of_time_N: NDArray[np.bool_]) -> None:
        """Judge who copes with a slope, ask for new velocities, and let the fallen stand up."""
        is_due_N = self._clock_N % COMMAND_STEPS == 0
        if self._config.slopes:
            self._judge(is_due_N, fell_N)
        ended_K = np.flatnonzero(fell_N | out_of_time_N)
        self._clock_N[ended_K] = 0
        self._ask(np.flatnonzero(is_due_N | fell_N))
        if len(ended_K):
            self.walkers.place(ended_K, self._rng)
            where_K = self.walkers.where(ended_K)
            self._air_N4[where_K] = 0
            self._touched_N4[where_K] = False
            self.walkers.feel()

    def _judge(self, is_due_N: NDArray[np.bool_], fell_N: NDArray[np.bool_]) -> None:
        """Put robots that keep to their commands on steeper slopes, and others on gentler ones."""
        commands_N2 = self.walkers.commands_N3[:, :2].cpu().double().numpy()
        speed_N = np.linalg.norm(commands_N2, axis=1)
        velocity_N2 = self.walkers.felt.velocity_N3[:, :2].cpu().double().numpy()
        along_N = (commands_N2 * velocity_N2).sum(axis=1) / np.maximum(speed_N, 1e-6)
        self._asked_N += CONTROL_STEP_S * speed_N
        self._went_N += CONTROL_STEP_S * np.nan_to_num(along_N)
        judged_N = is_due_N | fell_N
        if not judged_N.any():
            return
        was_asked_N = self._asked_N > 0.5  # meters: less tells nothing
        rises_N = judged_N & ~fell_N & was_asked_N & (self._went_N > COPES * self._asked_N)
        sinks_N = judged_N & (fell_N | (was_asked_N & (self._went_N < GIVES_UP * self._asked_N)))
        levels_N = np.clip(self.levels_N + rises_N.astype(int) - sinks_N, 0, LAST_LEVEL)
        changed_K = np.flatnonzero(levels_N != self.levels_N)
        self.levels_N = levels_N
        self._asked_N[judged_N] = self._went_N[judged_N] = 0
        self.walkers.tilt(changed_K, (self._uphill_N * self.levels_N * LEVEL)[changed_K])

    def _ask(self, ids_K: NDArray[np.int64]) -> None:
        """Draw new commands for some robots."""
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
        walkers, drawn_K3 = self.walkers, torch.from_numpy(commands_K3).float()
        walkers.commands_N3[walkers.where(ids_K)] = drawn_K3.to(walkers.device)

    def _vary_bodies(self) -> None:
        """Give robots frictions and weights of their own, if they vary."""
        num, friction_N, more_kg_N = self._config.robots, None, None
        if "friction" in self._varies:
            friction_N = self._rng.uniform(*FRICTION, num)
        if "mass" in self._varies:
            base_kg = self.walkers.robot.model.body_mass[1]
            more_kg_N = base_kg * self._rng.uniform(-BASE_MASS_SHARE, BASE_MASS_SHARE, num)
        if friction_N is not None or more_kg_N is not None:
            self.walkers.physics.vary(friction_N, more_kg_N)

    def _push(self) -> None:
        """Give some robots another velocity, as a push does."""
        if "pushes" in self._varies:
            pushed_K = np.flatnonzero(self._clock_N % PUSH_STEPS == PUSH_STEPS - 1)
            by_K2 = self._rng.uniform(-PUSH_M_S, PUSH_M_S, (len(pushed_K), 2))
            self.walkers.physics.push(pushed_K, by_K2)

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return everything that going on from here needs."""
        import torch

        walkers = self.walkers
        tensors = {f"physics/{name}": one for name, one in walkers.physics.saved().items()}
        tensors |= {name: getattr(walkers, name) for name in DRIVEN}
        tensors |= {name: torch.as_tensor(getattr(self, name)) for name in KEPT}
        if self._noise is not None:
            tensors["noise"] = self._noise.get_state()
        return tensors, {"rng": self._rng.bit_generator.state}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        walkers = self.walkers
        start = "physics/"
        walkers.physics.load(
            {name.removeprefix(start): one for name, one in tensors.items() if start in name}
        )
        for name in DRIVEN:
            setattr(walkers, name, tensors[name].to(walkers.device))
        for name in KEPT:
            is_array, one = isinstance(getattr(self, name), np.ndarray), tensors[name]
            setattr(self, name, one.numpy() if is_array else one.to(walkers.device))
        if self._noise is not None:
            restore_draws(self._noise, tensors["noise"])
        self._rng.bit_generator.state = state["rng"]
        walkers.feel()


DRIVEN = ("commands_N3", "actions_N12", "gravity_N3", "diverged_N")
KEPT = (
    "_clock_N", "_air_N4", "_touched_N4", "_asked_N", "_went_N", "levels_N", "_uphill_N",
    "observations_N48",
)  # fmt: skip


def check_diverged(num_diverged: int, num_robots: int) -> None:
    """Check that the physics holds.

    Raises:
        WorkFailed: More than a robot, and 1 % of them, had to be reset since the last update.
    """
    if num_diverged > max(1, MOST_DIVERGED * num_robots):
        raise WorkFailed(
            f"the physics diverged for {num_diverged} of {num_robots} robots",
            "softer gains with --stiffness, or more --damping, may hold",
        )
