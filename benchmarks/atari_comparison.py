"""Compare the selection of `atari_screening.py` with the default PQN settings, over seeds.

Run: python benchmarks/atari_comparison.py DIR [--results FILE] [--max-runs N]

Finished runs are recorded in `atari_comparison.jsonl` and skipped. Run the script from a clean Git
checkout, once per core: processes with the same DIR share the runs.

The design was fixed before the screening:

- `atari study` trains `dqn_mbe` with both settings on Breakout, Freeway and Name This Game, with
  seeds 300 to 302 and 4M frames per run (72M in all). Each agent plays 20 `saber` episodes.
- The selection wins if the paired 95% t-interval over seeds of the difference in mean
  human-normalized score (HNS) is above zero, at no more than 1.5 times the CPU time.

Each run is a study of its own, so that it has its own CPU time. The CPU time ratio is that of the
totals over all pairs whose two runs were uninterrupted and used the same processor model.
"""

from __future__ import annotations

import argparse
import itertools
import math
import re
import statistics
import sys
from pathlib import Path
from typing import Any, NamedTuple

import atari_screening as screening

from mlscale.core.runs.metrics_log import read_records
from mlscale.core.statistics.intervals import mean_interval

GAMES = ("breakout", "freeway", "name_this_game")
SEEDS = (300, 301, 302)


class Comparison(NamedTuple):
    """The selection's difference in mean HNS, its interval over seeds, and its CPU time ratio."""

    difference: float
    ci95: tuple[float, float]
    cpu_ratio: float
    num_timed_pairs: int

    @property
    def wins(self) -> bool:
        """Whether the selection meets both conditions of the design."""
        return self.ci95[0] > 0 and self.cpu_ratio <= screening.MAX_CPU_RATIO


def compare(records: list[dict[str, Any]]) -> Comparison:
    """Compare the two settings, given the records of all runs."""
    runs = {(row["seed"], row["game"], bool(row["candidates"])): row for row in records}
    pairs_by_seed = [
        [(runs[seed, game, False], runs[seed, game, True]) for game in GAMES] for seed in SEEDS
    ]
    differences = [
        statistics.mean(selection["hns"] - default["hns"] for default, selection in pairs)
        for pairs in pairs_by_seed
    ]
    times_s = [
        (default["cpu_s"], selection["cpu_s"])
        for default, selection in itertools.chain(*pairs_by_seed)
        if default["cpu_s"] and selection["cpu_s"] and default["cpu"] == selection["cpu"]
    ]
    return Comparison(
        statistics.mean(differences),
        mean_interval(differences) or (math.nan, math.nan),
        sum(pair[1] for pair in times_s) / (sum(pair[0] for pair in times_s) or math.nan),
        len(times_s),
    )


def describe_cpu() -> str:
    """Return the processor's family, model number and name."""
    pattern = r"^(?:cpu family|model|model name)\s*: (.*)"
    return "/".join(re.findall(pattern, Path("/proc/cpuinfo").read_text(), re.MULTILINE)[:3])


def print_summary(records: list[dict[str, Any]], num_runs: int) -> None:
    """Print the recorded runs and, once all have finished, the outcome."""
    print("| Game | Seed | Candidates | Score | HNS | CPU seconds |")
    print("| --- | ---: | --- | ---: | ---: | ---: |")
    for row in sorted(records, key=lambda row: (row["game"], row["seed"], row["candidates"])):
        print(
            f"| {row['game']} | {row['seed']} | {', '.join(row['candidates']) or 'none'} "
            f"| {statistics.mean(row['scores']):.1f} | {row['hns']:.1%} "
            f"| {row['cpu_s'] or 'resumed'} |"
        )
    if len(records) < num_runs:
        print(f"\n{len(records)} of {num_runs} runs have finished.")
        return
    result = compare(records)
    low, high = result.ci95
    print(f"\nDifference in mean HNS: {result.difference:+.1%} [{low:+.1%}; {high:+.1%}]")
    print(f"CPU time ratio: {result.cpu_ratio:.2f} over {result.num_timed_pairs} pairs")
    print("The selection wins." if result.wins else "The selection does not win.")


def main() -> None:
    """Run the unrecorded runs in order, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path, help="Directory for the runs.")
    parser.add_argument("--results", type=Path, default=Path(__file__).with_suffix(".jsonl"))
    parser.add_argument("--max-runs", type=int, help="Stop after this many runs. Default: all.")
    options = parser.parse_args()
    screened = list(read_records(screening.RESULTS_FILE))
    if len(screened) < len(screening.RUNS):
        sys.exit("the screening has not finished; run atari_screening.py first")
    selection = screening.select_candidates(screening.compute_effects(screened))
    runs = (
        {"game": game, "seed": seed, "candidates": candidates}
        for seed, game, candidates in itertools.product(SEEDS, GAMES, (selection, []))
    )
    claimed = screening.claim_runs(runs, options.directory, options.results)
    for run, directory in itertools.islice(claimed, options.max_runs):
        game, seed = run["game"], run["seed"]
        config = screening.make_config(run["candidates"])
        config |= {"agents": ["dqn_mbe"], "games": game, "seed": seed, "seeds": 1, "workers": 1}
        record = screening.train_and_evaluate("study", config, directory, f"{game}-s{seed}")
        screening.append_record(options.results, run | {"cpu": describe_cpu()} | record)
    print_summary(list(read_records(options.results)), 2 * len(SEEDS) * len(GAMES))


if __name__ == "__main__":
    main()
