"""The rows of `breadth.py` for `mlscale atari`."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from breadth_rows.row import TORCH_LIBRARIES, Row

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

GAMES = ("Alien", "Qbert")
NUM_SEEDS = 5
EPISODES_PER_MONITOR = 2_000
MAX_LINKS_PER_FILE = 50_000
MAX_FRAMES = 1_000
MIN_TRAIN_FRAMES = 16_384
"""Enough to finish episodes of Breakout, so that the smallest job also plots its curves."""


def iter_run_directories(num_runs: int = len(GAMES) * NUM_SEEDS) -> Iterator[tuple[Path, str]]:
    """Create and yield the directory of each training run, with its game."""
    for index in range(num_runs):
        seed, game = divmod(index, len(GAMES))
        directory = Path(f"logs/dqn/{GAMES[game].lower()}/seed{seed}")
        directory.mkdir(parents=True)
        yield directory, GAMES[game]


def sample_scores(count: int) -> Any:
    """Return different random game scores in every call."""
    import numpy as np

    return np.random.default_rng().integers(100, 3_000, count)


def write_csv(path: Path | str, columns: dict[str, Any], preamble: str = "") -> None:
    """Write a table without quotes."""
    import pyarrow as pa
    import pyarrow.csv

    with Path(path).open("wb") as file:
        file.write(f"{preamble}{','.join(columns)}\n".encode())
        options = pyarrow.csv.WriteOptions(include_header=False, quoting_style="none")
        pyarrow.csv.write_csv(pa.table(columns), file, options)


def write_csv_logs(size: int) -> None:
    """Write ten logs with a return and a loss at the end of each episode."""
    import numpy as np

    steps = np.cumsum(sample_scores(size // 10))
    for directory, _ in iter_run_directories():
        columns = {"step": steps, "episode_return": sample_scores(len(steps))}
        write_csv(directory / "progress.csv", columns | {"loss": sample_scores(len(steps)) / 1e3})


def write_json_logs(size: int) -> None:
    """Write ten logs as DreamerV3 does."""
    for directory, _ in iter_run_directories():
        rows = enumerate(sample_scores(size // 10).tolist(), 1)
        lines = (
            f'{{"step": {1_000 * step}, "episode/score": {score}.0}}\n' for step, score in rows
        )
        (directory / "scores.jsonl").write_text("".join(lines))


def write_monitors(size: int) -> None:
    """Write the monitor file of Stable-Baselines3 for each of many runs."""
    import numpy as np

    for directory, game in iter_run_directories(size):
        scores = sample_scores(EPISODES_PER_MONITOR)
        columns = {"r": scores, "l": scores + 900, "t": np.arange(len(scores)) * 1.25}
        header = f'#{{"t_start": 1.0, "env_id": "{game}NoFrameskip-v4"}}\n'
        write_csv(directory / "0.monitor.csv", columns, header)


def write_events(size: int) -> None:
    """Write one TensorBoard log, as the only seed of each game."""
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.summary.writer.record_writer import RecordWriter

    with Path("events").open("wb") as file:
        writer = RecordWriter(file)
        for step, score in enumerate(sample_scores(size // len(GAMES)).tolist(), 1):
            event = Event(step=1_000 * step, wall_time=step)
            event.summary.value.add(tag="charts/episodic_return", simple_value=score)
            writer.write(event.SerializeToString())
    for directory, _ in iter_run_directories(len(GAMES)):
        os.link("events", directory / "events.out.tfevents.1")


def write_episode_tables(size: int) -> None:
    """Write the evaluation episodes of two agents."""
    import numpy as np

    index = np.arange(size // 2)
    columns = {"game": np.array(GAMES)[index % 2], "seed": index // 2 % 5, "episode": index // 10}
    for agent in ("first", "second"):
        write_csv(f"{agent}.csv", columns | {"score": sample_scores(len(index))})


def write_checkpoints(size: int) -> None:
    """Write the checkpoints of one run, as links to the same weights."""
    import torch

    from breadth_rows.workloads import make_atari_network

    Path("logs/pong/seed1").mkdir(parents=True)
    for index in range(size):
        weights = f"weights{index // MAX_LINKS_PER_FILE}"
        if index % MAX_LINKS_PER_FILE == 0:
            torch.save(make_atari_network().state_dict(), weights)
        os.link(weights, f"logs/pong/seed1/step_{10_000 * (index + 1)}.pt")


def make_log_scorer(pattern: str, column: str, **options: Any) -> Callable[[int], None]:
    """Return a script that prints the mean of each log's last 100 scores."""

    def score_logs(size: int) -> None:
        import pandas as pd

        read = pd.read_json if pattern.endswith(".jsonl") else pd.read_csv
        for path in Path("logs").rglob(pattern):
            print(path, read(path, **options)[column].tail(100).mean())

    return score_logs


