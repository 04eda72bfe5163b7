"""Tests for the output and exit code of `mlscale doctor`."""

import pytest

from mlscale.cli import main
from mlscale.core.system import health
from mlscale.core.system.health import HealthCheck

GOOD = HealthCheck("torch", "ok", "2.13.0 [cpu]")
ABSENT = HealthCheck("extra ray", "absent", "many machines", "pip install 'mlscale[ray]'")
BROKEN = HealthCheck("numpy", "broken", "not installed", "pip install numpy")


@pytest.mark.parametrize(
    ("checks", "code", "expected_lines"),
    [
        ([GOOD], 0, ["check found", "ok torch 2.13.0 [cpu]"]),
        (
            [GOOD, ABSENT],
            0,
            [
                "check found",
                "ok torch 2.13.0 [cpu]",
                "-- extra ray many machines",
                "",
                "to install missing components:",
                "extra ray: pip install 'mlscale[ray]'",
            ],
        ),
        (
            [BROKEN, GOOD],
            1,
            [
                "check found",
                "!! numpy not installed",
                "ok torch 2.13.0 [cpu]",
                "",
                "to install missing components:",
                "numpy: pip install numpy",
            ],
        ),
    ],
)
def test_doctor_prints_checks_and_fails_if_broken(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    checks: list[HealthCheck],
    code: int,
    expected_lines: list[str],
) -> None:
    monkeypatch.setattr(health, "run_health_checks", lambda _: checks)
    assert main.run_command(["doctor"]) == code
    out, err = capsys.readouterr()
    assert [" ".join(line.split()) for line in out.splitlines()] == expected_lines
    assert err == ""


def test_doctor_passes_in_test_environment(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run_command(["doctor"]) == 0
    out = capsys.readouterr().out
    assert "!!" not in out
    assert "Atari ROMs" in out
