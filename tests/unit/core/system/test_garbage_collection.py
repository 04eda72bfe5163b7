"""Pausing the garbage collector leaves it as the caller had it."""

import gc

import pytest
from runner import run_python

from mlscale.core.system.garbage_collection import pause_garbage_collection


def test_pause_garbage_collection_restores_the_collector_after_nesting_and_errors():
    @pause_garbage_collection()
    def fail():
        with pause_garbage_collection():
            pass
        raise RuntimeError(f"enabled: {gc.isenabled()}")

    with pytest.raises(RuntimeError, match="enabled: False"):
        fail()

    assert gc.isenabled()


@pytest.mark.slow
def test_freeze_objects_causes_no_leak_report_of_triton():
    code = (
        "from mlscale.core.system.garbage_collection import freeze_objects\n"
        "freeze_objects()\n"
        "import torch._dynamo\n"
        "freeze_objects()"
    )
    process = run_python("-c", code, fresh=True)
    assert (process.returncode, process.stderr) == (0, "")
