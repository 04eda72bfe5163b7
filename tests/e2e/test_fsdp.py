"""`Batching` and `Gossip` with FSDP2 match their unsharded results, on four ranks over gloo."""

import json
from pathlib import Path

import pytest
from runner import run_python

pytestmark = pytest.mark.slow


def test_batching_and_gossip_with_fsdp_match_unsharded_results() -> None:
    completed = run_python(Path(__file__).with_name("fsdp_ranks.py"), 2, 2)
    assert completed.returncode == 0, completed.stderr
    ranks = json.loads(completed.stdout)
    failures = [failure for results in ranks for failure in results.values() if failure]
    assert not failures, "\n".join(failures)
    assert all("fsdp_gossip_checks.check_errors" in results for results in ranks)
