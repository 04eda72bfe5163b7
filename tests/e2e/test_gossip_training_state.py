"""`Gossip` with buffers that a forward pass learns, and with several optimizers."""

import os
from pathlib import Path

import forked_ranks
import pytest
from platforms import needs_posix
from runner import run_python

pytestmark = [pytest.mark.slow, needs_posix("fork")]


def test_learned_buffers_and_several_optimizers_match_ddp_and_reference_loops():
    paths = [str(Path(forked_ranks.__file__).parent), os.environ.get("PYTHONPATH")]
    env = {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
    done = run_python(Path(__file__).with_name("training_state_ranks.py"), env=env)
    assert done.returncode == 0, done.stderr
