"""Print the wall time of each CI stage and the slowest test files. Usage: report_times.py DIR."""

import sys
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

NUM_SLOWEST_FILES = 25


def sum_seconds_by_file(report_dir: Path) -> Counter[str]:
    """Return the time of each test file in all JUnit reports, including setup and teardown."""
    seconds: Counter[str] = Counter()
    for report in report_dir.glob("*.xml"):
        for case in ElementTree.parse(report).iter("testcase"):  # noqa: S314 - written by pytest
            seconds[case.get("file", "unknown file")] += float(case.get("time", 0))
    return seconds


def format_row(seconds: float, name: str) -> str:
    """Format a duration as minutes and seconds, followed by a name."""
    minutes, remainder = divmod(round(seconds), 60)
    return f"{minutes:4}:{remainder:02}  {name}"


def format_report(report_dir: Path) -> str:
    """Return the slowest test files, the stages and the notes that a CI script recorded."""
    slowest = sum_seconds_by_file(report_dir).most_common(NUM_SLOWEST_FILES)
    stages = [line.split("\t") for line in (report_dir / "stages.tsv").read_text().splitlines()]
    lines = ["", "Slowest test files (min:s):"] if slowest else []
    lines += [format_row(seconds, file) for file, seconds in slowest]
    lines += ["", "Wall time of each stage (min:s):"]
    lines += [format_row(int(seconds), name) for name, seconds in stages]
    lines += (report_dir / "notes.txt").read_text().splitlines()
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.stdout.write(format_report(Path(sys.argv[1])))
