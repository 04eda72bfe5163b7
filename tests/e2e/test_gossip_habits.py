"""A script that works under DDP gets DDP's weights under gossip, or an error on every rank."""

import json
from importlib.util import find_spec
from pathlib import Path

import pytest
from platforms import needs_posix
from runner import run_python
from training_habits import HABITS

pytestmark = [pytest.mark.slow, needs_posix("fork")]

SCRIPT = Path(__file__).with_name("habit_ranks.py")
CASES = [(framework, name) for name, habit in HABITS.items() for framework in habit.frameworks]


@pytest.fixture(scope="module")
def get_results(tmp_path_factory):
    """Return a function that gives each rank's results. A framework's habits share two ranks."""
    runs = {}

    def get(framework):
        if framework != "loop" and not (find_spec("accelerate") and find_spec(framework)):
            pytest.skip(f"could not import {framework!r}")
        if framework not in runs:
            runs[framework] = run_python(SCRIPT, framework, cwd=tmp_path_factory.mktemp(framework))
        assert runs[framework].returncode == 0, runs[framework].stderr[-4000:]
        return json.loads(runs[framework].stdout)

    return get


@pytest.mark.parametrize(("framework", "name"), sorted(CASES))
def test_habit_gets_weights_of_ddp_or_error_on_every_rank(get_results, framework, name):
    habit = HABITS[name]
    for results in get_results(framework):
        gossip = results[name]["gossip"]
        if habit.error is not None:
            assert habit.error in gossip["error"]
            continue
        assert "error" not in gossip
        expected = results[name]["ddp"]["records"]
        assert gossip["records"].keys() == expected.keys()
        for key, values in expected.items():
            assert gossip["records"][key] == pytest.approx(values, abs=1e-5), key
        if habit.keeps_replicas:
            assert gossip["replicas"] == results["Plain"]["gossip"]["replicas"]


@pytest.mark.parametrize("framework", HABITS["Plain"].frameworks)
def test_replicas_of_habits_differ_between_ranks(get_results, framework):
    first, second = (results["Plain"]["gossip"]["replicas"] for results in get_results(framework))
    assert first != second
