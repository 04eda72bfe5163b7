"""Tables of `mlscale atari` on a terminal of 80 columns, and in a pipe."""

import contextlib
import fcntl
import itertools
import os
import pty
import re
import struct
import subprocess
import sys
import termios
from pathlib import Path

import pytest

MLSCALE = [sys.executable, "-m", "mlscale"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


def on_terminal(*arguments: str, columns: int = 80) -> str:
    """Return what a command draws on a terminal, as text."""
    leader, follower = pty.openpty()
    fcntl.ioctl(follower, termios.TIOCSWINSZ, struct.pack("HHHH", 40, columns, 0, 0))
    env = {**os.environ, "COLUMNS": str(columns), "TERM": "xterm-256color"}
    env.pop("NO_COLOR", None)
    with subprocess.Popen(
        [*MLSCALE, "atari", *arguments], stdout=follower, stderr=subprocess.DEVNULL, env=env
    ) as process:
        os.close(follower)
        parts = []
        with contextlib.suppress(OSError):  # how a terminal says that its other end is closed
            while part := os.read(leader, 65536):
                parts.append(part)
        os.close(leader)
    assert process.returncode == 0
    return b"".join(parts).decode()


WITH_SEEDS = "agent,game,seed,score\n" + "".join(
    f"{agent},{game},{seed},{seed}\n"
    for agent in (
        "my_own_agent",
        "another_agent",
        "W" * 3000,
        "\x1b]0;title\x07 the fourth of them",
    )
    for game in ("pong", "montezuma_revenge")
    for seed in range(3)
)


@pytest.mark.parametrize(
    "arguments",
    [
        "games",
        "agents",
        "compare agent57 --metric all --no-report",
        "compare agent57 muzero --metric all --no-report",
        "compare agent57 muzero r2d2 ngu dreamerv2 --metric all --no-report",
        "compare agent57 muzero r2d2 ngu dreamerv2 go_explore gdi_h3 gdi_i3 laser_no_sweep"
        " muzero_res2 rainbow --metric all --no-report",
        "score s.csv --no-report --metric all --resamples 100",
    ],
)
def test_tables_fit_a_terminal_of_80_columns(folder: Path, arguments: str) -> None:
    (folder / "s.csv").write_text(WITH_SEEDS)
    drawn = on_terminal(*arguments.split())
    plain = CONTROL.sub("", drawn)
    lines = [line.rstrip() for line in plain.replace("\r\n", "\n").split("\n")]
    assert max(map(len, lines)) <= 80
    assert "\x07" not in drawn  # of an agent's name, which would set the terminal's title
    assert "\x1b[1m" in drawn  # headers stand out
    # A folded cell shows as a number without its sign, a sign alone, or a bare fragment.
    tables = itertools.takewhile(lambda line: not line.startswith("records "), lines)
    folded = [line for line in tables if re.fullmatch(r"[\s%]+|\s*\w{1,4}|(\s+%)+\s*", line)]
    assert [line for line in folded if line.strip()] == []
    for line in lines:
        if line.startswith(("median HNS ", "median HWRNS ", "IQM SABER ")):
            assert re.search(r" [\d,]+\.\d\d$", line)


def test_a_pipe_has_no_control_codes_and_no_folded_lines(folder: Path) -> None:
    (folder / "s.csv").write_text(WITH_SEEDS)
    for arguments in ("games", "agents", "score s.csv --no-report --resamples 100 --metric all"):
        env = {**os.environ, "COLUMNS": "40", "TERM": "xterm-256color"}
        done = subprocess.run(
            [*MLSCALE, "atari", *arguments.split()],
            capture_output=True,
            text=True,
            env=env,
            check=True,
        )
        assert "\x1b" not in done.stdout + done.stderr
        assert "\r" not in done.stdout + done.stderr
        first = done.stdout.splitlines()[0]
        assert len(first.split()) >= 2 or arguments == "agents"
    assert len(re.findall(r"^mean HNS  .*( +[\d.]+){3}$", done.stdout, re.MULTILINE)) == 4
