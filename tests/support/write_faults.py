"""Observe each write of this process below a directory, e.g. to make it fail with a full disk."""

import contextlib
import errno
import functools
import itertools
import os
import sys
from pathlib import Path
from unittest import mock

WRITTEN_ARGUMENT = {"open": 0, "os.mkdir": 0, "os.rename": 1, "os.link": 1, "os.symlink": 1}
"""The position of the path that each audited operation creates or changes."""

_observers = []


def _notify(path):
    if not _observers:
        return
    root, on_write = observer = _observers.pop()  # Its own writes are not observed.
    try:
        if path is None or path.is_relative_to(root):
            on_write(path)
    finally:
        _observers.append(observer)


def _audit(event, arguments):
    if not _observers or event not in WRITTEN_ARGUMENT:
        return
    name = arguments[WRITTEN_ARGUMENT[event]]
    if isinstance(name, int) or (event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR)):
        return
    path = Path(os.fsdecode(name)).absolute()
    if event != "os.mkdir" or not path.is_dir():
        _notify(path)


@functools.cache
def _install_hook():
    sys.addaudithook(_audit)


@contextlib.contextmanager
def observe_writes(root, on_write):
    """Call `on_write(path)` before each write below `root`. The path is None for a flush."""
    _install_hook()
    fsync = os.fsync

    def flush(descriptor):
        _notify(None)
        fsync(descriptor)

    _observers.append((Path(root).absolute(), on_write))
    try:
        with mock.patch.object(os, "fsync", flush):
            yield
    finally:
        _observers.clear()


@contextlib.contextmanager
def fail_write(root, index):
    """Make one write below `root` fail with a full disk. Yield a list that receives its path."""
    counter = itertools.count()
    failed = []

    def on_write(path):
        if next(counter) == index:
            failed.append(path)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with observe_writes(root, on_write):
        yield failed
