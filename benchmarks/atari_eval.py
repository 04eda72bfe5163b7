"""Benchmark Atari evaluation speed against Stable-Baselines3, Gymnasium and AtariVectorEnv.

Run: python benchmarks/atari_eval.py [--rounds 5] [--games pong,breakout]
The baselines require `pip install stable-baselines3 opencv-python-headless`.

Every method runs the same policy on the same game, with sticky actions, all 18 actions, frame skip
4, four stacked 84x84 grayscale frames, unclipped rewards and full episodes. Methods are
interleaved, and ratios are computed within each round. Throughput is in emulator frames per second
of wall time. The remaining differences are:

- Baseline environments are created before timing starts. mlscale's time includes creating its
  emulators and seeding each episode chunk, which no baseline does.
- Baselines keep their defaults: ALE's cap of 108,000 frames, and FIRE on reset in
  Stable-Baselines3. mlscale uses the `saber` protocol. No episode here reaches the cap.
- Baselines use eight environments and one torch thread; two threads or sixteen environments were no
  faster. mlscale uses the `atari eval` defaults: sixteen environments, one torch thread.
"""

from __future__ import annotations

import argparse
import os
import platform
import statistics
import time
from importlib.metadata import version
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable

BASELINE_NUM_ENVS = 8
STICKY_PROB = 0.25
NUM_ACTIONS = 18
MLSCALE_NUM_ENVS = 16  # the default of `atari eval`
BASELINE_TORCH_THREADS = 1


def build_nature_cnn() -> Any:
    """Build the Nature DQN network with fixed random weights."""
    import torch
    from torch import nn

    torch.manual_seed(0)
    network = nn.Sequential(
        nn.Conv2d(4, 32, 8, stride=4),
        nn.ReLU(),
        nn.Conv2d(32, 64, 4, stride=2),
        nn.ReLU(),
        nn.Conv2d(64, 64, 3),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(3136, 512),
        nn.ReLU(),
        nn.Linear(512, NUM_ACTIONS),
    )
    return network.eval()


def measure_mlscale(game: str, policy: str, episodes: int, number_format: str = "float32") -> float:
    """Measure mlscale's evaluation throughput in frames per second."""
    from mlscale.rl.atari.agents.actions import FULL_ACTION_SET
    from mlscale.rl.atari.agents.base import Task
    from mlscale.rl.atari.agents.baselines import RandomAgent
    from mlscale.rl.atari.agents.network_agent import NetworkAgent
    from mlscale.rl.atari.agents.number_format import acting_network
    from mlscale.rl.atari.play.async_env import Episode, EpisodeSeeds, split_into_chunks
    from mlscale.rl.atari.play.episodes import play_episodes
    from mlscale.rl.atari.play.jobs import POLICY_THREADS
    from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS

    task = Task(game=game, action_ids=FULL_ACTION_SET)
    if policy == "cnn":
        import torch

        torch.set_num_threads(POLICY_THREADS)
        network = acting_network(build_nature_cnn(), number_format)

    def make_agent(group: int) -> Any:
        if policy == "random":
            return RandomAgent(task)
        return NetworkAgent(network, FULL_ACTION_SET, task)

    starts = [EpisodeSeeds(episode=n, emulator_seed=n, agent_seed=n) for n in range(episodes)]
    start_s = time.perf_counter()
    events = play_episodes(
        game,
        EVAL_PROTOCOLS["saber"],
        split_into_chunks(starts, episodes),
        make_agent,
        num_actions=NUM_ACTIONS,
        max_envs=MLSCALE_NUM_ENVS,
    )
    frames = sum(event.frames for event in events if isinstance(event, Episode))
    return frames / (time.perf_counter() - start_s)


def measure_atari_vector_env(game: str, policy: str, episodes: int) -> float:
    """Measure the throughput of ale-py's vector environment under random actions."""
    from ale_py.vector_env import AtariVectorEnv

    env = AtariVectorEnv(
        game,
        BASELINE_NUM_ENVS,
        repeat_action_probability=STICKY_PROB,
        full_action_space=True,
        reward_clipping=False,
        use_fire_reset=False,
        noop_max=0,
    )
    generator = np.random.default_rng(0)
    env.reset(seed=0)
    steps = ended = 0
    start_s = time.perf_counter()
    while ended < episodes:
        actions = generator.integers(NUM_ACTIONS, size=BASELINE_NUM_ENVS)
        _, _, terminated, truncated, _ = env.step(actions)
        ended += int((terminated | truncated).sum())
        steps += BASELINE_NUM_ENVS
    return 4 * steps / (time.perf_counter() - start_s)


def measure_gymnasium_async(game: str, policy: str, episodes: int) -> float:
    """Measure the throughput of a plain loop over Gymnasium's `AsyncVectorEnv`."""
    import gymnasium
    import torch

    torch.set_num_threads(BASELINE_TORCH_THREADS)
    network = build_nature_cnn()
    env = gymnasium.vector.AsyncVectorEnv([_make_gymnasium_factory(game)] * BASELINE_NUM_ENVS)
    generator = np.random.default_rng(0)
    observations, _ = env.reset(seed=0)
    steps = ended = 0
    start_s = time.perf_counter()
    with torch.inference_mode():
        while ended < episodes:
            if policy == "random":
                actions = generator.integers(NUM_ACTIONS, size=BASELINE_NUM_ENVS)
            else:
                frames = torch.from_numpy(np.ascontiguousarray(observations))
                actions = network(frames.float() / 255).argmax(dim=1).numpy()
            observations, _, terminated, truncated, _ = env.step(actions)
            ended += int((terminated | truncated).sum())
            steps += BASELINE_NUM_ENVS
    elapsed_s = time.perf_counter() - start_s
    env.close()
    return 4 * steps / elapsed_s


