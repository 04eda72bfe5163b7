"""The mean model takes the buffers that a forward pass learns from rank 0."""

import os
from pathlib import Path

import forked_ranks
import pytest
from platforms import needs_posix
from runner import run_python

pytestmark = [pytest.mark.slow, needs_posix("fork")]


def test_mean_model_keeps_codebook_of_first_rank():
    paths = [str(Path(forked_ranks.__file__).parent), os.environ.get("PYTHONPATH")]
    env = {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
    done = run_python(Path(__file__).with_name("learned_buffer_ranks.py"), env=env)
    assert done.returncode == 0, done.stderr
