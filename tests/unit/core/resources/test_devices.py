"""Device and dtype selection, and the errors for unavailable devices."""

from types import SimpleNamespace

import pytest
import torch
from fake_gpus import mock_gpus

from mlscale.core.errors import UserError
from mlscale.core.resources.devices import (
    DeviceSupport,
    activate_rank_device,
    check_device_name,
    choose_device,
    describe_compute_setup,
    get_memory_bytes,
    list_job_devices,
    resolve_dtype,
)


@pytest.mark.parametrize("name", ["auto", "cpu", "cuda", "mps", "cuda:0", "cuda:12"])
def test_check_device_name_accepts_valid_names(name: str) -> None:
    check_device_name(name)


@pytest.mark.parametrize(
    "name",
    ["", "gpu", "cuda:", "cuda:x", "cuda:-1", "cuda:1:2", "cpu:0", "CUDA", "cuda:²", "cuda:0\n"],
)
def test_check_device_name_rejects_invalid_names(name: str) -> None:
    with pytest.raises(UserError) as caught:
        check_device_name(name)
    assert caught.value.message == f"unknown device {name!r}"
    assert "choices: auto, cpu, cuda, mps, cuda:N" in (caught.value.hint or "")


def test_check_device_name_suggests_closest_match() -> None:
    with pytest.raises(UserError) as caught:
        check_device_name("cud")
    assert (caught.value.hint or "").startswith("did you mean 'cuda'? ")


def mock_devices(monkeypatch: pytest.MonkeyPatch, *, cuda: int = 0, mps: bool = False) -> None:
    mock_gpus(monkeypatch, cuda)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: mps)


@pytest.mark.parametrize(
    ("cuda", "mps", "best"), [(0, False, "cpu"), (0, True, "mps"), (2, False, "cuda")]
)
def test_choose_device_auto_prefers_gpu(
    monkeypatch: pytest.MonkeyPatch, cuda: int, mps: bool, best: str
) -> None:
    mock_devices(monkeypatch, cuda=cuda, mps=mps)
    assert choose_device("auto").device == best
    assert choose_device("cpu").device == "cpu"


@pytest.mark.parametrize(
    ("name", "cuda", "message"),
    [
        ("cuda", 0, "no CUDA device"),
        ("cuda:0", 0, "no CUDA device"),
        ("cuda:2", 2, "cuda:2 not found: this machine has 2"),
        ("mps", 2, "no MPS device"),
    ],
)
def test_choose_device_rejects_unavailable_device(
    monkeypatch: pytest.MonkeyPatch, name: str, cuda: int, message: str
) -> None:
    mock_devices(monkeypatch, cuda=cuda)
    with pytest.raises(UserError) as caught:
        choose_device(name)
    assert message in caught.value.message


@pytest.mark.parametrize(
    ("capabilities", "automatic"),
    [
        ({"avx2": True, "avx512_bf16": False, "amx_bf16": False}, "float32"),
        ({"avx512_bf16": True}, "bfloat16"),
        ({"amx_bf16": True}, "bfloat16"),
        ({"neon": True}, "float32"),
    ],
)
def test_auto_dtype_is_bfloat16_if_cpu_supports_it(
    monkeypatch: pytest.MonkeyPatch, capabilities: dict[str, bool], automatic: str
) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities, raising=False)
    assert resolve_dtype("auto", "cpu") == automatic
    assert resolve_dtype("auto", "mps") == "float32"
    for requested in ("float32", "bfloat16"):
        assert resolve_dtype(requested, "cpu") == requested


