"""The checks behind `mlscale doctor`."""

import sys

import pytest
from platforms import shell_quotes

from mlscale.core.resources import health
from mlscale.core.resources.devices import DeviceChoice
from mlscale.core.resources.health import (
    OPTIONAL_EXTRAS,
    REQUIRED_PACKAGES,
    HealthCheck,
    run_health_checks,
)


def index_by_name(checks: list[HealthCheck]) -> dict[str, HealthCheck]:
    return {check.name: check for check in checks}


def test_health_checks_cover_all_packages_extras_and_components() -> None:
    checks = index_by_name(run_health_checks())
    assert set(checks) == {
        "machine",
        "limits",
        *REQUIRED_PACKAGES,
        "torch build",
        "devices",
        "backends",
        "Atari ROMs",
        "instructions",
        "chosen",
        "float32",
        *(f"extra {extra}" for extra in OPTIONAL_EXTRAS),
    }
    assert all(checks[name].state == "ok" for name in REQUIRED_PACKAGES)
    for check in checks.values():
        assert check.found
        assert check.fix == "" or check.state != "ok"


def test_health_check_reports_missing_package_as_broken_with_pip_fix(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    real = health.get_package_version
    monkeypatch.setattr(
        health, "get_package_version", lambda name: None if name == "numpy" else real(name)
    )
    checks = index_by_name(run_health_checks())
    assert checks["numpy"] == HealthCheck("numpy", "broken", "not installed", "pip install numpy")
    assert checks["torch"].state == "ok"


def test_health_check_reports_versions_outside_the_requirements(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    declared = ["gymnasium[atari]>=99", "rich<1", "numpy>=1", 'torch>=99; extra == "gpu"']
    monkeypatch.setattr("importlib.metadata.requires", lambda _: declared)
    checks = index_by_name(run_health_checks())
    assert [name for name in checks if checks[name].state == "broken"] == ["gymnasium", "rich"]
    assert checks["gymnasium"].fix == shell_quotes("pip install 'gymnasium>=99'")


def test_health_check_reports_missing_extra_as_absent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(health.OPTIONAL_EXTRAS, "video", ("no_such_module_here", "video recording"))
    check = index_by_name(run_health_checks())["extra video"]
    assert check == HealthCheck(
        "extra video", "absent", "video recording", shell_quotes("pip install 'mlscale[video]'")
    )


@pytest.mark.parametrize("error", [ImportError("libfoo.so: cannot open"), RuntimeError("boom")])
def test_failing_health_check_does_not_stop_the_others(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def broken() -> HealthCheck:
        raise error

    monkeypatch.setattr(health, "_check_torch", broken)
    checks = index_by_name(run_health_checks())
    assert checks["torch build"].state == "broken"
    assert checks["torch build"].found == f"{type(error).__name__}: {error}"
    assert checks["torch build"].fix
    assert checks["Atari ROMs"].state == "ok"


@pytest.mark.parametrize(("roms", "state"), [([], "broken"), (["pong", "breakout"], "ok")])
def test_health_check_reports_ale_without_roms_as_broken(
    monkeypatch: pytest.MonkeyPatch, roms: list[str], state: str
) -> None:
    import ale_py.roms

    monkeypatch.setattr(ale_py.roms, "get_all_rom_ids", lambda: roms)
    assert index_by_name(run_health_checks())["Atari ROMs"].state == state


@pytest.mark.parametrize(
    ("built_for", "driver", "summary", "fix"),
    [
        (None, None, "CPU only", ""),
        (None, "/usr/bin/nvidia-smi", "CPU only", "pip install --force-reinstall torch"),
        ("12.8", None, "CPU only, although torch is built for CUDA", "nvidia-smi"),
    ],
)
def test_device_check_without_gpu_suggests_fix_for_torch_build(
    monkeypatch: pytest.MonkeyPatch,
    built_for: str | None,
    driver: str | None,
    summary: str,
    fix: str,
) -> None:
    import torch

    monkeypatch.setattr("mlscale.core.resources.health.shutil.which", lambda name: driver)

    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", built_for)
    assert index_by_name(run_health_checks())["devices"] == HealthCheck(
        "devices", "absent", summary, fix
    )


def test_device_check_lists_gpu_names(monkeypatch: pytest.MonkeyPatch) -> None:
    import torch

    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "get_device_name", ["H200", "A100"].__getitem__)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    assert index_by_name(run_health_checks())["devices"] == HealthCheck(
        "devices", "ok", "H200, A100"
    )


def test_machine_check_works_if_torch_import_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)  # import torch raises ImportError
    checks = index_by_name(run_health_checks())
    assert checks["machine"].state == "ok"
    assert {checks[name].state for name in ("torch build", "devices")} == {"broken"}


def test_health_check_reports_auto_dtype_from_cpu_features(monkeypatch):
    import torch

    capabilities = {"avx2": True, "amx_bf16": True, "amx_int8": True, "amx_fp16": False}
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities, raising=False)
    monkeypatch.setattr(health, "choose_device", lambda _: DeviceChoice("cpu"))
    summaries = {check.name: check.found for check in health.run_health_checks()}
    assert summaries["instructions"] == (
        "float32: avx2; bfloat16: amx_bf16; float16: none; int8: amx_int8"
    )
    assert summaries["chosen"].startswith("bfloat16 on cpu")
