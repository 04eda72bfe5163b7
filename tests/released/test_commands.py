"""Every command runs end to end, and its run is complete and comparable with the stored ones."""

import csv
import functools
import itertools
import json
import re
import tarfile
from collections.abc import Callable, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from answer_checks import assert_states_answer
from command_inputs import write_inputs, write_models
from commands import COMMANDS, ONLY_NIGHTLY, ONLY_RESUMED, SCHEMA_1_COMMITS, Command, run
from declared_metrics import find_undeclared_metrics
from matrix import nightly

from mlscale.commands.registry import get_all_commands, get_command
from mlscale.core.config.stored import fill_missing_defaults
from mlscale.core.gates.comparability import find_mismatches
from mlscale.core.runs.files import find_run_files
from mlscale.core.runs.manifest import read_manifest
from mlscale.core.runs.migration.documents import migrate_result

pytestmark = pytest.mark.renders_figures
INTERVAL_PATTERN = re.compile(r"(?:\S+ \[)?([-+\d.e]+)%? (?:to )?([-+\d.e]+)%?\]?")
TIMING_DEPENDENT_KEYS = {"/tables/verdict/fixed costs"}
"""`qd study` has this finding only if its measured times show a fixed cost."""
BOUNDED_KEYS = (
    *(f"/tables/targets/{name}/" for name in ("steps", "steps_ratio", "bytes", "bytes_ratio")),
    "/tables/strategies/time_to_target/",
)
"""These summaries are null in a sweep of one epoch, which can only bound the cost of a target."""
CHANGED_TEST_DATA = {
    "compare": "games:",
    "encoded": "text:",
    "vocabularies-compared": "text:",
    **dict.fromkeys(("bench", "batch-study", "interlock-bench"), "earlier rules:"),
    **dict.fromkeys(("chat-tuned", "chat-4bit"), "test set:"),
    **dict.fromkeys(("module-int8", "module-fp8", "module-4bit"), "data:"),
}
"""Runs before 0.6.0 that are no baselines under today's rules, with the start of the reason."""

BY_OUT = {command.out: command for commands in COMMANDS.values() for command in commands}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("commands")
    write_inputs(folder)
    return folder


@pytest.fixture(scope="module")
def result_of(folder: Path) -> Callable[[str], dict[str, Any]]:
    """Return a cached function that runs a command, after the commands that it depends on."""

    @functools.cache
    def result(name: str) -> dict[str, Any]:
        command: Command = BY_OUT[name]
        for other in command.after:
            result(other)
        if not command.is_quick and not (folder / "decoder").exists():
            write_models(folder)
        return run(command, folder)

    return result


each_command = pytest.mark.parametrize(
    "name",
    [
        nightly(name)
        if name in ONLY_NIGHTLY
        else pytest.param(name, marks=() if command.is_quick else pytest.mark.slow)
        for name, command in BY_OUT.items()
        if name not in ONLY_RESUMED
    ],
)


def test_every_command_runs_end_to_end() -> None:
    """A new command needs an entry in `commands`, or a test elsewhere that is named here."""
    tested_elsewhere = {
        "runs show": "test_stored.py",
        "runs resume": "test_stored.py",
        "walk watch": "tests/e2e/test_walk.py",
    }
    lines = [f"{command.arguments} " for command in BY_OUT.values()]
    paths = [command.name.replace(".", " ") for command in get_all_commands() if not command.hidden]
    missing = {path for path in paths if not any(line.startswith(f"{path} ") for line in lines)}
    assert missing == tested_elsewhere.keys()


@each_command
def test_command_declares_the_metrics_of_its_result(name, result_of):
    result = result_of(name)
    command = get_command(result["study"])
    assert not find_undeclared_metrics(command, result)
    assert result["metrics"] or command.metrics is None


@each_command
def test_result_and_report_state_the_answer(name, result_of, folder):
    assert_states_answer(result_of(name), folder / name)


