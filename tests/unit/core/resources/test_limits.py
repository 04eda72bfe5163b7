"""Tests of the resource limits, on fake /proc and /sys trees."""

import os
import sys

import pytest

from mlscale.core.resources import health
from mlscale.core.resources import limits as resources

GIB = 2**30
V2_MOUNT = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
V1_MOUNTS = (
    "31 23 0:27 /docker/a /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n"
    "32 23 0:28 /docker/a /sys/fs/cgroup/cpu\\040all ro - cgroup cgroup rw,cpu,cpuacct\n"
    "33 23 0:29 / /sys/fs/cgroup/cpuset ro - cgroup cgroup rw,cpuset\n"
)


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Return a function that writes files on a machine with 64 cores and 60 of 64 GiB available."""

    def write_files(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")

    monkeypatch.setattr(resources, "SYSTEM_ROOT", tmp_path)
    monkeypatch.setattr(resources, "_get_rlimit", lambda name: None)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)), raising=False)
    write_files({"proc/meminfo": f"MemTotal: {64 << 20} kB\nMemAvailable:  {60 << 20} kB"})
    return write_files


def test_limits_without_cgroups_are_those_of_machine(write):
    assert (resources.get_available_memory(), resources.get_total_memory()) == (60 * GIB, 64 * GIB)
    assert resources.count_usable_cpus() == 64


def test_cgroup_v2_limits_include_ancestors_and_exclude_page_cache(write):
    job, step = "sys/fs/cgroup/job", "sys/fs/cgroup/job/step"
    write(
        {
            "proc/self/cgroup": "0::/job/step",
            "proc/self/mountinfo": V2_MOUNT,
            f"{job}/memory.max": 8 * GIB,
            f"{job}/memory.current": 7 * GIB,
            f"{job}/memory.stat": f"shmem {GIB}\nactive_file {GIB}\ninactive_file {3 * GIB}",
            f"{job}/cpu.max": "300000 100000",
            f"{job}/pids.max": 100,
            f"{step}/memory.max": "max",
            f"{step}/cpu.max": "max 100000",
            f"{step}/pids.max": "max",
            "sys/fs/cgroup/other/memory.max": 1,
        }
    )
    assert (resources.get_available_memory(), resources.get_total_memory()) == (5 * GIB, 8 * GIB)
    assert (resources.count_usable_cpus(), resources.get_max_threads()) == (3, 100)
    assert "cgroup limit: 5.0 of 8.0 GiB available; CPU quota: 3" in health._check_limits().found


def test_cgroup_v1_limits_are_found_in_container_without_namespace(write):
    memory, cpu = "sys/fs/cgroup/memory", "sys/fs/cgroup/cpu all"
    write(
        {
            "proc/self/cgroup": "4:memory:/docker/a\n3:cpuset:/\n2:cpu,cpuacct:/docker/a\n0::/",
            "proc/self/mountinfo": V1_MOUNTS,
            f"{memory}/memory.limit_in_bytes": 9223372036854771712,
            f"{memory}/memory.usage_in_bytes": 2 * GIB,
            f"{cpu}/cpu.cfs_quota_us": -1,
            f"{cpu}/cpu.cfs_period_us": 100_000,
        }
    )
    assert (resources.get_available_memory(), resources.count_usable_cpus()) == (60 * GIB, 64)
    stats = f"hierarchical_memory_limit {4 * GIB}\ntotal_inactive_file {GIB}"
    write({f"{memory}/memory.stat": stats, f"{cpu}/cpu.cfs_quota_us": 20_000})
    assert (resources.get_available_memory(), resources.count_usable_cpus()) == (3 * GIB, 1)


def test_rlimits_subtract_what_process_has_mapped(write, monkeypatch):
    write({"proc/self/status": f"VmSize:\t{3 << 20} kB\nVmData:\t{1 << 20} kB"})
    monkeypatch.setattr(resources, "_get_rlimit", {"RLIMIT_AS": 8 * GIB}.get)
    assert resources.get_available_memory() == 5 * GIB
    monkeypatch.setattr(resources, "_get_rlimit", {"RLIMIT_DATA": 8 * GIB}.get)
    assert resources.get_available_memory() == 7 * GIB


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_real_memory_is_within_physical_memory():
    physical_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    assert 0 < resources.get_available_memory() <= resources.get_total_memory() <= physical_bytes
