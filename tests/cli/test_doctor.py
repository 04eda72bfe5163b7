"""Tests for the output and exit code of `mlscale doctor`."""

import pytest
import torch

from mlscale.cli import main
from mlscale.commands.device_check.comparison import Quantity, compare_quantity
from mlscale.core.resources import health
from mlscale.core.resources.health import HealthCheck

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


@pytest.mark.parametrize(
    ("check", "flags", "code", "message"),
    [
        (GOOD, "--check-device", 2, "found no GPU"),
        (GOOD, "--check-device --device cuda", 2, "no CUDA device"),
        (GOOD, "--check-device --device gpu", 2, "gpu"),
        (GOOD, "--device cuda", 2, "add --check-device"),
        (BROKEN, "--check-device", 1, "skipping the device check"),
    ],
)
def test_device_check_never_passes_without_running(
    monkeypatch, capsys, check, flags, code, message
):
    monkeypatch.setattr(health, "run_health_checks", lambda _: [check])
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    assert main.run_command(["doctor", *flags.split()]) == code
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("values", "state", "difference"),
    [
        ({"small": [3, 4.25]}, "ok", 0.05),
        ({"small": [3, 5]}, "mismatch", 0.2),
        ({"small": [3, float("nan")]}, "mismatch", None),
        ({"small": [3, None]}, "mismatch", None),
        ({"small": [[3, 4]]}, "mismatch", None),
        ({}, "mismatch", None),
    ],
)
def test_compare_quantity_reports_the_value_that_differs_most(values, state, difference):
    expected = Quantity("loss", {"large": 1e6, "small": [3, 4]}, 0.1)
    actual = expected._replace(values={"large": 1.01e6, **values})
    check = compare_quantity("training", "cuda:0", actual, expected)
    assert (check.state, check.difference) == (state, difference)
    assert "small" in check.detail
