import re

import pytest

from mlscale.rl.robots.robot import load_default_robot


@pytest.fixture(scope="session")
def robot():
    return load_default_robot()


@pytest.fixture
def write_robot(robot, tmp_path):
    """Return a function that writes the built-in robot's MJCF with regex replacements applied."""

    def write(*replacements, name="robot.xml", encoding="utf-8"):
        text = robot.xml
        for pattern, new in replacements:
            text, count = re.subn(pattern, new, text)
            assert count, pattern
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding)
        return path

    return write
