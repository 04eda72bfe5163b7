"""Names of tasks are known without importing what they need."""

import subprocess
import sys

from mlscale.core.tasks.registry import TASKS

CODE = """
import sys, mlscale.core.tasks.registry as registry
print(len(registry.TASKS), *sys.modules)
from mlscale.core.data.digits import load_digits
print(load_digits().source.sha256[:12], *sys.modules)
"""


def test_names_are_known_without_torch_or_numpy_and_digits_without_scikit_learn() -> None:
    done = subprocess.run([sys.executable, "-c", CODE], capture_output=True, text=True, check=True)
    names, digits = map(str.split, done.stdout.splitlines())
    assert int(names[0]) == len(TASKS)
    assert not {"torch", "numpy", "sklearn", "datasets", "PIL"} & set(names)
    assert digits[0] == "145b48fcae08"  # as runs have recorded it
    assert not {"torch", "sklearn"} & set(digits)


def test_every_task_has_a_description_of_one_line() -> None:
    assert all(0 < len(entry.description) < 72 for entry in TASKS.values())


def test_every_task_finds_what_makes_it() -> None:
    assert all(callable(entry.load_factory()) for entry in TASKS.values())
