"""Control of the cyclic garbage collector."""

from __future__ import annotations

import atexit
import contextlib
import gc
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def pause_garbage_collection() -> Iterator[None]:
    """Disable the collector in a block or function that creates many long-lived objects.

    It would scan them again and again, and find nothing to free.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def freeze_objects() -> None:
    """Exempt all existing objects from garbage collection, including the one at exit."""
    gc.freeze()
    atexit.unregister(_unfreeze_if_triton_is_loaded)
    atexit.register(_unfreeze_if_triton_is_loaded)


def collect_at_exit() -> None:
    """Free frozen objects at exit after all, for a library that would report them as leaks."""
    atexit.unregister(gc.unfreeze)
    atexit.register(gc.unfreeze)


def _unfreeze_if_triton_is_loaded() -> None:
    # PyPI's torch for Linux imports Triton with Dynamo. If its objects are not freed at exit,
    # Triton 3.9 reports them as leaks in 27 lines on stderr, and it has no setting to prevent that.
    if "triton" in sys.modules:
        gc.unfreeze()
