"""Reading the torchrun environment variables."""

import pytest

from mlscale.core.system.torchrun import (
    TorchrunWorld,
    get_torchrun_rank,
    get_torchrun_world_size,
    torchrun_world,
)

TORCHRUN_ENV = {
    "TORCHELASTIC_RUN_ID": "none",
    "RANK": "5",
    "WORLD_SIZE": "8",
    "LOCAL_RANK": "1",
    "LOCAL_WORLD_SIZE": "4",
}


def test_torchrun_world_reads_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in TORCHRUN_ENV.items():
        monkeypatch.setenv(name, value)
    assert torchrun_world() == TorchrunWorld(rank=5, size=8, local_rank=1, local_size=4)
    assert get_torchrun_world_size() == 8
    assert get_torchrun_rank() == 5


def test_torchrun_world_is_none_without_run_id(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in TORCHRUN_ENV.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("TORCHELASTIC_RUN_ID")  # cluster schedulers may set the other variables
    assert torchrun_world() is None
    assert get_torchrun_world_size() is None
    assert get_torchrun_rank() == 0
