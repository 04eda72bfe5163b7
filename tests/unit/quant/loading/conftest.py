"""Small checkpoints, and a wall around the tests: no network."""

import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch

from mlscale.core.transformers_models import quiet_transformers

os.environ["HF_HUB_OFFLINE"] = "1"


@pytest.fixture(autouse=True)
def no_network(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise AssertionError("a checkpoint was looked for on the network")

    monkeypatch.setattr(socket.socket, "connect", refuse)


@pytest.fixture
def state() -> dict[str, torch.Tensor]:
    """Weights of no known architecture."""
    return {"first.weight": torch.arange(6.0).reshape(2, 3), "first.bias": torch.ones(2)}


@pytest.fixture
def saved(tmp_path: Path) -> Callable[..., Path]:
    """Return a function that saves an object with torch.save and returns the file."""

    def save(content: object, name: str = "model.pt", **options: object) -> Path:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        torch.save(content, path, **options)
        return path

    return save


class Payload:
    """A pickle of it runs a shell command when it is read."""

    def __init__(self, marker: Path) -> None:
        self.marker = marker

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return os.system, (f"touch '{self.marker}'",)


@pytest.fixture
def payload(tmp_path: Path) -> Payload:
    """An object that leaves `payload.marker` behind if its pickle is ever run."""
    return Payload(tmp_path / "it-ran")


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    """Models this small run faster on one thread."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


Build = Callable[..., torch.nn.Module]


@pytest.fixture
def build() -> Build:
    """Return a function that makes a small transformers model with random weights."""

    def make(cls: type, config: object) -> torch.nn.Module:
        with quiet_transformers():
            model = cls(config).eval()
        random = torch.Generator().manual_seed(7)
        for parameter in model.parameters():
            mean, spread = (0.5, 0.2) if parameter.ndim == 1 else (0.0, 0.1)
            parameter.data.normal_(mean, spread, generator=random)
        return model

    return make


@pytest.fixture
def same_output() -> Callable[[torch.nn.Module, torch.nn.Module], bool]:
    """Return a function that says whether two models give the same numbers, bit by bit."""

    def compare(first: torch.nn.Module, second: torch.nn.Module) -> bool:
        ids = torch.tensor([[5, 9, 2, 33, 17, 40, 8], [11, 3, 3, 28, 6, 30, 21]])
        with torch.no_grad():
            return torch.equal(first(input_ids=ids)[0], second(input_ids=ids)[0])

    return compare
