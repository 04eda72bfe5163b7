"""Tuning of the glibc allocator for CPU workloads that repeatedly allocate large tensors.

glibc trims the heap when a large amount of memory at its top is free. Reacquiring that memory
costs one page fault per 4 KiB, which is 10 to 17% of a convolutional network's update time.
"""

from __future__ import annotations

import ctypes
import sys

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # malloc.h
HEAP_TRIM_THRESHOLD_BYTES = 2**30
MMAP_THRESHOLD_BYTES = 2**25  # The maximum that 64-bit glibc accepts.


def keep_freed_memory() -> bool:
    """Make glibc retain up to 1 GiB of freed memory for reuse by this process.

    Returns:
        Whether the setting was applied. False if the C library is not glibc.

    Source: Linux man-pages, mallopt(3).
    """
    library = _load_glibc()
    if library is None:
        return False
    settings = {M_MMAP_THRESHOLD: MMAP_THRESHOLD_BYTES, M_TRIM_THRESHOLD: HEAP_TRIM_THRESHOLD_BYTES}
    return all(library.mallopt(name, value) == 1 for name, value in settings.items())


def return_freed_memory() -> None:
    """Release the freed memory that glibc still holds to the operating system.

    A small long-lived tensor fragments the space of a large freed one, so the next large tensor
    needs new memory. A few KB of results can pin a GB this way.

    Source: Linux man-pages, malloc_trim(3).
    """
    library = _load_glibc()
    if library is not None:
        library.malloc_trim(0)


def _load_glibc() -> ctypes.CDLL | None:
    if not sys.platform.startswith("linux"):
        return None
    library = ctypes.CDLL(None)
    return library if hasattr(library, "gnu_get_libc_version") else None
