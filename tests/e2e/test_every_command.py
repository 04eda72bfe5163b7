"""Every command works on this platform, with its tiny preset and real worker processes.

`.ci/release windows` runs this file under Wine. The working directory has a space and a non-ASCII
letter in its name, and paths are typed with the platform's own separator.
"""

import contextlib
import functools
import io
import json
import os
import sys
from pathlib import Path

import pytest
from answer_checks import assert_states_answer
from command_arguments import ARGUMENTS, WITHOUT_RUN_DIR
from open_files import record_changes_to_open_files

from mlscale.cli.main import run_command
from mlscale.commands.registry import get_all_commands, get_command

sys.path.append(str(Path(__file__).parents[1] / "released"))
from command_inputs import write_inputs, write_models

pytestmark = [pytest.mark.nightly, pytest.mark.renders_figures]

TEXT_SUFFIXES = (".json", ".jsonl", ".csv", ".md", ".tex", ".txt", ".html", ".xml")
TRANSFORMERS_FILE_PATTERNS = ("*_config.json", "*/model/config.json", "*/pretrained/config.json")
"""Transformers writes these with the platform's line endings, and reads them with any."""


@pytest.fixture(scope="module")
def work_dir(tmp_path_factory):
    directory = tmp_path_factory.mktemp("commands") / "José's runs"
    (directory / "in").mkdir(parents=True)
    write_inputs(directory / "in")
    write_models(directory / "in")
    return directory


@pytest.fixture(scope="module")
def get_result(work_dir):
    """Return a cached function that runs a command, after the commands whose runs it reads."""

    @functools.cache
    def run(name):
        words = ARGUMENTS[name].split()
        for word in words:
            if word.removeprefix("out/") in ARGUMENTS:
                run(word.removeprefix("out/"))
        if "tiny" in get_command(name).presets:
            words += ["--preset", "tiny"]
        if name not in WITHOUT_RUN_DIR:
            words += ["--out", f"out/{name}"]
        arguments = [*name.split("."), *(word.replace("/", os.sep) for word in words), "--json"]
        with contextlib.chdir(work_dir), contextlib.redirect_stdout(io.StringIO()) as stdout:
            assert run_command(arguments) == 0
        return json.loads(stdout.getvalue())

    return run


def list_strings(value):
    if isinstance(value, dict):
        return list_strings([*value, *value.values()])
    if isinstance(value, list):
        return [text for item in value for text in list_strings(item)]
    return [value] if isinstance(value, str) else []


def test_arguments_cover_every_command():
    assert set(ARGUMENTS) == {command.name for command in get_all_commands() if not command.hidden}


@pytest.mark.parametrize("name", ARGUMENTS)
def test_command_completes_and_stores_portable_files(name, get_result, work_dir, monkeypatch):
    if name in ("rl.watch", "walk.watch"):
        pytest.importorskip("pygame" if name == "rl.watch" else "glfw")
    violations = record_changes_to_open_files(monkeypatch) if sys.platform == "linux" else []
    result = get_result(name)
    assert result["status"] == "complete"
    assert not violations
    assert_states_answer(result, work_dir / "out" / name)

    # These two describe the machine, or are meant to be read on it.
    portable = {key: value for key, value in result.items() if key not in ("environment", "notes")}
    if name == "pretrain.predict":  # Its argument may be a text, so it is shown as it was typed.
        del portable["config"]
    paths = [text for text in list_strings(portable) if "in\\" in text or "out\\" in text]
    assert not [text for text in paths if not text.startswith("mlscale ")]
    assert not [name for name in result["artifacts"] if "\\" in name]
    for file in (work_dir / "out" / name).rglob("*"):
        if file.suffix in TEXT_SUFFIXES and file.is_file():
            content = file.read_bytes().decode("utf-8")
            if not any(map(file.match, TRANSFORMERS_FILE_PATTERNS)):
                assert "\r" not in content, file
            if file.name in ("config.json", "run_manifest.json"):
                assert "\\\\" not in content, file
