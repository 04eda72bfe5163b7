"""Printed commands reach the program unchanged when they are pasted into a shell."""

import ast
import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from platforms import IS_WINDOWS, IS_WINE, needs_posix, needs_windows

import mlscale
from mlscale.core.system.safe_text import escape_control_chars
from mlscale.core.system.shell import (
    format_install_command,
    format_shell_command,
    quote_for_posix,
    quote_for_windows,
)

WINDOWS_ARGUMENTS = [
    r"C:\Users\Jane Doe\runs\a",
    r"\\server\c$\runs",
    r"runs\$PATH\a b",
    r"runs\%PATH%\a b",
    "runs/$(echo x) & y",
    "$PATH",
    "%PATH%",
    "a$$b",
    "100% (final); v2",
    "accuracy>=0.9",
    "mlscale[gguf]",
    "<gene>,<drug>",
    "pong,breakout",
    "it's ^a|b#",
    "@args",
    "--learn.lr=1e-3",
    '{"size": 8}',
]
PRINT_ARGUMENTS = "import json, sys; print(json.dumps(sys.argv[1:]))"


def test_shell_command_prefixes_paths_starting_with_dash():
    paths = Path("./-my run"), Path("-"), Path("a-b")
    line = format_shell_command(["mlscale", "runs", "resume", paths[0], "--trust", *paths[1:]])
    quote = '"' if IS_WINDOWS else "'"
    assert line == f"mlscale runs resume {quote}./-my run{quote} --trust ./- a-b"


@pytest.mark.parametrize(("platform", "quote"), [("linux", "'"), ("darwin", "'"), ("win32", '"')])
def test_install_command_uses_the_quotes_of_the_platform(platform, quote, monkeypatch):
    monkeypatch.setattr(sys, "platform", platform)
    assert format_install_command("gguf") == f"pip install {quote}mlscale[gguf]{quote}"


@given(st.lists(st.text(st.characters(exclude_categories=["Cs"])), min_size=1))
def test_quote_for_posix_round_trips_through_shlex(arguments):
    line = " ".join(map(quote_for_posix, arguments))
    assert escape_control_chars(line) == line
    assert shlex.split(line) == [escape_control_chars(text) for text in arguments]


@needs_posix("bash")
def test_shell_command_round_trips_through_bash():
    arguments = ["a1'\\ $HOME", "7 é", "", "b c", "`id`;*", "~"]
    script = "printf '%s\\0' " + format_shell_command(arguments)
    completed = subprocess.run(["bash", "-c", script], capture_output=True, check=True)
    assert completed.stdout.decode("utf-8", "surrogateescape").split("\0")[:-1] == arguments


@pytest.mark.parametrize(
    ("argument", "expected"),
    [
        (r"runs\atari.eval\a-s0", r"runs\atari.eval\a-s0"),
        (r"C:\My Runs\a", r'"C:\My Runs\a"'),
        ("My Runs\\", r'"My Runs\\"'),
        ("", '""'),
        ('{"size": 8}', '"{""size"": 8}"'),
        (r"\\server\c$\a", r'"\\server\c$\a"'),
        ("runs/$a b", 'runs/$"a b"'),
        (r"a\b c\%TEMP%", r'a"\b c"\%"TEMP"%""'),
        ("a`b\n", r"a\x60b\n"),
        ("($a)", r'"(\x24a)"'),
    ],
)
def test_quote_for_windows_matches_hand_written_quoting(argument, expected):
    assert quote_for_windows(argument) == expected


def format_windows_command(tmp_path):
    script = tmp_path / "print_arguments.py"
    script.write_text(PRINT_ARGUMENTS, encoding="utf-8")
    return " ".join(map(quote_for_windows, [sys.executable, str(script), *WINDOWS_ARGUMENTS]))


@needs_windows
def test_quote_for_windows_round_trips_through_command_prompt(tmp_path):
    line = format_windows_command(tmp_path)
    completed = subprocess.run(line, shell=True, capture_output=True, check=True)
    assert json.loads(completed.stdout) == WINDOWS_ARGUMENTS


@pytest.mark.skipif(IS_WINE or not shutil.which("pwsh"), reason="needs PowerShell 7")
def test_quote_for_windows_round_trips_through_powershell(tmp_path, monkeypatch):
    monkeypatch.setenv("POWERSHELL_TELEMETRY_OPTOUT", "1")
    monkeypatch.setenv("POWERSHELL_UPDATECHECK", "Off")
    script = tmp_path / "paste.ps1"
    script.write_text(f"& {format_windows_command(tmp_path)}", encoding="utf-8")
    command = ["pwsh", "-NoProfile", "-NonInteractive", "-File", script]
    completed = subprocess.run(command, capture_output=True, check=True)
    assert json.loads(completed.stdout) == WINDOWS_ARGUMENTS


def test_messages_leave_quoting_to_the_shell_module():
    """Command Prompt passes single quotes on to the program."""
    single_quoted = re.compile(r"(--[a-z][\w.-]*|python -c|pip install( -\S+)*|mlscale \w+ \w+) '")
    offenders = []
    for file in Path(mlscale.__file__).parent.rglob("*.py"):
        source = file.read_text(encoding="utf-8")
        if file.name != "shell.py" and re.search(r"shlex\.(quote|join)", source):
            offenders.append(f"{file.name}: shlex")
        if single_quoted.search(source):
            nodes = list(ast.walk(ast.parse(source)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            offenders += [
                f"{file.name}: {node.value}"
                for node in nodes
                if isinstance(node, ast.Constant) and node not in docstrings
                if isinstance(node.value, str) and single_quoted.search(node.value)
            ]
    assert not offenders
