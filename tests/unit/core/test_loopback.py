"""The network interface of local ranks."""

import os
import sys
from unittest import mock

import pytest
import torch.distributed as dist

from mlscale.core.distributed import launch, network
from mlscale.core.errors import WorkFailed
from mlscale.core.system.torchrun import TorchrunWorld
from mlscale.supervised.distributed.local import init_local_process_group

VARIABLE = "GLOO_SOCKET_IFNAME"
NCCL_VARIABLE = "NCCL_SOCKET_IFNAME"


@pytest.fixture(autouse=True)
def unset_interface(monkeypatch):
    monkeypatch.setenv(VARIABLE, "")  # gloo ignores an empty value
    monkeypatch.setenv(NCCL_VARIABLE, "")


@pytest.fixture
def payload(tmp_path):
    return {"rendezvous": str(tmp_path / "rendezvous"), "rank": 0, "world_size": 1}


def test_local_process_group_uses_loopback_interface(payload):
    init_local_process_group(payload, "cpu", 600)
    dist.destroy_process_group()
    on_windows = ("Loopback Pseudo-Interface 1", "lo")  # the second is Wine's
    expected = {"linux": ("lo",), "darwin": ("lo0",), "win32": on_windows}
    assert os.environ[VARIABLE] in expected[sys.platform]


def test_local_process_group_keeps_interface_of_user(payload, monkeypatch):
    monkeypatch.setenv(VARIABLE, "missing0")
    with pytest.raises(RuntimeError, match="missing0"):
        init_local_process_group(payload, "cpu", 600)


def test_use_loopback_interface_skips_names_that_gloo_cannot_find(monkeypatch):
    names = network.LOOPBACK_INTERFACES
    monkeypatch.setattr(network, "LOOPBACK_INTERFACES", ("missing0",))
    network.use_loopback_interface()
    assert not os.environ[VARIABLE]
    monkeypatch.setattr(network, "LOOPBACK_INTERFACES", ("missing0", *names))
    network.use_loopback_interface()
    assert os.environ[VARIABLE] in names


@pytest.fixture
def environments(monkeypatch):
    """Replace a build with NCCL, and return the environment in which each group is created."""
    seen = []
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    monkeypatch.setattr(dist, "init_process_group", lambda *_, **__: seen.append(dict(os.environ)))
    monkeypatch.setattr(dist, "PrefixStore", mock.Mock())
    monkeypatch.setattr(launch, "_connect", mock.Mock())
    return seen


def init_torchrun_group(local_size):
    session = mock.Mock(world=TorchrunWorld(0, 2, 0, local_size), device="cuda:0", timeout_s=60)
    launch._init_process_group(session)


@pytest.mark.usefixtures("environments")
@pytest.mark.parametrize(
    ("message", "variable"), [("NCCL error: unhandled system error", "NCCL_DEBUG"), ("", VARIABLE)]
)
def test_failed_connection_has_hint_of_its_backend(monkeypatch, message, variable):
    initialize = mock.Mock(side_effect=RuntimeError(message))
    monkeypatch.setattr(dist, "init_process_group", initialize)
    with pytest.raises(WorkFailed) as caught:
        init_torchrun_group(2)
    assert [name for name in ("NCCL_DEBUG", VARIABLE) if name in caught.value.hint] == [variable]
    assert str(initialize.call_args.kwargs["device_id"]) == "cuda:0"


@pytest.mark.parametrize("launcher", ["mlscale", "torchrun"])
@pytest.mark.parametrize(
    ("chosen", "expected"),
    [({}, "lo"), ({VARIABLE: "eth0"}, "lo"), ({NCCL_VARIABLE: "ib0"}, "ib0")],
)
def test_nccl_on_one_machine_uses_loopback_unless_chosen(
    launcher, chosen, expected, payload, environments, monkeypatch
):
    for name, value in chosen.items():
        monkeypatch.setenv(name, value)
    if launcher == "torchrun":
        init_torchrun_group(local_size=2)
    else:
        init_local_process_group(payload | {"world_size": 2}, "cuda:0", 600)
    (environment,) = environments
    assert environment[NCCL_VARIABLE] == expected
    assert environment[VARIABLE] in (chosen.get(VARIABLE), *network.LOOPBACK_INTERFACES)


def test_nccl_between_machines_keeps_its_default_interface(environments, monkeypatch):
    monkeypatch.setattr(launch, "_get_store_address", lambda: ("127.0.0.1", 1))
    monkeypatch.setattr(launch, "choose_interface", lambda addresses, rank: "eth0")
    init_torchrun_group(local_size=1)
    (environment,) = environments
    assert (environment[VARIABLE], environment[NCCL_VARIABLE]) == ("eth0", "")
