"""Run the habits of one framework on one pair of ranks. Usage: FRAMEWORK [HABIT...]

It prints each rank's results as JSON.
"""

import gc
import importlib
import json
import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

import torch.distributed as dist
from forked_ranks import run_on_ranks
from habit_runs import run_habit
from training_habits import HABITS


def run_all(framework, names):
    results = {}
    for name in names:
        habit = HABITS[name]
        results[name] = {"gossip": run_habit(framework, habit, habit.options, Path("gossip", name))}
        if habit.error is None:
            results[name]["ddp"] = run_habit(framework, habit, None, Path("ddp", name))
        dist.barrier()
    return results


def main():
    framework, *names = sys.argv[1:]
    module = "gossip" if framework == "loop" else f"integrations.{framework}"
    for name in (f"mlscale.decentral.{module}", "torch._dynamo"):  # once for all ranks
        importlib.import_module(name)
    gc.freeze()  # the frameworks collect garbage often
    names = names or [name for name, habit in HABITS.items() if framework in habit.frameworks]
    results = run_on_ranks(2, partial(run_all, framework, names))
    gc.unfreeze()  # Triton would report leaked objects at exit.
    sys.stdout.write(json.dumps(results))


if __name__ == "__main__":
    main()