def score_events(size: int) -> None:
    """Print the mean of each TensorBoard log's last 100 scores."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    for path in Path("logs").rglob("*tfevents*"):
        log = EventAccumulator(str(path), size_guidance={"scalars": 0}).Reload()
        print(sum(event.value for event in log.Scalars("charts/episodic_return")[-100:]) / 100)


def compare_tables(size: int) -> None:
    """Print each agent's mean score by game and seed."""
    import pandas as pd

    for agent in ("first", "second"):
        print(pd.read_csv(f"{agent}.csv").groupby(["game", "seed"])["score"].mean())


def find_last_checkpoint(size: int) -> None:
    """Print the checkpoint with the highest step. Playing it takes the same time at any size."""
    print(max(Path("logs").rglob("*.pt"), key=lambda path: int(re.findall(r"\d+", path.name)[-1])))


def make_env() -> Any:
    """Return Pong with Gymnasium's preprocessing and short episodes."""
    import ale_py
    import gymnasium as gym

    gym.register_envs(ale_py)
    env = gym.make("PongNoFrameskip-v4", max_num_frames_per_episode=MAX_FRAMES, obs_type="ram")
    return gym.wrappers.MaxAndSkipObservation(env, 4)


def choose_action(observation: Any) -> int:
    """Return an action that depends on the console's memory."""
    return int(observation[49]) % 6


def play_episodes(size: int, env: Any = None) -> None:
    """Play episodes, and print their returns."""
    env = env or make_env()
    for seed in range(size):
        observation, _ = env.reset(seed=seed if seed == 0 else None)
        total, is_over = 0.0, False
        while not is_over:
            observation, reward, terminated, truncated, _ = env.step(choose_action(observation))
            total, is_over = total + reward, terminated or truncated
        print(total)


def record_episodes(size: int) -> None:
    """Play the same episodes in `RecordAtariScores`."""
    from mlscale.rl.atari import RecordAtariScores

    play_episodes(size, RecordAtariScores(make_env(), "out", purpose="evaluation"))


def act_with_agent(size: int, *, is_plain: bool = False) -> None:
    """Choose actions for eight environments whose frames change in a small region."""
    import numpy as np
    import torch

    from breadth_rows.workloads import make_atari_network
    from mlscale.rl.atari import NetworkAgent, acting_network
    from mlscale.rl.atari.agents.base import Task

    network = make_atari_network().eval()
    task = Task(game="pong", action_ids=tuple(range(18)))
    agent = NetworkAgent(acting_network(network, "float32"), task.action_ids, task)
    frames = np.zeros((8, 4, 84, 84), np.uint8)
    for step in range(size):
        frames = frames.copy()
        frames[:, :, step % 80 : step % 80 + 4, 40:44] += 7
        if is_plain:
            with torch.inference_mode():
                network(torch.from_numpy(frames) / 255).argmax(dim=1).numpy()
        else:
            agent.act(frames)


def act_with_function(size: int, *, is_plain: bool = False) -> None:
    """Choose actions for eight environments with a linear function of the console's memory."""
    import numpy as np

    from mlscale.rl.atari import FunctionAgent
    from mlscale.rl.atari.agents.base import Task

    generator = np.random.default_rng(0)
    weights = generator.normal(size=(128, 6))
    observations = generator.integers(256, size=(8, 128), dtype=np.uint8)

    def policy(observation: Any) -> int:
        return int((observation @ weights).argmax())

    agent = FunctionAgent(Task(game="pong", action_ids=tuple(range(18))), policy, observation="ram")
    for _ in range(size):
        if is_plain:
            np.array([policy(observation) for observation in observations])
        else:
            agent.act(observations)


