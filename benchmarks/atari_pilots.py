"""Short PQN training runs that compare settings by their score at about equal CPU time.

Run: python benchmarks/atari_pilots.py DIR [--variants NAME,NAME] [--games GAME,GAME]

Each variant trains `dqn` once per game with seed 100, and each trained network then plays 10
`saber` episodes at each evaluation epsilon. A variant that costs more or less per frame gets
correspondingly fewer or more frames. Finished pilots are read from DIR, and several processes can
share it. An interrupted pilot starts again, so that its CPU time is that of one whole command.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from measure import run_command

from mlscale.core.runs.metrics_log import read_records
from mlscale.core.system.files import try_lock, write_atomic

if TYPE_CHECKING:
    from mlscale.rl.atari.agents.base import Agent, Task

GAMES = "breakout,pong,qbert"
FRAMES, SEED, EPISODES = 1_600_000, 100, 10
EVAL_EPSILONS = (0.01, 0.001)
BASELINE = {
    "network": "compact",
    "explore": {"epsilon_final": 0.01},
    "rollout": {"head": "plain", "discount": 0.99, "epochs": 2},
}
CHANGES: dict[str, dict[str, Any]] = {
    "plain": {},
    "dueling": {"rollout": {"head": "linear_dueling"}},
    "categorical": {"rollout": {"head": "categorical"}},
    "low-epsilon": {"explore": {"epsilon_final": 0.001}},
    "high-discount": {"rollout": {"discount": 0.997}},
    "one-epoch": {"rollout": {"epochs": 1}},
    "wide": {"network": "compact_wide"},
}
"""A variant is a list of changes to the baseline, joined with "+"."""
RELATIVE_COSTS = {"categorical": 1.1, "one-epoch": 0.85, "wide": 1.15}
MLSCALE = (sys.executable, "-m", "mlscale")


def make_config(variant: str, game: str) -> dict[str, Any]:
    """Return the training config of a pilot."""
    config, frames = json.loads(json.dumps(BASELINE)), float(FRAMES)
    for change in variant.split("+"):
        frames /= RELATIVE_COSTS.get(change, 1.0)
        for key, value in CHANGES[change].items():
            config[key] = config[key] | value if isinstance(value, dict) else value
    return {**config, "agent": "dqn", "game": game, "seed": SEED, "frames": round(frames)}


def make_pilot_agent(task: Task) -> Agent:
    """Create the agent of the run and epsilon that the environment names."""
    from mlscale.rl.dqn.atari.agent import deserialize_weights, make_agent_from_weights
    from mlscale.rl.dqn.atari.trained import read_trained_checkpoint

    trained = read_trained_checkpoint(Path(os.environ["PILOT_RUN"]))
    weights, epsilon = (
        deserialize_weights(trained.data, "pilot"),
        float(os.environ["PILOT_EPSILON"]),
    )
    return make_agent_from_weights(weights, trained.network, task.action_ids, task, epsilon=epsilon)


def run_pilot(variant: str, game: str, directory: Path) -> dict[str, Any]:
    """Train and evaluate one pilot in a new directory."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    config, config_file, run = (
        make_config(variant, game),
        directory / "pilot.json",
        directory / "run",
    )
    config_file.write_text(json.dumps(config))
    training = run_command([*MLSCALE, "atari", "train", "--config", config_file, "--out", run])
    scores = {}
    for epsilon in EVAL_EPSILONS:
        out = directory / f"eval-{epsilon}"
        options = f"--games {game} --episodes {EPISODES} --workers 1 --no-report".split()
        run_command(
            [
                *MLSCALE,
                "atari",
                "eval",
                "--agent=atari_pilots:make_pilot_agent",
                *options,
                "--out",
                out,
            ],
            env={"PILOT_RUN": str(run), "PILOT_EPSILON": str(epsilon)},
            cwd=Path(__file__).parent,
        )
        scores[str(epsilon)] = [record["score"] for record in read_records(out / "metrics.jsonl")]
    return {"frames": config["frames"], "cpu_s": training.cpu_s, "scores": scores}


def main() -> None:
    """Run the missing pilots and print a table of the finished ones."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path, help="Directory for the runs and their results.")
    parser.add_argument("--variants", default="plain,dueling,categorical")
    parser.add_argument("--games", default=GAMES)
    options = parser.parse_args()
    root = options.directory.resolve()
    root.mkdir(parents=True, exist_ok=True)
    score_headers = " | ".join(f"Score, epsilon {epsilon}" for epsilon in EVAL_EPSILONS)
    print(f"| Variant | Game | Frames | CPU seconds | {score_headers} |")
    print("| --- | --- |" + " ---: |" * (2 + len(EVAL_EPSILONS)))
    for variant in options.variants.split(","):
        for game in options.games.split(","):
            name = f"{variant}-{game}"
            result_file = root / f"{name}.json"
            with (root / f"{name}.lock").open("ab") as lock:
                if not try_lock(lock.fileno()):
                    continue
                if not result_file.exists():
                    write_atomic(result_file, json.dumps(run_pilot(variant, game, root / name)))
            result = json.loads(result_file.read_text())
            means = " | ".join(f"{statistics.mean(row):,.1f}" for row in result["scores"].values())
            sizes = f"{result['frames']:,} | {result['cpu_s']:,.0f}"
            print(f"| {variant} | {game} | {sizes} | {means} |", flush=True)


if __name__ == "__main__":
    main()
