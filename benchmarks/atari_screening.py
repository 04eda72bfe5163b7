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
- The screening takes 32M frames and tests no hypothesis. `atari_comparison.py` tests the selection.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from measure import run_command

from mlscale import load_result
from mlscale.core.runs.metrics_log import read_records
from mlscale.core.system.files import try_lock, write_atomic

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

FRAMES, SEED, EPISODES = 4_000_000, 200, 20
MAX_CPU_RATIO = 1.5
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
RESULTS_FILE = Path(__file__).with_suffix(".jsonl")
CHECKOUT = Path(__file__).resolve().parents[1]
ATARI = (sys.executable, "-m", "mlscale", "atari")


def make_config(candidates: list[str]) -> dict[str, Any]:
    """Return the changes to the default preset for a combination of candidates."""
    config: dict[str, Any] = {"frames": FRAMES}
    for name in candidates:
        for key, value in CANDIDATES[name].items():
            config[key] = config.get(key, {}) | value if isinstance(value, dict) else value
    return {**config, "number_format": "float32"}


def train_and_evaluate(
    command: str, config: dict[str, Any], directory: Path, run_name: str = ""
) -> dict[str, Any]:
    """Start or resume `atari train` or `atari study`, and return the results of its one agent.

    `run_name` is the subdirectory of a study's training run.
    """
    commit = run_command(["git", "describe", "--always", "--dirty"], cwd=CHECKOUT).stdout.strip()
    config_file, time_file = directory / "settings.json", directory / "cpu_s.json"
    run, evaluation = directory / command, directory / "eval"
    if not time_file.exists():
        write_atomic(config_file, json.dumps(config))
        is_resumed = run.exists()
        usage = run_command([*ATARI, command, "--config", config_file, "--out", run], cwd=CHECKOUT)
        write_atomic(time_file, json.dumps(None if is_resumed else round(usage.cpu_s)))
    options = [*f"--episodes {EPISODES} --workers 1 --no-report".split(), "--out", evaluation]
    run_command([*ATARI, "eval", "--ckpt", run / run_name, *options], cwd=CHECKOUT)
    return {
        "commit": commit,
        "cpu_s": json.loads(time_file.read_text()),
        "hns": load_result(evaluation).metrics["hns_mean"].value,
        "scores": [episode["score"] for episode in read_records(evaluation / "metrics.jsonl")],
    }


def claim_runs(
    runs: Iterable[dict[str, Any]], root: Path, results: Path
) -> Iterator[tuple[dict[str, Any], Path]]:
    """Yield each run that is neither recorded nor in progress, and its locked directory."""
    for run in runs:
        names = [str(value) for key, value in run.items() if key != "candidates"]
        directory = root.resolve() / "-".join([*names, *run["candidates"]])
        directory.mkdir(parents=True, exist_ok=True)
        with (directory / "screening.lock").open("ab") as lock:
            if try_lock(lock.fileno()) and not any(
                run.items() <= record.items() for record in read_records(results)
            ):
                print(f"training in {directory}", file=sys.stderr)
                yield run, directory


def append_record(results: Path, record: dict[str, Any]) -> None:
    """Append a finished run to a results file."""
    with results.open("a") as file:
        file.write(f"{json.dumps(record)}\n")


def compute_effects(records: list[dict[str, Any]]) -> dict[str, tuple[float, float]]:
    """Return each candidate's effect on HNS and its CPU time ratio, which is NaN if unknown."""
    effects = {}
    for name in CANDIDATES:
        effect, cost = 0.0, 1.0
        for record in records:
            weight = (2 if name in record["candidates"] else -2) / len(records)
            effect += weight * record["hns"]
            cost *= (record["cpu_s"] or math.nan) ** weight
        effects[name] = effect, cost
    return effects


def select_candidates(effects: dict[str, tuple[float, float]]) -> list[str]:
    """Apply the selection rule to `compute_effects`, keeping at least one candidate."""
    ranked = sorted(effects, key=lambda name: -effects[name][0])
    selected = [name for name in ranked if effects[name][0] > 0] or ranked[:1]
    while len(selected) > 1 and math.prod(effects[name][1] for name in selected) > MAX_CPU_RATIO:
        selected.pop()
    return [name for name in effects if name in selected]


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
    effects = compute_effects(records)
    for name, (effect, cost) in effects.items():
        print(f"| {name} | {effect:+.1%} | {'unknown' if math.isnan(cost) else f'{cost:.2f}'} |")
    print(f"\nSelected: {', '.join(select_candidates(effects))}")


def main() -> None:
    """Run the unrecorded runs in order, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path, help="Directory for the runs.")
    parser.add_argument("--results", type=Path, default=RESULTS_FILE)
    parser.add_argument("--summary-only", action="store_true", help="Do not train.")
    options = parser.parse_args()
    if not options.summary_only:
        runs = ({"game": game, "candidates": candidates} for game, candidates in RUNS)
        for run, directory in claim_runs(runs, options.directory, options.results):
            config = make_config(run["candidates"])
            config |= {"agent": "dqn_mbe", "game": run["game"], "seed": SEED}
            append_record(options.results, run | train_and_evaluate("train", config, directory))
    print_summary(list(read_records(options.results)))


if __name__ == "__main__":
    main()
