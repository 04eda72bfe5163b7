"""The comparisons of test_gossip_frameworks.py. Usage: FRAMEWORK NUM_RANKS CHECK... in a directory.

Each check runs on its own ranks, and its result is stored in CHECK.json.
"""

from __future__ import annotations

import gc
import importlib
import json
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

import framework_features
import framework_interruptions
from forked_ranks import run_on_ranks
from framework_runs import RUNNERS, STEPS_PER_EPOCH, Case, run_plain


def choose_graph(n: int, epoch: int, dispersion: Any) -> list[tuple[int, int, float]]:
    """Return a ring whose weight shows any error in the epoch or the dispersion."""
    weight = 0.1 + 0.1 * epoch + (0 if dispersion is None else min(dispersion.cv, 0.2))
    return [(rank, (rank + 1) % n, weight) for rank in range(n)]


DILOCO = {"algorithm": "diloco", "inner_steps": 3}
OPTIONS = {
    "atc": {"algorithm": "atc", "graph": "exp"},
    "function": {"graph": choose_graph},
    "diloco": DILOCO,
    "overlap": DILOCO | {"inner_steps": 5, "sync_dtype": "int8", "overlap_sync": True},
}
SETTINGS = {
    "bf16": {"precision": "bf16"},
    "fp16": {"precision": "fp16"},
    "recompute": {"recomputes": True},
    "mid_epoch": {"interval": 3},
    "second_epoch": {"interval": 5},
}


def measure_difference(state: dict[str, Any], reference: dict[str, Any]) -> float:
    assert state
    return max(float((tensor - reference[name]).abs().max()) for name, tensor in state.items())


def add_steps_per_epoch(case: Case) -> Case:
    """Add the option that a graph function needs in a loop that the user writes."""
    if not callable(case.options.get("graph")):
        return case
    return replace(case, options=case.options | {"steps_per_epoch": STEPS_PER_EPOCH})


def compare_with_plain(framework: str, case: Case) -> dict[str, Any]:
    outcome = RUNNERS[framework](case)
    plain = run_plain(add_steps_per_epoch(case), framework, outcome.batches)
    result = {
        "difference": measure_difference(outcome.final, plain.final),
        "eval_losses": outcome.eval_losses,
        "plain_eval_losses": plain.eval_losses,
        "plain_distances": plain.distances,
        "logs": outcome.logs,
        "model_bytes": 4 * sum(t.numel() for name, t in plain.final.items() if "lora" in name),
    }
    if outcome.saved:
        result["saved_difference"] = measure_difference(outcome.saved, plain.means[0])
    if case.variant == "best":
        best = max(zip(plain.eval_losses, plain.means, strict=True), key=lambda pair: pair[0])[1]
        result["best_difference"] = measure_difference(outcome.final, best)
    return result


def compare_with_ddp(framework: str, case: Case) -> dict[str, Any]:
    outcome, ddp = (RUNNERS[framework](item) for item in (case, replace(case, options=None)))
    # DDP keeps the batch norm statistics of rank 0 instead of their mean.
    parameters = {name: tensor for name, tensor in outcome.final.items() if "running" not in name}
    return {"difference": measure_difference(parameters, ddp.final)}


def count_collectives(framework: str, case: Case) -> list[int]:
    return RUNNERS[framework](replace(case, interval=None)).collectives


def compare_with_resumed(framework: str, num_ranks: int, case: Case) -> list[dict[str, Any]]:
    run = RUNNERS[framework]
    case = replace(case, dropout=0.1)
    killed = replace(case, directory=case.directory / "killed", kill_step=case.interval + 1)
    expected = run_on_ranks(num_ranks, partial(run, replace(case, directory=case.directory / "a")))
    run_on_ranks(num_ranks, partial(run, killed), is_killed=True)
    resumed = run_on_ranks(num_ranks, partial(run, replace(killed, kill_step=None, resumes=True)))
    return [
        {
            "difference": measure_difference(second.final, first.final),
            "num_batches": [len(first.batches), len(second.batches)],
            "sent_bytes": [
                [log["sent_bytes"] for log in outcome.logs if "sent_bytes" in log][-1:]
                for outcome in (first, second)
            ],
        }
        for first, second in zip(expected, resumed, strict=True)
    ]


def run_check(framework: str, num_ranks: int, check: str) -> Any:
    """Run KIND-ALGORITHM-SETTING..., or a function of framework_features.py."""
    kind, *words = check.split("-")
    if check == "interruptions":
        scenario = getattr(framework_interruptions, f"{framework}_interruptions")
        return run_on_ranks(num_ranks, partial(scenario, Path(check).absolute()))
    if not words:
        return run_on_ranks(num_ranks, partial(getattr(framework_features, kind), Path(check)))
    options = OPTIONS.get(words[0], {"algorithm": words[0]})
    case = Case(options, Path(check).absolute(), interval=STEPS_PER_EPOCH)
    for word in words[1:]:
        case = replace(case, **SETTINGS.get(word, {"variant": word}))
    if framework == "accelerate":
        case = add_steps_per_epoch(case)
    if kind == "resume":
        return compare_with_resumed(framework, num_ranks, case)
    if kind == "ddp":
        case = replace(case, interval=None)
    function = {"plain": compare_with_plain, "ddp": compare_with_ddp, "count": count_collectives}
    return run_on_ranks(num_ranks, partial(function[kind], framework, case))


def main() -> None:
    framework, num_ranks, *checks = sys.argv[1:]
    importlib.import_module(f"mlscale.decentral.integrations.{framework}")  # once for all ranks
    gc.freeze()  # the frameworks collect garbage often
    for check in checks:
        try:
            result = run_check(framework, int(num_ranks), check)
        except RuntimeError as error:
            sys.stderr.write(f"{check} failed: {error}\n")
        else:
            Path(f"{check}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