def test_auto_dtype_is_float32_if_torch_cannot_report_cpu_features(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(torch.cpu, "get_capabilities", raising=False)
    assert resolve_dtype("auto", "cpu") == "float32"


@pytest.mark.parametrize(("built_for_it", "automatic"), [(True, "bfloat16"), (False, "float32")])
def test_auto_dtype_is_float32_if_gpu_only_emulates_bfloat16(
    monkeypatch: pytest.MonkeyPatch, built_for_it: bool, automatic: str
) -> None:
    def is_bf16_supported(*, including_emulation: bool = True) -> bool:
        return including_emulation or built_for_it

    monkeypatch.setattr(torch.cuda, "is_bf16_supported", is_bf16_supported)
    mock_devices(monkeypatch, cuda=1)
    assert resolve_dtype("auto", "cuda") == automatic


def test_job_devices_are_all_gpus_unless_one_is_specified(monkeypatch: pytest.MonkeyPatch) -> None:
    mock_devices(monkeypatch, cuda=2)
    assert list_job_devices("cuda") == ("cuda:0", "cuda:1")
    assert list_job_devices("cuda:1") == ("cuda:1",)
    assert list_job_devices("cpu") == ("cpu",)


def reject_gpu(device: str) -> None:
    raise UserError(f"the library cannot use {device}")


@pytest.mark.parametrize(
    ("name", "num_processes", "support", "expected", "obstacle"),
    [
        ("auto", 2, {}, "cuda", None),
        ("auto", 3, {}, "cpu", "3 processes need a GPU each, but this machine has 2"),
        ("auto", 10**12, {}, "cpu", "this machine has 2"),
        ("auto", 3, {"cpu_fallback": "never"}, None, "3 processes"),
        ("cuda", 3, {}, None, "3 processes"),
        ("cuda:1", None, {}, "cuda:1", None),
        ("cuda:1", 1, {}, None, "--device cuda:1 selects one GPU"),
        ("cpu", 3, {"check_gpu": reject_gpu}, "cpu", None),
        ("auto", None, {"check_gpu": reject_gpu}, "cpu", "the library cannot use cuda"),
        ("cuda:1", None, {"check_gpu": reject_gpu}, None, "the library cannot use cuda:1"),
        ("cuda", None, {"check_gpu": reject_gpu, "cpu_fallback": "always"}, "cpu", "library"),
        ("auto", None, {"prefers_cpu": True}, "cpu", None),
        ("cuda", None, {"prefers_cpu": True}, "cuda", None),
    ],
)
def test_choose_device_with_two_gpus(name, num_processes, support, expected, obstacle, monkeypatch):
    mock_devices(monkeypatch, cuda=2)
    if expected is None:
        with pytest.raises(UserError, match=obstacle):
            choose_device(name, num_processes, DeviceSupport(**support))
        return
    choice = choose_device(name, num_processes, DeviceSupport(**support))
    assert choice.device == expected
    assert obstacle in choice.obstacle.message if obstacle else choice.obstacle is None


def test_choose_device_uses_mps_only_if_the_command_can(monkeypatch: pytest.MonkeyPatch) -> None:
    mock_devices(monkeypatch, mps=True)
    assert choose_device("auto", 2, DeviceSupport(check_gpu=reject_gpu)) == ("mps", None)
    assert choose_device("auto", support=DeviceSupport(mps=False)) == ("cpu", None)


def test_choose_device_follows_a_cluster_instead_of_this_machine(monkeypatch) -> None:
    mock_devices(monkeypatch, cuda=1)
    support = DeviceSupport(check_gpu=reject_gpu)
    assert choose_device("auto", support=support, num_cluster_gpus=2).device == "cuda"
    assert choose_device("auto", num_cluster_gpus=0).device == "cpu"
    with pytest.raises(UserError, match="no node of the Ray cluster has a GPU"):
        choose_device("cuda", num_cluster_gpus=0)
    with pytest.raises(UserError, match="cuda:1 is not supported on a Ray cluster"):
        choose_device("cuda:1", num_cluster_gpus=2)


def test_activate_rank_device_selects_the_gpu_of_the_local_rank(monkeypatch) -> None:
    chosen: list[int] = []
    monkeypatch.setattr(torch.cuda, "set_device", chosen.append)
    assert activate_rank_device("cuda", 1) == "cuda:1"
    assert activate_rank_device("cpu", 1) == "cpu"
    assert chosen == [1]


def test_compute_setup_note_lists_cpu_features_for_dtype(monkeypatch: pytest.MonkeyPatch) -> None:
    import torch

    capabilities = {"avx2": True, "amx_bf16": True}
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities, raising=False)
    assert "bfloat16 on the CPU (amx_bf16);" in describe_compute_setup("bfloat16", "cpu")
    assert describe_compute_setup("bfloat16", "cuda:1") == "using bfloat16 on cuda:1"


@pytest.mark.parametrize(("allocated", "host", "free"), [(3, 32, 20), (3, 8, 8), (25, 32, 0)])
def test_mps_memory_is_what_remains_of_the_recommended_maximum(monkeypatch, allocated, host, free):
    monkeypatch.setattr(torch.mps, "recommended_max_memory", lambda: 23)
    monkeypatch.setattr(torch.mps, "current_allocated_memory", lambda: allocated)
    monkeypatch.setattr("mlscale.core.resources.devices.get_available_memory", lambda: host)
    assert (get_memory_bytes("mps"), get_memory_bytes("cpu")) == (free, host)


@pytest.mark.parametrize(("is_integrated", "host", "free"), [(0, 20, 3), (1, 20, 22), (1, 99, 34)])
def test_integrated_gpu_can_use_the_hosts_page_cache(monkeypatch, is_integrated, host, free):
    stats = {"reserved_bytes.all.current": 5, "allocated_bytes.all.current": 3}
    properties = SimpleNamespace(is_integrated=is_integrated)
    monkeypatch.setattr(torch.cuda, "memory_stats", lambda device: stats)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (1, 32))
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: properties)
    monkeypatch.setattr("mlscale.core.resources.devices.get_available_memory", lambda: host)
    assert get_memory_bytes("cuda") == free
