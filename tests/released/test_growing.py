"""The sweeps of earlier releases take more methods, unless a changed rule invalidates them."""

import tarfile
from pathlib import Path

import pytest
from commands import COMMANDS, get_arguments, run
from matrix import nightly

from mlscale.cli.main import run_command
from mlscale.core.runs.stored import read_run

pytestmark = pytest.mark.slow

EXTENSIONS = (
    ("qd-study", "32,64", "32,64,128"),
    ("agents-study", "dqn,dqn_mbe", "dqn,dqn_mbe,dqn_rnd"),
    ("recipe", "--dropouts 0,0.1", "--dropouts 0,0.1,0.2"),
    ("atari-study", "--agents dqn", "--agents dqn,dqn_mbe"),
)
CUSTOM_EXTENSION = ("custom-grown", "py:Lookahead", "py:Lookahead,stateful.py:Delayed")


def extend(commit: str, name: str, old: str, new: str, folder: Path):
    """Extract the stored runs, and return the command of one of them with a longer list."""
    with tarfile.open(Path(__file__).parent / commit / "runs.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    (command,) = (command for command in COMMANDS[commit] if command.out == name)
    assert old in command.arguments
    return command._replace(arguments=command.arguments.replace(old, new))


@pytest.mark.parametrize(
    ("commit", "name", "old", "new"),
    [
        nightly("18552b64", *CUSTOM_EXTENSION[:2], f"{CUSTOM_EXTENSION[2]} --lr 0.01"),
        ("37b53ea4", *CUSTOM_EXTENSION),
        nightly("18552b64", "bench", "--graphs ring", "--graphs ring,exp"),
        *(
            nightly(commit, *case)
            for commit in ("afd388e5", "18552b64", "37b53ea4")
            for case in EXTENSIONS
        ),
    ],
)
def test_stored_sweep_trains_only_the_added_method(commit, name, old, new, tmp_path):
    command = extend(commit, name, old, new, tmp_path)
    before = read_run(tmp_path / name)
    earlier_records = before.read_records()
    grown = run(command, tmp_path)
    values = [metric["value"] for metric in grown["metrics"].values()]
    assert len(values) > len(before.result["metrics"])
    assert all(
        pytest.approx(metric["value"]) in values for metric in before.result["metrics"].values()
    )
    records = read_run(tmp_path / name).read_records()
    assert records[: len(earlier_records)] == earlier_records
    added = new.rpartition(",")[2].split()[0]
    assert all(added in map(str, record.values()) for record in records[len(earlier_records) :])


def test_stored_bench_without_validation_data_does_not_grow(tmp_path, monkeypatch, capsys):
    command = extend("afd388e5", "bench", "--graphs ring", "--graphs ring,exp", tmp_path)
    monkeypatch.chdir(tmp_path)
    before = read_run(Path("bench")).result
    assert run_command(get_arguments(command)) == 2
    assert "learning rate selection" in capsys.readouterr().err
    assert read_run(Path("bench")).result == before
