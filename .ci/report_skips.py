"""List the skipped tests in JUnit reports, and mark those that `allowed_skips.toml` lacks."""

import argparse
import sys
import tomllib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from xml.etree import ElementTree

ALLOWED_SKIPS_FILE = Path(__file__).with_name("allowed_skips.toml")


@dataclass(frozen=True, order=True)
class Skip:
    """A skipped test or module, with the stage that skipped it and pytest's message."""

    stage: str
    file: str
    message: str


@dataclass(frozen=True)
class AllowedSkip:
    """An entry of `allowed_skips.toml`, which describes the fields."""

    message: str | list[str]
    reason: str
    file: str = "*"
    stages: tuple[str, ...] = ()

    def matches(self, skip: Skip) -> bool:
        """Return whether this entry allows a skip."""
        if self.stages and skip.stage not in self.stages:
            return False
        parts = [self.message] if isinstance(self.message, str) else self.message
        return fnmatchcase(skip.file, self.file) and any(part in skip.message for part in parts)


def read_skips(report: Path) -> Iterator[Skip]:
    """Yield the skips of a report that is named after its stage. Expected failures did run."""
    for case in ElementTree.parse(report).iter("testcase"):  # noqa: S314 - written by pytest
        skipped = case.find("skipped")
        if skipped is None or skipped.get("type") == "pytest.xfail":
            continue
        message = skipped.get("message", "")
        if message == "collection skipped":
            # For a whole module, the text is e.g. ('test_x.py', 9, "Skipped: could not import").
            message = (skipped.text or "").partition("Skipped: ")[2][:-2]
        file = case.get("file", "unknown file").replace("\\", "/")  # from a run on Windows
        yield Skip(report.stem, file, message)


def main() -> int:
    """Print the skips, and return 1 if `--strict` is given and any of them is not allowed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("report_dir", type=Path, help="Directory with one STAGE.xml per stage.")
    parser.add_argument("--strict", action="store_true", help="Fail on a skip that is not listed.")
    options = parser.parse_args()

    entries = tomllib.loads(ALLOWED_SKIPS_FILE.read_text(encoding="utf-8"))["skip"]
    allowed_skips = [AllowedSkip(**entry) for entry in entries]
    counts_by_reason: Counter[str] = Counter()
    unlisted: Counter[Skip] = Counter()
    for report in options.report_dir.glob("*.xml"):
        for skip in read_skips(report):
            allowed = next((entry for entry in allowed_skips if entry.matches(skip)), None)
            if allowed is None:
                unlisted[skip] += 1
            else:
                counts_by_reason[allowed.reason] += 1

    lines = [f"Allowed skips: {counts_by_reason.total()}"]
    lines += [f"{count:5}  {reason}" for reason, count in counts_by_reason.most_common()]
    lines.append(f"Skips that are not in {ALLOWED_SKIPS_FILE.name}: {unlisted.total()}")
    for skip, count in sorted(unlisted.items()):
        lines.append(f"{count:5}  {skip.file} ({skip.stage}): {skip.message}")
    sys.stdout.write("\n".join(lines) + "\n")
    return 1 if options.strict and unlisted else 0


if __name__ == "__main__":
    sys.exit(main())
