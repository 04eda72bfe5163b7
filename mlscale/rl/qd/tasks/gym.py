"""Gymnasium task: evolve MLP policies, with descriptors taken from the observations.

Additional shape suffix: S flattened observations.
"""

from __future__ import annotations

import contextlib
import copy
import math
import warnings
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import gymnasium
import numpy as np

from mlscale.core.errors import MlscaleError, UserError, make_unknown_name_error
from mlscale.core.resources.allocations import Allocation, count_mlp_parameters
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.seeding import derive_seed, make_rng
from mlscale.core.system.interrupts import shield_child_processes
from mlscale.core.system.script_state import run_as_script
from mlscale.core.system.shell import quote_argument
from mlscale.core.user_code.gym_envs import find_env_constructor, translate_env_creation_errors
from mlscale.core.user_code.loading import load_user_module
from mlscale.rl.qd.cells import parse_cells
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.tasks.base import BehaviorDescriptor
from mlscale.rl.qd.tasks.config import (
    BUILTIN_TASKS,
    UNIT_BOUNDS,
    ObservationDescriptor,
    expand_descriptor_bounds,
    parse_observation_descriptors,
)
from mlscale.rl.qd.tasks.outputs import FloatArray
from mlscale.rl.qd.tasks.policy import MlpPolicy
from mlscale.rl.qd.tasks.user_task import (
    IMPORT_SEED,
    UserTask,
    seed_generators,
    seed_global_generators,
)

if TYPE_CHECKING:
    from torch import Generator, Tensor


DEFAULT_MAX_EPISODE_STEPS = 1000
NUM_DEFAULT_DESCRIPTORS = 2
MAX_ENVS = 32
"""Number of environments that are stepped together, each with its own policy."""
NUM_PROBE_STEPS = 32
NUM_OFFSET_POLICIES = 16
BYTES_PER_PROBE_GENE = 16
"""Memory for a float64 copy of a random genome, and for the samples that it is built from."""


