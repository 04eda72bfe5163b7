"""Every command with a --device option has a case that runs on emulated devices."""

import dataclasses

import pytest
from emulated_cases import LANGUAGE_CASES, RL_CASES, STUDY_CASES

from mlscale.commands.registry import get_all_commands

CASES = (*RL_CASES, *LANGUAGE_CASES, *STUDY_CASES)
PLAN_COMMANDS = {"quant.recipe_plan", "pretrain.study_plan"}
"""Variants that share the configuration of a training command, but only estimate its cost."""


@pytest.mark.parametrize("device", ["cuda", "mps"])
def test_every_device_command_has_an_emulated_run_and_resume(device):
    commands = [
        command
        for command in get_all_commands()
        if "device" in {field.name for field in dataclasses.fields(command.config_type)}
        and command.name not in PLAN_COMMANDS
    ]
    cases = [case for case in CASES if device in case.devices]
    assert {case.command for case in cases} == {command.name for command in commands}
    resumable = {command.name for command in commands if command.creates_run_dir}
    assert {case.command for case in cases if case.interrupt} == resumable
