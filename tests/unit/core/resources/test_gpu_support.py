"""GPUs for which torch has no kernels are skipped by "auto", and rejected if they are named."""

import platform

import pytest
import torch

from mlscale.cli.main import run_command
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import choose_device, list_job_devices
from mlscale.core.resources.gpu_support import can_run, get_install_command, report_unsupported_gpus
from mlscale.core.resources.health import run_health_checks
from mlscale.decentral.training.config import TrainConfig as DecentralConfig
from mlscale.decentral.training.devices import place_replicas
from mlscale.interlock.config import TrainConfig as InterlockConfig
from mlscale.interlock.training.devices import place_stages

V100, ORIN, RTX_4090, RTX_5090 = (7, 0), (8, 7), (8, 9), (12, 0)
CUDA_13_ARCHITECTURES = ["sm_75", "sm_80", "sm_86", "sm_90", "sm_100", "sm_120", "compute_120"]
CUDA_12_COMMAND = (
    "pip install torch==2.13.0+cu126 --index-url https://download.pytorch.org/whl/cu126"
)


@pytest.fixture
def install_gpus(monkeypatch):
    def install(*capabilities):
        monkeypatch.setattr(torch.cuda, "device_count", lambda: len(capabilities))
        monkeypatch.setattr(torch.cuda, "get_device_capability", capabilities.__getitem__)

    monkeypatch.setattr(torch, "__version__", "2.13.0+cu130")
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: True)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda index: f"Card {index}")
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: CUDA_13_ARCHITECTURES)
    return install


@pytest.mark.parametrize(
    ("architecture", "runs_on"),
    [
        ("sm_70", [(7, 0), (7, 5)]),
        ("sm_75", [(7, 5)]),
        ("sm_80", [(8, 0), (8, 9)]),
        ("sm_86", [(8, 9)]),
        ("sm_100", [(10, 0), (10, 3)]),
        ("sm_100a", [(10, 0)]),
        ("sm_100f", [(10, 0), (10, 3)]),
        ("compute_86", [(8, 9), (9, 0), (10, 0), (10, 3), (12, 0)]),
        ("compute_90a", [(9, 0)]),
        ("compute_100f", [(10, 0), (10, 3)]),
    ],
)
def test_can_run_follows_binary_and_ptx_compatibility(architecture, runs_on):
    gpus = [(6, 1), (7, 0), (7, 5), (8, 0), (8, 9), (9, 0), (10, 0), (10, 3), (12, 0)]
    assert [gpu for gpu in gpus if can_run(gpu, architecture, "12.8")] == runs_on


def test_can_run_needs_jetson_binaries_only_before_cuda_13_2():
    assert not can_run(ORIN, "sm_80", "12.6")
    assert can_run(ORIN, "sm_87", "12.6")
    assert can_run(ORIN, "compute_80", "12.6")
    assert not can_run(ORIN, "sm_80", "13.0")
    assert can_run(ORIN, "sm_80", "13.2")
    assert can_run(ORIN, "sm_80", "13.10")


@pytest.mark.parametrize("architectures", [[], ["gfx90a", "gfx1100"]])
def test_choose_device_trusts_builds_with_unknown_rules(architectures, install_gpus, monkeypatch):
    install_gpus(V100)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: architectures)
    assert choose_device("auto").device == "cuda"


@pytest.mark.parametrize(
    ("gpus", "job_devices"),
    [
        ([RTX_4090, RTX_5090], ("cuda:0", "cuda:1")),
        ([V100, V100], ("cpu",)),
        ([RTX_4090, RTX_4090, V100], ("cuda:0", "cuda:1")),
        ([V100, RTX_4090], ("cuda:1",)),
        ([RTX_4090, V100, RTX_4090], ("cuda:0",)),
    ],
)
def test_auto_never_selects_unsupported_gpu(gpus, job_devices, install_gpus):
    install_gpus(*gpus)
    notes = []
    with report_unsupported_gpus(notes.append):
        assert list_job_devices(choose_device("auto").device) == job_devices
    assert [CUDA_12_COMMAND in note for note in notes] == [True] * (V100 in gpus)
    has_two = len(job_devices) == 2
    replicas = place_replicas(DecentralConfig(gpus=2, engine="processes"))
    assert replicas.device == ("cuda" if has_two else "cpu")
    stages = place_stages(InterlockConfig(stages=2, dtype="float32")).devices
    assert stages == (job_devices if has_two else job_devices * 2)
    assert choose_device("auto", 2).device == ("cuda" if has_two else "cpu")


@pytest.mark.parametrize(
    ("gpus", "select"),
    [
        ([V100], lambda: choose_device("cuda")),
        ([V100, RTX_4090], lambda: choose_device("cuda")),
        ([RTX_4090, V100], lambda: choose_device("cuda:1")),
        ([RTX_4090, V100], lambda: choose_device("cuda", 2)),
    ],
)
def test_explicit_device_rejects_unsupported_gpu(gpus, select, install_gpus):
    install_gpus(*gpus)
    with pytest.raises(UserError, match=rf"cuda:{gpus.index(V100)} \(Card ., .* 7\.0\)") as caught:
        select()
    assert CUDA_12_COMMAND in caught.value.hint
    assert ("CUDA_VISIBLE_DEVICES" in caught.value.hint) == (gpus == [V100, RTX_4090])


@pytest.mark.parametrize(
    ("version", "gpus", "requirement"),
    [
        ("2.16.0", [V100], ["torch==2.14.1+cu126"]),
        ("2.11.0+cu126", [RTX_5090], ["torch==2.11.0+cu130"]),
        ("2.13.0", [V100, RTX_5090], []),
        ("2.13.0", [(3, 7)], []),
    ],
)
def test_install_command_names_build_for_all_gpus(
    version, gpus, requirement, install_gpus, monkeypatch
):
    install_gpus(*gpus)
    monkeypatch.setattr(torch, "__version__", version)
    assert get_install_command().split()[2:3] == requirement


def test_doctor_names_unsupported_gpu_and_build(install_gpus):
    install_gpus(V100)
    checks = {check.name: check for check in run_health_checks()}
    assert (checks["devices"].state, checks["devices"].fix) == ("absent", CUDA_12_COMMAND)
    assert "Card 0" in checks["devices"].found
    assert " on cpu" in checks["chosen"].found


def test_command_notes_unsupported_gpu_once(install_gpus, tmp_path, capsys):
    install_gpus(V100)
    options = ["--evaluations", "64", "--batch-size", "64", "--out", str(tmp_path / "a")]
    assert run_command(["qd", "run", *options]) == 0
    assert capsys.readouterr().err.count("+cu126") == 1
