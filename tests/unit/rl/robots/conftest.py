import pytest

from mlscale.rl.robots.robot import load_default_robot


@pytest.fixture(scope="session")
def robot():
    return load_default_robot()
