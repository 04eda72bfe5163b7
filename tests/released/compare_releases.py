"""Run the same cases with two versions of mlscale, and fail on any difference that is not listed.

`.ci/release previous` installs the libraries and calls this script. See "Comparison with the
previous release" in docs/releasing.md.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

# The migration is that of this checkout, even if another mlscale is installed.
sys.path.insert(1, str(Path(__file__).parents[2]))
sys.path.append(str(Path(__file__).parents[1] / "support"))
from commands import ADDED
from comparison.cases import GROUPS, Case, list_cases
from comparison.differences import matches_path
from comparison.expected import EXPECTED_FILE, read_expected_differences
from comparison.report import check_entries, compare_cases, format_difference, summarize_differences
from comparison.running import ROOT, Version, add_dependencies, check_out, run_cases

SHOWN_PER_KIND = 3


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("old", nargs="?", default=[*ADDED][-1], help="default: the last release")
    parser.add_argument("new", nargs="?", help="default: the working tree")
    parser.add_argument(
        "--only",
        nargs="+",
        default=GROUPS,
        metavar="PATTERN",
        help=f"groups or cases, e.g. tables or 'tiny/quant.*'; groups: {', '.join(GROUPS)}",
    )
    parser.add_argument(
        "--vision-python", default=sys.executable, help="an interpreter with torchvision and timm"
    )
    parser.add_argument("--jobs", type=int, default=2, help="number of processes (default: 2)")
    parser.add_argument("--cache", type=Path, default=ROOT / "build/previous", metavar="DIR")
    return parser.parse_args()


def report(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def run_versions(
    versions: tuple[Version, Version], cases: dict[str, list[Case]], options: argparse.Namespace
) -> list[dict[str, Any]]:
    """Return the outputs of each version by case, with one process per version and group."""

    def run_group(version: Version, group: str) -> dict[str, Any]:
        python = options.vision_python if group == "vision" else sys.executable
        outputs = run_cases(version, group, cases[group], python, options.cache.resolve())
        cpu_s = sum(output["cpu_s"] for output in outputs.values())
        report(f"{group} with {version.label}: {len(outputs):,} cases, {cpu_s:.0f} s of CPU time")
        return outputs

    outputs = [{}, {}]
    with ThreadPoolExecutor(options.jobs) as pool:
        jobs = [
            (outputs[index], pool.submit(run_group, version, group))
            for group in cases
            for index, version in enumerate(versions)
            if cases[group]
        ]
        try:
            for merged, job in jobs:
                merged |= job.result()
        finally:
            pool.shutdown(cancel_futures=True)  # Ctrl-C must not start the waiting groups.
    return outputs


def main() -> int:
    options = parse_arguments()
    start_s = time.monotonic()
    old, new = (check_out(name, options.cache.resolve()) for name in (options.old, options.new))
    entries = read_expected_differences(new.path)
    selected, skipped = {}, []
    for group in GROUPS:
        cases = list_cases(group, old.commit, old.path, new.path)
        names = {case.name for case in cases if matches_path(case.name, options.only)}
        selected[group] = add_dependencies(names, cases)
        skipped += set(cases) - set(selected[group])
    cases = [case for group in GROUPS for case in selected[group]]
    if not cases:
        sys.exit(f"error: no case matches {' '.join(options.only)}")

    differences, failures = compare_cases(cases, *run_versions((old, new), selected, options))
    unlisted = [item for item in differences if not any(entry.covers(item) for entry in entries)]
    changelogs = tuple((item.path / "CHANGELOG.md").read_text("utf-8") for item in (old, new))
    faults = {
        f"Differences that are not in {EXPECTED_FILE}": [
            *summarize_differences(unlisted, SHOWN_PER_KIND)
        ],
        "Cases that could not be compared": failures,
        **check_entries(entries, differences, skipped, changelogs),
    }
    for title, lines in faults.items():
        if lines:
            report("\n  ".join([f"\n{title}:", *lines]))

    file = options.cache / "unlisted_differences.txt"
    file.write_text("".join(f"{format_difference(item)}\n" for item in unlisted), encoding="utf-8")
    report(
        f"\n{len(cases):,} cases from {old.label} to {new.label}:"
        f" {len(differences) - len(unlisted):,} listed differences,"
        f" {len(unlisted):,} others in {file}\n"
        f"{time.monotonic() - start_s:.0f} s of wall time, {sum(os.times()[:4]):.0f} s of CPU time"
    )
    return 1 if any(faults.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
