"""Whether MuJoCo Warp can use a GPU that torch can."""

import sys
from types import SimpleNamespace

import pytest
from fake_gpus import mock_gpus

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.rl.robots import backends
from mlscale.rl.walk import train
from mlscale.rl.walk.config import TrainConfig


def mock_warp(monkeypatch, capability):
    """Install a Warp whose driver finds a GPU of a compute capability, or none."""

    def get_device(name):
        if capability is None or name != "cuda:0":
            raise ValueError(f"Invalid device identifier: {name}")
        return SimpleNamespace(arch=capability)

    warp = SimpleNamespace(
        config=SimpleNamespace(),
        LOG_WARNING=30,
        get_device=get_device,
        get_cuda_supported_archs=lambda: [75, 80, 90],
    )
    monkeypatch.setitem(sys.modules, "warp", warp)


def select_device(request):
    config = TrainConfig(device=request)
    run = Run("walk.train", config)
    train._select_device(config, run)
    return run.device, run.notes


@pytest.mark.parametrize(
    ("is_installed", "capability", "problem"),
    [
        (True, 75, None),
        (True, 120, None),
        (True, 70, "compute capability is 7.0, below 7.5"),
        (True, None, "Invalid device identifier: cuda:0"),
        (False, 75, "'gpu' extra"),
    ],
)
def test_walk_uses_the_gpu_only_if_warp_can(is_installed, capability, problem, monkeypatch):
    mock_gpus(monkeypatch, 1)
    mock_warp(monkeypatch, capability)
    monkeypatch.setenv("MLSCALE_SKIP_SIZE_CHECKS", "1")
    monkeypatch.setattr(backends, "is_warp_installed", lambda: is_installed)
    assert select_device("cpu") == ("cpu", [])
    if problem is None:
        assert select_device("auto") == select_device("cuda") == ("cuda", [])
        return
    device, (note,) = select_device("auto")
    assert device == "cpu"
    assert problem in note
    with pytest.raises(UserError, match=problem):
        select_device("cuda")
