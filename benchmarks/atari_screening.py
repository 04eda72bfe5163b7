"""Screen three changes to PQN in a factorial experiment, at 4M frames per run.

Run: python benchmarks/atari_screening.py DIR [--results FILE] [--summary-only]

Finished runs are recorded in `atari_screening.jsonl` and skipped. An interrupted run resumes from
its checkpoint in DIR, and then has no CPU time. Run the script from a clean Git checkout, once per
core: processes with the same DIR share the runs.

The design was fixed before the first run:

- Each of the eight combinations of `CANDIDATES` trains `dqn_mbe` once, with seed 200, and plays 20
  `saber` episodes. Combinations of zero or two candidates play Breakout, and the others Freeway.
  In each game, every candidate is thus on in two runs and off in two.
- A candidate's effect is the mean human-normalized score (HNS) of its four runs minus that of the
  other four. Its cost is the corresponding ratio of geometric mean CPU times. Within one game, an
  effect is confounded with the interaction of the other two candidates.
- The candidates with a positive effect are selected, or the best one if there is none. While the
  product of their costs exceeds 1.5, the one with the smallest effect is dropped.
- The screening takes 32M frames and tests no hypothesis. The selection is then compared with the
  default by `atari study` on Breakout, Freeway and Name This Game, with seeds 300 to 302, 4M frames
  per run (72M in all) and 20 evaluation episodes. It wins if the paired 95% t-interval over seeds
  of the difference in mean HNS is above zero, at no more than 1.5 times the CPU time.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
from pathlib import Path
from typing import Any

from measure import run_command

from mlscale import load_result
from mlscale.core.runs.metrics_log import read_records
from mlscale.core.system.files import try_lock, write_atomic

FRAMES, SEED, EPISODES = 4_000_000, 200, 20
CANDIDATES: dict[str, dict[str, Any]] = {
    "replay": {"rollout": {"epochs": 1, "replay_ratio": 2, "replay_window": 32}},
    "hadamax": {"network": "compact_hadamax"},
    "spread": {"rollout": {"epsilon_spread": 7}, "explore": {"epsilon_final": 0.4}},
}
RUNS = (
    ("breakout", ["replay", "hadamax"]),
    ("breakout", []),
    ("breakout", ["replay", "spread"]),
    ("breakout", ["hadamax", "spread"]),
    ("freeway", ["spread"]),
    ("freeway", ["replay"]),
    ("freeway", ["hadamax"]),
    ("freeway", ["replay", "hadamax", "spread"]),
)
CHECKOUT = Path(__file__).resolve().parents[1]
ATARI = (sys.executable, "-m", "mlscale", "atari")


def make_config(game: str, candidates: list[str]) -> dict[str, Any]:
    """Return a run's changes to the default preset."""
    config: dict[str, Any] = {"agent": "dqn_mbe", "game": game, "seed": SEED, "frames": FRAMES}
    for name in candidates:
        for key, value in CANDIDATES[name].items():
            config[key] = config.get(key, {}) | value if isinstance(value, dict) else value
    return {**config, "number_format": "float32"}


def train_and_evaluate(game: str, candidates: list[str], directory: Path) -> dict[str, Any]:
    """Start or resume a run with this checkout's code, and return its record."""
    commit = run_command(["git", "describe", "--always", "--dirty"], cwd=CHECKOUT).stdout.strip()
    config_file, time_file = directory / "settings.json", directory / "cpu_s.json"
    run, evaluation = directory / "train", directory / "eval"
    if not time_file.exists():
        write_atomic(config_file, json.dumps(make_config(game, candidates)))
        is_resumed = run.exists()
        usage = run_command([*ATARI, "train", "--config", config_file, "--out", run], cwd=CHECKOUT)
        write_atomic(time_file, json.dumps(None if is_resumed else round(usage.cpu_s)))
    options = f"--episodes {EPISODES} --workers 1 --no-report".split()
    run_command([*ATARI, "eval", "--ckpt", run, *options, "--out", evaluation], cwd=CHECKOUT)
    return {
        "game": game,
        "candidates": candidates,
        "commit": commit,
        "cpu_s": json.loads(time_file.read_text()),
        "hns": load_result(evaluation).metrics["hns_mean"].value,
        "scores": [episode["score"] for episode in read_records(evaluation / "metrics.jsonl")],
    }


def print_summary(records: list[dict[str, Any]]) -> None:
    """Print the recorded runs and, once all have finished, each candidate's effect and cost."""
    print("| Game | Candidates | Score | HNS | CPU seconds |\n| --- | --- | ---: | ---: | ---: |")
    for record in records:
        print(
            f"| {record['game']} | {', '.join(record['candidates']) or 'none'} "
            f"| {statistics.mean(record['scores']):.1f} | {record['hns']:.1%} "
            f"| {record['cpu_s'] or 'resumed'} |"
        )
    if len(records) < len(RUNS):
        print(f"\n{len(records)} of {len(RUNS)} runs have finished.")
        return
    print("\n| Candidate | Effect on HNS | CPU time ratio |\n| --- | ---: | ---: |")
    for name in CANDIDATES:
        effect, cost = 0.0, 1.0
        for record in records:
            weight = (2 if name in record["candidates"] else -2) / len(records)
            effect += weight * record["hns"]
            cost *= (record["cpu_s"] or math.nan) ** weight
        print(f"| {name} | {effect:+.1%} | {'unknown' if math.isnan(cost) else f'{cost:.2f}'} |")


def main() -> None:
    """Run the unrecorded runs in order, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path, help="Directory for the runs.")
    parser.add_argument("--results", type=Path, default=Path(__file__).with_suffix(".jsonl"))
    parser.add_argument("--summary-only", action="store_true", help="Do not train.")
    options = parser.parse_args()
    for game, candidates in () if options.summary_only else RUNS:
        directory = options.directory.resolve() / "-".join([game, *candidates])
        directory.mkdir(parents=True, exist_ok=True)
        with (directory / "screening.lock").open("ab") as lock:
            if not try_lock(lock.fileno()) or any(
                (record["game"], record["candidates"]) == (game, candidates)
                for record in read_records(options.results)
            ):
                continue
            print(f"training in {directory}", file=sys.stderr)
            record = train_and_evaluate(game, candidates, directory)
            with options.results.open("a") as results:
                results.write(f"{json.dumps(record)}\n")
    print_summary(list(read_records(options.results)))


if __name__ == "__main__":
    main()
