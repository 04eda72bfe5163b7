"""Invariants of the command declarations: examples and suggested commands."""

import dataclasses
import shlex

import pytest

from mlscale.cli import execute, main
from mlscale.commands.base import import_reference
from mlscale.commands.registry import GROUP_SUMMARIES, get_all_commands

VISIBLE_COMMANDS = [command for command in get_all_commands() if not command.hidden]

for_each_command = pytest.mark.parametrize(
    "command", VISIBLE_COMMANDS, ids=lambda command: command.name
)


@pytest.fixture
def parse(monkeypatch, tmp_path, capsys):
    """Return a function that validates a command line and returns the command that it selects."""
    monkeypatch.chdir(tmp_path)
    names = []
    monkeypatch.setattr(execute, "run_and_print", lambda call, **_: names.append(call.command.name))
    monkeypatch.setattr(execute, "_print_stored_run", lambda *_, **__: names.append("runs.show"))

    def parse_command_line(line):
        program, *arguments = shlex.split(line)
        assert program == "mlscale"
        assert main.run_command(arguments) == 0, f"{line}: {capsys.readouterr().err}"
        return names.pop()

    return parse_command_line


@for_each_command
def test_help_has_valid_examples(command, parse, capsys):
    assert main.run_command([*command.name.split("."), "--help"]) == 0
    help_text = capsys.readouterr().out.replace("\\\n", " ")
    _, *lines = help_text.partition("\nExample")[2].partition("\n\n")[0].splitlines()
    assert list(map(shlex.split, lines)) == list(map(shlex.split, command.examples))
    for example in command.examples:
        assert parse(example) == command.name


@pytest.mark.parametrize(
    "line",
    [line for cmd in VISIBLE_COMMANDS if cmd.report for line in cmd.report.next_commands],
)
def test_suggested_next_command_is_valid(line, parse):
    assert parse(line) == ".".join(line.split()[1:3])


@pytest.mark.parametrize("group", [name for name in GROUP_SUMMARIES if name != "doctor"])
def test_group_help_shows_complete_summaries(group, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    assert main.run_command([group, "--help"]) == 0
    help_text = "".join(capsys.readouterr().out.split())
    for command in VISIBLE_COMMANDS:
        if command.name.startswith(f"{group}."):
            assert "".join(command.summary.split()) in help_text


def test_config_keys_do_not_collide_with_common_options():
    for command in VISIBLE_COMMANDS:
        keys = {field.name for field in dataclasses.fields(command.config_type)}
        assert not keys & set(execute.COMMON_FLAGS), command.name


def test_summary_functions_are_importable():
    for command in get_all_commands():
        if command.run:
            assert callable(import_reference(command.summarize)), command.name
