"""Retaining and releasing freed memory with glibc."""

import platform
import subprocess
import sys

import pytest

from mlscale.core.resources import allocator

ALLOCATION_SCRIPT = """
import resource
from mlscale.core.resources.allocator import keep_freed_memory

def allocate():
    blocks = [bytearray(b"1") * 12_000_000 for _ in range(4)]

if {keep}:
    assert keep_freed_memory()
allocate()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(3):
    allocate()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def count_page_faults(*, keep: bool) -> int:
    command = [sys.executable, "-c", ALLOCATION_SCRIPT.format(keep=keep)]
    return int(subprocess.run(command, check=True, capture_output=True, text=True).stdout)


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has the setting")
def test_keep_freed_memory_avoids_page_faults() -> None:
    assert count_page_faults(keep=True) < 100 < count_page_faults(keep=False)


RELEASE_SCRIPT = """
from pathlib import Path
from mlscale.core.resources.allocator import keep_freed_memory, return_freed_memory

def resident_pages():
    return int(Path("/proc/self/statm").read_text().split()[1])

keep_freed_memory()
blocks = [bytearray(b"1") * 12_000_000 for _ in range(4)]
del blocks
before = resident_pages()
return_freed_memory()
print(before - resident_pages())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="requires glibc")
def test_return_freed_memory_shrinks_resident_set() -> None:
    command = [sys.executable, "-c", RELEASE_SCRIPT]
    pages = int(subprocess.run(command, check=True, capture_output=True, text=True).stdout)
    assert pages * 4096 > 40_000_000


def test_allocator_functions_do_nothing_without_glibc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    assert not allocator.keep_freed_memory()
    allocator.return_freed_memory()
