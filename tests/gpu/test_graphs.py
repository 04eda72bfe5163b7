"""`GraphedStep` on a real GPU. Each check has its own process, since it may fail a capture."""

import graphed_steps
import pytest
from runner import run_python


@pytest.mark.parametrize("name", [name for name in vars(graphed_steps) if name.startswith("check")])
def test_graphed_step_replays_or_falls_back(name):
    result = run_python(graphed_steps.__file__, name)
    assert result.returncode == 0, result.stderr
