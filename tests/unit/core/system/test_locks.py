"""Tests for locks between processes."""

import errno
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from platforms import needs_posix

from mlscale.core.system.locks import hold_lock

HOLDER_WITH_WORKER = """
import os, pathlib, sys
from mlscale.core.system.locks import hold_lock

with hold_lock(pathlib.Path(sys.argv[1])):
    if os.fork() == 0:
        print("forked", flush=True)
    sys.stdin.read()
"""


class BusyError(Exception):
    pass


def reject():
    raise BusyError


def test_hold_lock_excludes_others_and_leaves_no_file(tmp_path):
    path = tmp_path / "lock"
    with hold_lock(path, reject):
        for _ in range(2):  # A rejected attempt must not delete the holder's file.
            with pytest.raises(BusyError), hold_lock(path, reject):
                pass
    with hold_lock(path, reject):
        pass
    assert list(tmp_path.iterdir()) == []


def test_hold_lock_waits_for_holder(tmp_path):
    path = tmp_path / "lock"
    is_waiting = Event()
    order = []

    def wait():
        with hold_lock(path, is_waiting.set):
            order.append("waiter")

    with ThreadPoolExecutor(1) as pool, hold_lock(path):
        waiter = pool.submit(wait)
        assert is_waiting.wait(60)
        order.append("holder")
    waiter.result()
    assert order == ["holder", "waiter"]


@needs_posix("fork")
def test_hold_lock_is_not_kept_by_forked_worker_of_killed_process(tmp_path):
    path = tmp_path / "lock"
    command = [sys.executable, "-c", HOLDER_WITH_WORKER, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"forked\n"
        with pytest.raises(BusyError), hold_lock(path, reject):
            pass
        holder.kill()
        os.waitpid(holder.pid, 0)
        with hold_lock(path, reject):
            holder.stdin.close()  # The worker leaves its copy of the block, and exits.
            holder.stdout.read()
            assert path.exists()
    assert not path.exists()


@needs_posix("flock")
@pytest.mark.parametrize("code", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
def test_hold_lock_continues_on_file_system_without_locks(tmp_path, monkeypatch, code):
    def flock(*args):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr("fcntl.flock", flock)
    path = tmp_path / "lock"
    path.touch()  # as after a kill
    with hold_lock(path, reject), hold_lock(path, reject):
        pass
    assert list(tmp_path.iterdir()) == []
