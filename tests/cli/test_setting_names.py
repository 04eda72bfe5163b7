"""Every setting has one name in flags, config files, stored runs and Python."""

import json

import pytest
import typer

from mlscale.cli.main import app, run_command
from mlscale.commands.config_files import read_config_file
from mlscale.commands.option_names import get_options_by_name, iter_options
from mlscale.commands.registry import get_all_commands
from mlscale.core.config.fields import format_flag
from mlscale.core.runs.migration.config_keys import RENAMED_KEYS, rename_config
from mlscale.core.runs.migration.tables import select_entries

COMMANDS = [command for command in get_all_commands() if not command.hidden]


def test_each_flag_spells_its_config_key():
    root = typer.main.get_command(app)
    for command in COMMANDS:
        click_command = root
        for word in command.name.split("."):
            click_command = click_command.commands[word]
        flags = [flag for param in click_command.params for flag in param.opts]
        assert len(flags) == len(set(flags)), command.name
        params = {param.name.replace("__", "."): param for param in click_command.params}
        for option in iter_options(command.config_type):
            if option.has_flag and not option.is_group and not option.field.metadata["argument"]:
                with_and_without_group = {format_flag(option.key), format_flag(option.field.name)}
                assert format_flag(option.key) in params[option.key].opts
                assert set(params[option.key].opts) <= with_and_without_group, command.name


def test_no_setting_has_a_name_that_the_migration_renames():
    for command in get_all_commands():
        keys = dict.fromkeys(get_options_by_name(command.config_type))
        for key in keys:
            assert list(rename_config(command.name, {key: None})) == [key], command.name


def test_old_names_work_in_config_files(tmp_path):
    file = tmp_path / "config.json"
    checked = set()
    for command in COMMANDS:
        options = get_options_by_name(command.config_type)
        for old_key, new_name in select_entries(RENAMED_KEYS, command.name).items():
            group, dot, _ = old_key.rpartition(".")
            if group + dot + new_name not in options:
                continue
            checked.add(old_key)
            file.write_text(json.dumps({old_key: None}))
            expected = {group: {new_name: None}} if group else {new_name: None}
            assert read_config_file(file, command.name, command.config_type) == expected
    assert checked == {key for renamed in RENAMED_KEYS.values() for key in renamed}


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        ("rl train --learn.adam-eps 1", "set learn.adam_eps in a --config file"),
        ("rl train --num-env 4", "did you mean --num-envs?"),
    ],
)
def test_unknown_flag_error_names_the_setting(arguments, hint, capsys):
    assert run_command(arguments.split()) == 2
    assert f"hint: {hint}" in capsys.readouterr().err
