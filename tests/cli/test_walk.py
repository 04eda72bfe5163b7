"""CLI tests of the terminal output of `mlscale walk`."""

import io

from rich.console import Console

from mlscale.cli.summary import print_summary
from mlscale.rl.walk.terminal import summarize_study


def test_walk_study_table_fits_80_columns() -> None:
    row = {
        "num_envs": 16_384,
        "num_steps_per_env": 24,
        "seeds": [0, 1, 2],
        "exploring": {"mean": 0.9731, "ci95": [0.9502, 0.9961]},
        "final_tracking": {"mean": 0.951},
        "fell": {"mean": 0.004},
        "cpu_s": {"mean": 112.4},
        "verdict": "not significant",
    }
    stream = io.StringIO()
    print_summary(
        summarize_study({"protocol": {}, "tables": {"splits": [row]}}),
        Console(file=stream, width=80),
    )
    title, line = stream.getvalue().splitlines()
    assert " ".join(title.split()) == ("envs steps seeds tracking 95% CI low high vs. best falls %")
    assert " ".join(line.split()) == "16,384 24 3 0.973 0.950 0.996 not significant 0.4"