@each_command
def test_result_is_comparable_with_released_result(name, result_of):
    result = result_of(name)
    command = get_command(result["study"])
    for commit in list(COMMANDS)[1:]:
        released = read_released_results(commit).get(name)
        if not (released and command.metrics):
            continue
        config = fill_missing_defaults(command.config_type, released["config"])
        mismatches = find_mismatches(command.metrics, result, released | {"config": config})
        if commit in SCHEMA_1_COMMITS and (reason := CHANGED_TEST_DATA.get(name)):
            assert any(item.startswith(reason) for item in mismatches), commit
            mismatches = [item for item in mismatches if not item.startswith(reason)]
        if (
            "labels.csv" in BY_OUT[name].arguments
        ):  # The released table had only two distinct texts.
            mismatches = [
                item for item in mismatches if not item.startswith(("data", "tasks", "test set"))
            ]
        # A decoder without a tokenizer is evaluated on its own samples, not on random tokens.
        assert set(mismatches) <= {
            "data: 'sampled tokens' in the run, 'random tokens' in the baseline"
        }, commit


@each_command
def test_migrated_result_has_todays_keys_and_units(name, result_of):
    result = result_of(name)
    keys = {*iter_key_paths(result), *TIMING_DEPENDENT_KEYS, "/earlier_rules"}
    for commit in COMMANDS:
        if released := read_released_results(commit).get(name):
            missing = {*iter_key_paths(released)} - keys
            assert {key for key in missing if not key.startswith(BOUNDED_KEYS)} == set(), commit
            for metric_name, metric in released["metrics"].items():
                assert metric["unit"] == result["metrics"][metric_name]["unit"], commit


def iter_key_paths(value: Any, path: str = "") -> Iterator[str]:
    """Yield the path of every key of a result, except for its config and environment."""
    if isinstance(value, list):
        for item in value:
            yield from iter_key_paths(item, path)
    elif isinstance(value, dict) and path not in ("/config", "/environment"):
        for key, item in value.items():
            yield f"{path}/{key}"
            yield from iter_key_paths(item, f"{path}/{key}")


@functools.cache
def read_released_results(commit: str) -> dict[str, Any]:
    with tarfile.open(Path(__file__).parent / commit / "runs.tar.xz") as archive:
        return {
            member.name.removesuffix("/result.json"): migrate_result(
                json.load(archive.extractfile(member)), Path(member.name)
            )
            for member in archive
            if member.name.endswith("/result.json")
        }


@each_command
def test_exported_intervals_have_numeric_bounds(name, result_of, folder):
    result_of(name)
    for file in (folder / name).glob("tables/*.csv"):
        if file.stem == "memory_and_messages":  # its pairs of numbers are lists by stage
            continue
        for row in csv.reader(file.read_text(encoding="utf-8").splitlines()):
            cells = [
                cell.replace("\N{MINUS SIGN}", "-").replace(",", "").lstrip("'") for cell in row
            ]
            numbers = [float(cell) for cell in cells if re.fullmatch(r"-?\d[\d.]*(e-?\d+)?", cell)]
            for match in filter(None, map(INTERVAL_PATTERN.fullmatch, cells)):
                for bound in map(Decimal, match.groups()):
                    tolerance = 0.51 * 10.0 ** bound.as_tuple().exponent
                    assert any(abs(x - float(bound)) <= tolerance for x in numbers), (file, row)


@each_command
def test_run_accounts_for_its_inputs_and_outputs(name, result_of, folder):
    """--overwrite finds every file of the run, and every path argument has a fingerprint."""
    policy, command = get_command(result_of(name)["study"]).policy, BY_OUT[name]
    files = [file for file in (folder / name).rglob("*") if file.is_file() or file.is_symlink()]
    assert find_run_files(folder / name, policy) == set(files)
    if policy.recomputes or name == "atari-parallel-eval":  # it compares the weights' own hashes
        return
    words = command.arguments.split()
    tracked = [Path(entry.name) for entry in read_manifest(folder / name).inputs]
    for flag, word in itertools.pairwise(words[1:]):
        is_exempt = flag in ("--config", "--preset", "--sync-dtype")
        if flag == "--continue-from":  # The run has a hash of the weights, and not their path.
            assert any(flag in str(path) for path in tracked)
        elif not is_exempt and word != "." and (folder / word).exists():
            assert any(path.is_relative_to(word) for path in tracked), word
