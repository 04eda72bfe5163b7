"""Count what `walk` and the quadruped task ask of an emulated GPU once their graphs are captured.

Usage: python robot_counts.py. It prints the operators and the waits of each job as JSON.
"""

import json
import sys

import emulated_physics
import torch
from strict_device import reset_usage, usage

from mlscale.rl.qd.tasks.quadruped import QuadrupedTask
from mlscale.rl.robots.robot import load_default_robot
from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.hyperparameters import PpoConfig
from mlscale.rl.walk.trainer import PpoTrainer

RANDOMIZATIONS = ("friction", "mass", "pushes", "noise")
WALK_SETTINGS = {
    "flat": {},
    "slopes": {"slopes": True, "commands": "any", "robot_size": 2.0, "randomize": RANDOMIZATIONS},
    "terrain": {"terrain": "mixed", "asymmetric": True, "randomize": RANDOMIZATIONS},
}


def count(function) -> dict[str, int]:
    reset_usage()
    function()
    return {"ops": usage.ops.total(), "waits": usage.syncs.total() + usage.blocking_copies.total()}


def train(device: str, settings: dict):
    """Return the counts of the third iteration, and the records of all three."""
    learn = PpoConfig(hidden=(8,), minibatches=1, epochs=2)
    config = TrainConfig(num_envs=8, learn=learn, **settings)
    records = []
    trainer = PpoTrainer(config, load_default_robot(), records.append, 1, device)
    # New commands, pushes and time-outs then fall into replayed steps.
    steps_N = torch.tensor([990, 940, 240, 200, 480, 440, 740, 0])
    trainer.environment._episode_steps_N.copy_(steps_N % trainer.environment._max_episode_steps)
    trainer.advance()
    trainer.advance()
    return count(trainer.advance), records


def evaluate_quadrupeds() -> dict[str, int]:
    task = QuadrupedTask()
    genomes = task.sample(2, torch.Generator("cuda").manual_seed(0))
    task.evaluate(genomes)
    return count(lambda: task.evaluate(genomes))


if __name__ == "__main__":
    emulated_physics.install()
    results = {"quadruped": evaluate_quadrupeds()}
    for name, settings in WALK_SETTINGS.items():
        counts, records = train("cuda", settings)
        results[name] = counts | {"records": records, "cpu_records": train("cpu", settings)[1]}
    json.dump(results, sys.stdout)
