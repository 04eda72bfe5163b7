"""Find out why PQN scores below random play on Krull, by changing one setting at a time.

Run: python benchmarks/atari_ablation.py RUNS_DIR [--screen-only] [--workers N]

The settings, seeds and criteria were fixed before it ran. Repeating the command resumes it.

Each run trains `dqn` for 1.2M frames, by which its training return on Krull has fallen. Its score
is the mean of ten evaluation episodes, so that all variants take equally many random actions.

1. Screening: every variant trains on Krull with two seeds.
2. Confirmation: the variant with the best mean is compared with the defaults on new seeds. It
   identifies a cause if its gain on Krull is "reproduced" (see `verdicts.py`) and its mean score is
   above that of random play. Three other games on which the bundled agent is weak show whether it
   also helps there. Each margin is a tenth of the difference between human and random scores.
"""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path
from typing import Any

from tiny_mode import IS_TINY, parse_arguments
from verdicts import print_verdict, run_study, subtract

import mlscale
from mlscale.rl.atari.games import find_game

VARIANTS: dict[str, dict[str, Any]] = {
    "defaults": {},
    "discount_0.99": {"rollout": {"discount": 0.99}},
    # Frequent rewards raise all Q-values, but a plain head raises only those of the actions taken.
    "dueling_head": {"rollout": {"head": "linear_dueling"}},
    "no_terminal_life_loss": {"rollout": {"terminal_on_life_loss": False}},
    "no_background_subtraction": {"rollout": {"subtract_background": False}},
    "final_epsilon_0.1": {"explore": {"epsilon_final": 0.1}},
    # The full resolution needs another encoder, which is larger and subtracts no background.
    "84_pixels": {"network": "nature_norm"},
    # Added after a screening run of the defaults was seen to score only after random actions.
    "autofire": {"rollout": {"autofire": True}},
}
SCREENING_GAME = "krull"
SCREENING_SEEDS = range(1_000, 1_002)
CONFIRMATION_SEEDS = {
    "krull": range(2_000, 2_006),
    "boxing": range(2_000, 2_004),
    "bank_heist": range(2_000, 2_004),
    "crazy_climber": range(2_000, 2_004),
}
if IS_TINY:
    VARIANTS = {name: VARIANTS[name] for name in ("defaults", "dueling_head")}
    SCREENING_GAME = "breakout"
    CONFIRMATION_SEEDS = {SCREENING_GAME: SCREENING_SEEDS}


def measure_scores(
    runs_dir: Path, workers: int | None, variant: str, game: str, seeds: range
) -> dict[int, float]:
    """Train and evaluate a variant, print its row, and return the mean score of each seed."""
    study = run_study(
        runs_dir,
        workers,
        "atari.study",
        "parallel",
        tiny={"frames": 512, "num_envs": 2},
        suffix=f"_{game}_{variant}_{seeds.start}",
        games=game,
        agents=["dqn"],
        frames=1_200_000,
        dtype="float32",
        seed=seeds.start,
        seeds=len(seeds),
        **VARIANTS[variant],
    )
    scores = {}
    for seed in seeds:
        evaluation = mlscale.run(
            "atari.eval",
            ckpt=study.path / f"{game}-s{seed}",
            episodes=1 if IS_TINY else 10,
            workers=workers,
            out=runs_dir / f"{study.path.name}_eval_{seed}",
        )
        scores[seed] = evaluation.tables["agents"][0]["games"][0]["score"]
    listed = ", ".join(f"{score:.1f}" for score in scores.values())
    print(f"| {game} | {variant} | {listed} |", flush=True)
    return scores


def main() -> None:
    """Screen the variants, and confirm the best one."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("runs_dir", type=Path, help="Directory for the runs.")
    parser.add_argument("--screen-only", action="store_true", help="Stop after the screening.")
    parser.add_argument("--workers", type=int, help="Parallel training runs. Default: all cores.")
    args = parse_arguments(parser, workers=1)
    runs_dir = args.runs_dir / "tiny" if IS_TINY else args.runs_dir

    means = {}
    for variant in VARIANTS:
        scores = measure_scores(runs_dir, args.workers, variant, SCREENING_GAME, SCREENING_SEEDS)
        means[variant] = statistics.fmean(scores.values())
    if args.screen_only:
        return

    del means["defaults"]
    best = max(means, key=means.__getitem__)
    for name, seeds in CONFIRMATION_SEEDS.items():
        changed = measure_scores(runs_dir, args.workers, best, name, seeds)
        defaults = measure_scores(runs_dir, args.workers, "defaults", name, seeds)
        game = find_game(name)
        margin = (game.human - game.random) / 10
        print_verdict(f"{best} helps on {name} (score)", subtract(changed, defaults), margin=margin)


if __name__ == "__main__":
    main()