def _make_gymnasium_factory(game: str) -> Callable[[], Any]:
    def make() -> Any:
        import ale_py
        import gymnasium
        from gymnasium.wrappers import AtariPreprocessing, FrameStackObservation

        gymnasium.register_envs(ale_py)
        env = gymnasium.make(
            _ale_id(game),
            frameskip=1,
            full_action_space=True,
            repeat_action_probability=STICKY_PROB,
        )
        return FrameStackObservation(AtariPreprocessing(env, noop_max=0), 4)

    return make


def _ale_id(game: str) -> str:
    from mlscale.rl.atari.games import find_game

    return find_game(game).ale_id


def measure_sb3_evaluate_policy(game: str, policy: str, episodes: int) -> float:
    """Measure the throughput of Stable-Baselines3's `evaluate_policy` on a `SubprocVecEnv`."""
    import ale_py
    import gymnasium
    import torch
    from stable_baselines3 import DQN
    from stable_baselines3.common.atari_wrappers import AtariWrapper
    from stable_baselines3.common.evaluation import evaluate_policy
    from stable_baselines3.common.monitor import Monitor
    from stable_baselines3.common.vec_env import SubprocVecEnv, VecFrameStack, VecTransposeImage

    torch.set_num_threads(BASELINE_TORCH_THREADS)

    def make() -> Any:
        gymnasium.register_envs(ale_py)
        env = gymnasium.make(
            _ale_id(game),
            frameskip=1,
            full_action_space=True,
            repeat_action_probability=STICKY_PROB,
        )
        wrapped = AtariWrapper(env, noop_max=0, terminal_on_life_loss=False, clip_reward=False)
        return Monitor(wrapped)

    env = VecTransposeImage(VecFrameStack(SubprocVecEnv([make] * BASELINE_NUM_ENVS), 4))
    model = DQN("CnnPolicy", env, buffer_size=1, device="cpu")
    _copy_weights(model)
    if policy == "random":
        generator = np.random.default_rng(0)
        model.predict = lambda observations, **_: (  # type: ignore[method-assign]
            generator.integers(NUM_ACTIONS, size=len(observations)),
            None,
        )
    steps = 0

    def count(local: dict[str, Any], _: dict[str, Any]) -> None:
        nonlocal steps
        steps += 1

    start_s = time.perf_counter()
    evaluate_policy(model, env, n_eval_episodes=episodes, callback=count)
    elapsed_s = time.perf_counter() - start_s
    env.close()
    return 4 * steps / elapsed_s


def _copy_weights(model: Any) -> None:
    """Copy the benchmark's Nature CNN weights into a Stable-Baselines3 model."""
    source = build_nature_cnn().state_dict()
    target = model.q_net.state_dict()
    values = iter(source.values())
    model.q_net.load_state_dict({name: next(values) for name in target})


METHODS_BY_POLICY: dict[str, dict[str, Callable[[str, str, int], float]]] = {
    "random": {
        "mlscale": measure_mlscale,
        "AtariVectorEnv only": measure_atari_vector_env,
        "gymnasium AsyncVectorEnv": measure_gymnasium_async,
        "SB3 evaluate_policy": measure_sb3_evaluate_policy,
    },
    "cnn": {
        "mlscale": measure_mlscale,
        "mlscale bfloat16": lambda *task: measure_mlscale(*task, number_format="bfloat16"),
        "gymnasium AsyncVectorEnv": measure_gymnasium_async,
        "SB3 evaluate_policy": measure_sb3_evaluate_policy,
    },
}


def run_benchmark(games: list[str], rounds: int, episodes: int) -> None:
    """Run the methods in interleaved rounds and print a Markdown table per game and policy."""
    from mlscale.core.devices import resolve_dtype

    print(_describe_machine())
    skipped = ""
    if resolve_dtype("auto", "cpu") != "bfloat16":
        skipped = "mlscale bfloat16"
        print(f"skipping {skipped}: this CPU emulates bfloat16, which is tens of times slower")
    for game in games:
        for policy, all_methods in METHODS_BY_POLICY.items():
            methods = {name: method for name, method in all_methods.items() if name != skipped}
            throughputs: dict[str, list[float]] = {name: [] for name in methods}
            for _ in range(rounds):
                for name, measure_fps in methods.items():
                    throughputs[name].append(measure_fps(game, policy, episodes))
            print(f"\n{game}, {policy} policy, {episodes} episodes, {rounds} rounds\n")
            _print_table(throughputs)


def _print_table(throughputs: dict[str, list[float]]) -> None:
    print("| method | frames/s median (min to max) | mlscale / method, median (min to max) |")
    print("| --- | ---: | ---: |")
    mlscale_fps = throughputs["mlscale"]
    for name, values in throughputs.items():
        ratios = [fps / method_fps for fps, method_fps in zip(mlscale_fps, values, strict=True)]
        print(
            f"| {name} | {_format_median_and_range(values, '.0f')} | "
            f"{_format_median_and_range(ratios, '.2f')} |",
            flush=True,
        )


def _format_median_and_range(values: list[float], number_spec: str) -> str:
    median = statistics.median(values)
    return f"{median:{number_spec}} ({min(values):{number_spec}} to {max(values):{number_spec}})"


def _describe_machine() -> str:
    packages = ("ale-py", "gymnasium", "stable-baselines3", "torch", "numpy")
    versions = ", ".join(f"{name} {version(name)}" for name in packages)
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return f"{platform.machine()}, {cores} cores, Python {platform.python_version()}, {versions}"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--games", default="pong,breakout")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--episodes", type=int, default=96)
    arguments = parser.parse_args()
    run_benchmark(arguments.games.split(","), arguments.rounds, arguments.episodes)
