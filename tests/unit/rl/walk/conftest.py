"""Fixtures for the walk tests; networks this small run faster on a single thread."""

from collections.abc import Iterator

import pytest
import torch

from mlscale.rl.robots.robot import load_default_robot


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="session")
def robot():
    return load_default_robot()