class GymTask(UserTask):
    """Task whose genes are the parameters of an `MlpPolicy` in a Gymnasium environment.

    Fitness is the return, and descriptors are final or mean observations, both averaged over the
    episodes. Episode i of every solution starts with `reset(seed=config.seed + i)`. The mean covers
    the observations that `step` returns.

    Raises:
        UserError: The environment is unknown, unsupported or fails, or a descriptor is invalid.
    """

    gene_bounds = None
    fitness = "episode return"

    def __init__(self, config: RunConfig) -> None:
        self.name = config.task
        self._create_env = _load_constructor(config.task)
        if config.genes is not None or config.gene_bounds != UNIT_BOUNDS:
            raise UserError(
                "a Gymnasium task does not support --genes or --gene-bounds",
                "its genes are the policy's unbounded weights; set their number with --hidden",
            )
        self._env_kwargs = dict(config.env_kwargs or {})
        if config.max_episode_steps is not None:
            self._env_kwargs["max_episode_steps"] = config.max_episode_steps
        self._search_seeds = range(config.seed, config.seed + config.episodes)
        self._seeds: Sequence[int] = self._search_seeds
        self._envs: list[gymnasium.Env[Any, Any]] = []
        self._reuses_envs = True
        with contextlib.closing(self):
            (env,) = self._get_envs(1)
            limit = env.spec.max_episode_steps if env.spec else None
            self._max_steps = limit or DEFAULT_MAX_EPISODE_STEPS
            self._policy = MlpPolicy(env, config.hidden)
            self.num_genes = self._policy.num_genes
            self._selection = _select_descriptors(config, self._policy)
            self.descriptors = _build_descriptors(config, self._selection, self._policy)
            check_sizes(config, self._estimate_probes)
            self._check_determinism()
            if config.offset is None:
                self.offset = self._estimate_offset()
        self.protocol = {
            "hidden": list(config.hidden),
            "episodes": config.episodes,
            "max_episode_steps": self._max_steps,
            **({"env_kwargs": config.env_kwargs} if config.env_kwargs else {}),
        }

    def sample(self, num: int, generator: Generator) -> Tensor:
        """Sample policies whose weights and biases have variance 1 / fan_in."""
        import torch

        genomes_BD = torch.randn(num, self.num_genes, generator=generator, device=generator.device)
        return genomes_BD.mul_(torch.from_numpy(self._get_init_stds()).to(generator.device))

    def evaluate_array(self, genomes_BD: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Play the episodes of each policy, and return the mean returns and descriptors.

        Raises:
            UserError: The environment raises, or returns an invalid value.
        """
        outcomes = []
        for start in range(0, len(genomes_BD), MAX_ENVS):
            group_bD = genomes_BD[start : start + MAX_ENVS]
            total = sum(self._play(group_bD, seed, self._max_steps) for seed in self._seeds)
            outcomes.append(np.divide(total, len(self._seeds)))
        outcomes_Bk = np.concatenate(outcomes)
        return outcomes_Bk[:, 0].copy(), outcomes_Bk[:, 1:].copy()

    def select_episodes(self, seed: int | None) -> None:
        """Evaluate on new episodes that follow from a seed, or with None, on the search's."""
        self._seeds = self._search_seeds
        if seed is not None:
            self._seeds = [derive_seed(seed, index) for index in range(len(self._search_seeds))]

    def play_episode(self, genome_1D: FloatArray, seed: int) -> float:
        """Return one policy's return in the episode that starts with `reset(seed=seed)`."""
        seed_generators(seed)  # for an environment that does not sample from `np_random`
        return float(self._rollout(genome_1D, seed, self._max_steps)[0][0])

    @run_as_script()
    def close(self) -> None:
        """Close the environments."""
        while self._envs:
            with contextlib.suppress(Exception):  # A failed simulator must not hide its error.
                self._envs.pop().close()

    def _play(self, genomes_BD: FloatArray, seed: int, max_steps: int) -> FloatArray:
        """Play one episode per policy, and return its return and descriptors as (B, 1 + K)."""
        returns_B, final_BS, mean_BS = self._rollout(genomes_BD, seed, max_steps)
        statistics = {"final": final_BS, "mean": mean_BS}
        columns = [statistics[statistic][:, index] for statistic, index in self._selection]
        return np.stack([returns_B, *columns], axis=1)

    @run_as_script()
    def _rollout(
        self, genomes_BD: FloatArray, seed: int, max_steps: int
    ) -> tuple[FloatArray, FloatArray, FloatArray]:
        """Return each policy's return (B,), final observation (B, S) and mean observation."""
        policy = self._policy
        envs = self._get_envs(len(genomes_BD))
        layers = policy.unpack_layers(genomes_BD)
        returns = [0.0] * len(envs)
        lengths = [0] * len(envs)
        running = list(range(len(envs)))
        try:
            observations_BS = np.array([policy.flatten(env.reset(seed=seed)[0]) for env in envs])
            sums_BS = np.zeros_like(observations_BS)
            for step in range(1, max_steps + 1):
                actions = policy.compute_actions(layers, observations_BS)
                stepped, running = running, []
                for row in stepped:
                    observation, reward, terminated, truncated, _ = envs[row].step(actions[row])
                    observations_BS[row] = policy.flatten(observation)
                    returns[row] += reward if type(reward) is float else np.asarray(reward).item()
                    lengths[row] = step
                    if not (terminated or truncated):
                        running.append(row)
                rows = slice(None) if len(stepped) == len(envs) else stepped
                sums_BS[rows] += observations_BS[rows]
                if not running:
                    break
        except MlscaleError:
            raise
        except (Exception, SystemExit) as error:
            raise self.translate_error(error) from error
        return np.array(returns), observations_BS, sums_BS / np.array(lengths)[:, None]

    def _get_envs(self, num: int) -> list[gymnasium.Env[Any, Any]]:
        if not self._reuses_envs:
            self.close()
        while len(self._envs) < num:
            with (
                seed_global_generators(IMPORT_SEED),  # e.g. for a randomly generated layout
                shield_child_processes(),  # e.g. an external simulator
                warnings.catch_warnings(),
                translate_env_creation_errors(self.name),
            ):
                warnings.filterwarnings("ignore", module="gymnasium")
                self._envs.append(self._create_env(**copy.deepcopy(self._env_kwargs)))
        return self._envs[:num]

    def _get_init_stds(self) -> FloatArray:
        shapes = self._policy.layer_shapes
        stds = np.array([num_in**-0.5 for num_in, _ in shapes], np.float32)
        return stds.repeat([(num_in + 1) * num_out for num_in, num_out in shapes])

    def _sample_probe_policies(self, num: int) -> FloatArray:
        """Sample random policies that do not depend on the run's seed."""
        noise_BD = make_rng(0, "probe").standard_normal((num, self.num_genes), np.float32)
        return np.asarray(noise_BD * self._get_init_stds())

    def _estimate_probes(self, config: RunConfig) -> list[Allocation]:
        shapes = self._policy.layer_shapes
        num_genes = count_mlp_parameters(shapes[0][0], *filter(None, config.hidden), shapes[-1][1])
        num_bytes = NUM_OFFSET_POLICIES * BYTES_PER_PROBE_GENE * num_genes
        return [Allocation("the policies", num_bytes, ("hidden",))]

    def _check_determinism(self) -> None:
        """Use a new instance for every episode if `reset` does not erase the previous episode."""
        genome_1D = self._sample_probe_policies(1)

        def play_start() -> bytes:
            outputs = self._rollout(genome_1D, 0, min(NUM_PROBE_STEPS, self._max_steps))
            return b"".join(values.tobytes() for values in outputs)

        first = play_start()
        repeated = play_start()
        self.close()
        if play_start() != first:
            self.notes = (
                f"{self.name} is not deterministic given its seed, so replaying an elite can "
                "give another return; sample from self.np_random",
            )
        elif repeated != first:
            self._reuses_envs = False
            self.notes = (
                f"{self.name} keeps state across episodes, so each episode uses a new instance",
            )

    def _estimate_offset(self) -> float:
        """Return twice the lowest return of a few random policies if it is negative, and else 0.

        It is rounded down to one significant digit, so that other machines find the same value.
        """
        genomes_BD = self._sample_probe_policies(NUM_OFFSET_POLICIES)
        returns_B = self._rollout(genomes_BD, 0, self._max_steps)[0]
        lowest = 2 * float(returns_B[np.isfinite(returns_B)].min(initial=0.0))
        if lowest == 0:
            return 0.0
        exponent = math.floor(math.log10(-lowest))
        return float(f"{math.floor(lowest / 10.0**exponent)}e{exponent}")


def _load_constructor(name: str) -> Callable[..., Any]:
    """Import the module that registers `ID` or `module:ID`, and return the constructor."""
    location, _, env_id = name.rpartition(":")
    if location:
        load_user_module(location, "--task")
    if create := find_env_constructor(env_id, "--task"):
        return create
    if env_id.endswith(".py"):
        raise UserError(
            f"--task {name} does not name a function",
            f"use --task {quote_argument(f'{name}:FUNCTION')}",
        )
    if location:
        raise UserError(f"{location} does not register an environment with the ID {env_id!r}")
    listing = (
        f"built-in tasks: {', '.join(BUILTIN_TASKS)}; or give a Gymnasium environment ID, or a "
        "custom task as FILE.py:FUNCTION or module:function"
    )
    raise make_unknown_name_error(
        "task", name, (*BUILTIN_TASKS, *gymnasium.registry), listing=listing
    )


def _select_descriptors(config: RunConfig, policy: MlpPolicy) -> list[ObservationDescriptor]:
    """Parse `--descriptor`, or choose the means of the first observations, bounded ones first."""
    size = len(policy.low_S)
    shape = parse_cells(config.cells)
    if config.descriptor == "position":
        num = NUM_DEFAULT_DESCRIPTORS if isinstance(shape, int) else len(shape)
        indices = sorted(np.argsort(~policy.is_bounded_S, kind="stable")[:num].tolist())
        selection = [ObservationDescriptor("mean", index) for index in indices]
    elif config.descriptor == "gait":
        raise UserError(
            "--descriptor gait requires the quadruped task",
            "select observations by index, e.g. --descriptor final:0,mean:2",
        )
    else:
        selection = parse_observation_descriptors(config.descriptor)
    for statistic, index in selection:
        if index >= size:
            raise UserError(
                f"--descriptor {statistic}:{index} is out of range: {config.task} has {size} "
                "observations",
                f"use indices from 0 to {size - 1}",
            )
    if not isinstance(shape, int) and len(shape) != len(selection):
        raise UserError(
            f"--cells {config.cells} has {len(shape)} cell counts for {len(selection)} descriptors",
            f"give one count per descriptor, e.g. --cells {','.join(['10'] * len(selection))}",
        )
    return selection


def _build_descriptors(
    config: RunConfig, selection: Sequence[ObservationDescriptor], policy: MlpPolicy
) -> tuple[BehaviorDescriptor, ...]:
    """Name the descriptors, and take their bounds from `--bounds` or the observation space."""
    if config.bounds is not None:
        pairs = expand_descriptor_bounds(config.bounds, len(selection))
    else:
        pairs = []
        for _, index in selection:
            if not policy.is_bounded_S[index]:
                text = ",".join(f"{statistic}:{number}" for statistic, number in selection)
                raise UserError(
                    f"observation {index} of {config.task} has no finite bounds",
                    f"give one LOW,HIGH pair per descriptor, e.g. --descriptor {text} --bounds "
                    + ",".join(["-1,1"] * len(selection)),
                )
            pairs.append((float(policy.low_S[index]), float(policy.high_S[index])))
    return tuple(
        BehaviorDescriptor(f"{statistic} observation {index}", *pair)
        for (statistic, index), pair in zip(selection, pairs, strict=True)
    )