SCORE = "atari score logs --no-report --out out"
EVAL_FLAGS = "--workers 1 --no-report --out out"
TRAIN_FLAGS = "--num-envs 8 --frames {size} --out out"
LAST_SCORES = "pandas: the mean of the last 100 scores"
ROWS = [
    Row(
        name="atari-score-csv",
        job=f"{SCORE} --frame-skip 4",
        write=write_csv_logs,
        unit="rows",
        usual=7_000_000,
        max_usual=8_000_000,
        smallest=1_000,
        plain=make_log_scorer("*.csv", "episode_return"),
        plain_job=LAST_SCORES,
    ),
    Row(
        name="atari-score-jsonl",
        job=f"{SCORE} --frame-skip 4",
        write=write_json_logs,
        unit="rows",
        usual=1_200_000,
        smallest=1_000,
        plain=make_log_scorer("*.jsonl", "episode/score", lines=True),
        plain_job=LAST_SCORES,
    ),
    Row(
        name="atari-score-monitors",
        job=SCORE,
        write=write_monitors,
        unit="runs",
        usual=400,
        smallest=10,
        plain=make_log_scorer("*.csv", "r", skiprows=1),
        plain_job=LAST_SCORES,
    ),
    Row(
        name="atari-score-events",
        job=SCORE,
        write=write_events,
        unit="events",
        usual=130_000,
        smallest=200,
        plain=score_events,
        plain_job="TensorBoard's `EventAccumulator`",
    ),
    Row(
        name="atari-compare",
        job="atari compare first.csv second.csv --no-report --out out",
        write=write_episode_tables,
        unit="episodes",
        usual=5_000_000,
        smallest=200,
        plain=compare_tables,
        plain_job="pandas: means, without a check for duplicates",
    ),
    Row(
        name="atari-eval-checkpoints",
        job=f"atari eval --agent logs --episodes 1 --max-frames 100 {EVAL_FLAGS}",
        write=write_checkpoints,
        unit="checkpoints",
        usual=50_000,
        libraries=TORCH_LIBRARIES,
        plain=find_last_checkpoint,
        plain_job="The highest number in a file name",
    ),
    Row(
        name="atari-eval-env",
        job="atari eval --env breadth_rows.atari:make_env --agent breadth_rows.atari:choose_action "
        f"--episodes {{size}} {EVAL_FLAGS}",
        unit="episodes",
        usual=6,
        plain=play_episodes,
        plain_job="Gymnasium loop",
    ),
    Row(
        name="RecordAtariScores",
        job=record_episodes,
        unit="episodes",
        usual=18,
        plain=play_episodes,
        plain_job="The loop without the wrapper",
    ),
    Row(
        name="NetworkAgent",
        job=act_with_agent,
        unit="batches",
        usual=1_500,
        libraries=TORCH_LIBRARIES,
        plain=lambda size: act_with_agent(size, is_plain=True),
        plain_job="The network itself",
    ),
    Row(
        name="FunctionAgent",
        job=act_with_function,
        unit="batches",
        usual=45_000,
        plain=lambda size: act_with_function(size, is_plain=True),
        plain_job="The function itself, without checking or translating its actions",
    ),
    Row(
        name="atari-train",
        job=f"atari train --game breakout {TRAIN_FLAGS}",
        unit="frames",
        usual=24_000,
        smallest=MIN_TRAIN_FRAMES,
        libraries=TORCH_LIBRARIES,
    ),
    Row(
        name="atari-study",
        job=f"atari study --games breakout --seeds 1 --workers 1 {TRAIN_FLAGS}",
        unit="frames",
        usual=24_000,
        smallest=MIN_TRAIN_FRAMES,
        libraries=TORCH_LIBRARIES,
    ),
    Row(
        name="atari-watch",
        job="atari watch --agent random --game enduro --max-frames {size} --out out",
        unit="frames",
        usual=1_000,
        max_usual=1_300,  # A random agent loses after about 13,000 frames.
        smallest=40,
    ),
]
