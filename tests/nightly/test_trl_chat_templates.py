"""The trained spans under all of TRL's chat templates, compared with its training variants."""

import re
from importlib.util import find_spec
from pathlib import Path

import pytest
from runner import run_python

pytestmark = [pytest.mark.nightly, pytest.mark.skipif(not find_spec("trl"), reason="needs trl")]


def test_chat_labels_agree_with_trl():
    completed = run_python(Path(__file__).parents[2] / "benchmarks/chat_masks.py", "--verbose")
    assert completed.returncode == 0, completed.stderr
    rows = re.findall(r"^ *([\d,]+) (.*)", completed.stdout, re.MULTILINE)
    counts = {outcome: int(count.replace(",", "")) for count, outcome in rows}
    assert not counts.keys() & {"wrong", "correct, differs otherwise"}, completed.stdout
    # The figures of TRL 1.21.1 in benchmarks/RESULTS.md. Rejecting more must not hide an error.
    assert counts["equal to the oracle"] >= 858
    assert counts["rejected by mlscale"] <= 14
    assert counts["rejected by the template"] <= 62
