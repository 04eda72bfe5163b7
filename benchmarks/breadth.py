"""Time the commands and Python interfaces on a usual input and on one ten times as large.

Next to each runs the plain script that a user would write instead, if there is one. Every job also
runs twice on its smallest input, since a first run may compile bytecode or fill a cache, and the
lower CPU time and peak memory are subtracted. A job runs on one core, in a process that is forked
after the libraries are imported, and its child processes count too.

The usual input is sized to take at least a second, and at least 50%, more than the smallest. Jobs
with a long report that does not depend on the size run with `--no-report`.

The rows are defined in `breadth_rows`. Each is stored as soon as it is measured, so an interrupted
run continues with the next row. The inputs need about 13 GB, and are kept.

    python benchmarks/breadth.py RESULTS_DIR [--only ROW ...]
"""

from __future__ import annotations

import argparse
import fnmatch
import json
import os
import sys
from pathlib import Path
from typing import Any

from breadth_rows import (
    atari,
    control,
    encoders,
    loops,
    onnx_exports,
    quant,
    robots,
    runs,
    text,
    training,
)
from breadth_rows.row import Row, import_libraries, measure_row, repeat_row
from helpers.measure import call_in_fork, format_median_and_range, format_ratios
from helpers.tiny_inputs import make_scratch_dir
from helpers.tiny_mode import parse_arguments

ROW_MODULES = (atari, control, robots, text, encoders, runs, quant, onnx_exports, training, loops)
ROWS = {row.name: row for module in ROW_MODULES for row in module.ROWS}
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "RAYON_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "ORT_DISABLE_TELEMETRY": "1",
    "GLOO_SOCKET_IFNAME": "lo",
}
MIN_TIME_S = 0.05
MIN_MEMORY_MB = 20.0
"""Smaller differences between two jobs are noise, so ratios divide by at least these amounts."""


def measure_rows(rows: list[Row], directory: Path) -> None:
    """Measure and store rows that need the same libraries."""
    import_libraries(rows[0].libraries)
    for row in rows:
        if (result := measure_row(row, directory / "inputs")) is not None:
            (directory / f"{row.name}.json").write_text(json.dumps(result))
            print(format_row(row, result), file=sys.stderr, flush=True)


def print_repeated_row(row: Row, directory: Path, num_rounds: int) -> None:
    """Measure a stored row's sizes again, and print how much its growth and its gap vary."""
    import_libraries(row.libraries)
    sizes = json.loads((directory / f"{row.name}.json").read_text())["sizes"]
    rounds = repeat_row(row, sizes, directory / "inputs", num_rounds)
    growths = [
        (large_s - smallest_s) / max(usual_s - smallest_s, MIN_TIME_S)
        for smallest_s, usual_s, large_s in rounds["mlscale"]
    ]
    parts = [f"growth {format_median_and_range(growths, '.1f')}"]
    if row.plain is not None:
        own_s, plain_s = (
            [max(large_s - smallest_s, MIN_TIME_S) for smallest_s, _, large_s in rounds[name]]
            for name in ("mlscale", "plain")
        )
        parts.append(f"gap {format_ratios(own_s, plain_s, '.1f')}")
    print(f"{row.name}: {', '.join(parts)}", flush=True)


def subtract_smallest(measurements: list[dict[str, float]], key: str) -> list[float]:
    """Return the costs of the usual and the large input beyond the smallest job."""
    return [max(0.0, item[key] - measurements[0][key]) for item in measurements[1:]]


def compute_gap(result: dict[str, Any]) -> float | None:
    """Return mlscale's time on the large input, divided by the plain script's."""
    if result["plain"] is None:
        return None
    own_s, plain_s = (subtract_smallest(result[key], "cpu_s")[1] for key in ("mlscale", "plain"))
    return own_s / max(plain_s, MIN_TIME_S)


def format_row(row: Row, result: dict[str, Any]) -> str:
    """Format one row of the Markdown table."""
    usual_s, large_s = subtract_smallest(result["mlscale"], "cpu_s")
    usual_mb, large_mb = subtract_smallest(result["mlscale"], "peak_mb")
    plain = gap = ""
    if result["plain"] is not None:
        plain = "{:.2f}, {:.1f}".format(*subtract_smallest(result["plain"], "cpu_s"))
        gap = f"{compute_gap(result):.1f}"
    cells = (
        f"`{row.name}`",
        f"{result['sizes'][1]:,} {row.unit}",
        f"{usual_s:.2f}, {large_s:.1f}",
        f"{large_s / max(usual_s, MIN_TIME_S):.1f}",
        f"{usual_mb:,.0f}, {large_mb:,.0f}",
        f"{large_mb / max(usual_mb, MIN_MEMORY_MB):.1f}",
        plain,
        gap,
        row.plain_job,
    )
    return f"| {' | '.join(cells)} |"


def print_table(results: dict[str, Any]) -> None:
    """Print the rows, with the largest gap first."""
    print(
        "| Row | Usual input | Time (s): usual, large | Growth | Memory (MB): usual, large "
        "| Growth | Plain script (s): usual, large | Gap | Plain script |"
    )
    print(f"| --- | --- |{' ---: |' * 6} --- |")
    for name in sorted(results, key=lambda name: -(compute_gap(results[name]) or -1)):
        print(format_row(ROWS[name], results[name]))


def main() -> None:
    """Measure the rows that have no stored result, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="Holds the inputs and each row's result.")
    parser.add_argument(
        "--only",
        action="append",
        metavar="ROW",
        help=f"A row or a pattern such as 'atari-*'; can be repeated. Rows: {', '.join(ROWS)}.",
    )
    parser.add_argument("--again", action="store_true", help="Replace the stored results.")
    parser.add_argument(
        "--repeat",
        type=int,
        metavar="ROUNDS",
        help="Afterward, print the range of each row's growth and gap over this many further "
        "rounds, in which mlscale and the plain script alternate. The stored results stay as "
        "they are.",
    )
    arguments = parse_arguments(parser)
    directory = make_scratch_dir() if arguments.tiny else arguments.directory.resolve()
    names: list[str] = []
    for pattern in arguments.only or ["*"]:
        names += fnmatch.filter(ROWS, pattern) or parser.error(f"no row matches {pattern!r}")
    paths = {name: directory / f"{name}.json" for name in names}

    os.environ.update(ENVIRONMENT)
    groups: dict[tuple[str, ...], list[Row]] = {}
    for name, path in paths.items():
        if arguments.again:
            path.unlink(missing_ok=True)
        if not path.exists():
            groups.setdefault(ROWS[name].libraries, []).append(ROWS[name])
    for rows in groups.values():
        call_in_fork(measure_rows, rows, directory)
    results = {name: json.loads(path.read_text()) for name, path in paths.items() if path.exists()}
    print_table(results)
    if arguments.repeat:
        sys.stdout.flush()  # before the forks, which would print the table again
        for name in results:
            call_in_fork(print_repeated_row, ROWS[name], directory, arguments.repeat)
    if failed := [name for name in paths if name not in results]:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
