"""A pipeline changes the scheduling policy of gloo's network threads, and of no other thread."""

import os
import sys
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from platforms import make_store

from mlscale.interlock.runtime.transport import Transport


def list_policies(thread_name):
    names = Path("/proc/self/task").glob("*/comm")
    thread_ids = [int(name.parent.name) for name in names if name.read_text() == f"{thread_name}\n"]
    return [os.sched_getscheduler(thread_id) for thread_id in thread_ids]


@pytest.mark.skipif(sys.platform != "linux", reason="scheduling policies require Linux")
@pytest.mark.skipif(torch.__version__ < "2.11", reason="torch 2.10 does not name gloo's threads")
def test_transport_stops_only_network_threads_from_preempting():
    own_policy = os.sched_getscheduler(0)
    dist.init_process_group("gloo", store=make_store(), rank=0, world_size=1)
    try:
        # The thread names itself once it runs, which a group without peers does not wait for.
        for _ in range(1_000):
            if os.SCHED_OTHER in list_policies("gloo_tcp_loop"):
                break
            time.sleep(0.01)
        Transport("cpu")
        assert set(list_policies("gloo_tcp_loop")) == {os.SCHED_BATCH}
        assert os.sched_getscheduler(0) == own_policy
    finally:
        dist.destroy_process_group()
