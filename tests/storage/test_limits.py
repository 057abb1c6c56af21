"""Thread counts follow the process's limits, and errors name them."""

import os
import resource
import subprocess
import sys

import pytest

from patchswarm.daemon.cli.app import _explain
from patchswarm.daemon.node.api.problems import as_local
from patchswarm.storage import cgroup, limits


@pytest.fixture
def rlimits(monkeypatch):
    monkeypatch.setattr(limits, "soft_limit", (values := {}).get)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(32)))
    monkeypatch.setattr(os, "getuid", lambda: 54321)
    monkeypatch.setattr(cgroup, "cpu_quota", lambda: None)
    monkeypatch.setattr(cgroup, "tasks", list)
    for name in "_quota_cores", "_free_tasks":
        monkeypatch.setattr(limits, name, getattr(limits, name).__wrapped__)
    return values


def test_the_tightest_limit_decides(rlimits, monkeypatch):
    assert (limits.usable_threads(), limits.usable_threads(4), limits.usable_threads(0)) == (32, 4, 1)
    rlimits[resource.RLIMIT_NPROC] = 64
    assert limits.usable_threads() == 16
    monkeypatch.setattr(cgroup, "tasks", lambda: [(100, 68)])
    assert limits.usable_threads() == 8
    monkeypatch.setattr(cgroup, "cpu_quota", lambda: 2.5)
    assert limits.usable_threads() == 3
    rlimits[resource.RLIMIT_AS] = 1 << 20
    assert limits.usable_threads() == 1


def test_the_command_and_the_api_name_the_limit(rlimits):
    rlimits |= {resource.RLIMIT_AS: 4 << 30, resource.RLIMIT_NPROC: 64}
    for say in lambda error: _explain(error)[0], lambda error: str(as_local(error)):
        assert say(ExceptionGroup("", [MemoryError()])).endswith("(ulimit -v, LimitAS) of 4 GiB")
        assert say(RuntimeError("can't start new thread")).endswith("(ulimit -u, LimitNPROC) of 64")
        assert "ulimit" not in say(RuntimeError("a bug"))


def test_a_trainers_own_error_keeps_its_type_and_names_the_limit(rlimits):
    rlimits[resource.RLIMIT_AS] = 4 << 30
    with pytest.raises(MemoryError, match="ulimit -v"), limits.naming_limits():
        bytearray(1 << 60)


LOGIN_NODE = """
import mmap, os, resource, threading
resource.setrlimit(resource.RLIMIT_AS, (4 << 30, 4 << 30))
os.sched_getaffinity = lambda _: set(range(32))
from patchswarm.daemon.runtime.allocator import fit_limits
from patchswarm.storage.limits import usable_threads
from patchswarm.storage.parallel import for_each
fit_limits(runs_programs=True)
together = threading.Barrier(6 * usable_threads(), timeout=30)
for_each(lambda _: (bytearray(4096), together.wait()), range(together.parties), together.parties)
mmap.mmap(-1, 5 << 29, prot=0, flags=mmap.MAP_PRIVATE)
print(usable_threads() > 1, os.environ.get("OPENBLAS_NUM_THREADS"))
"""


def test_six_pools_leave_most_of_a_real_address_space_limit_to_the_checkpoint(monkeypatch):
    monkeypatch.delenv("OPENBLAS_NUM_THREADS", raising=False)
    monkeypatch.setenv("MALLOC_ARENA_TEST", "256")  # as many arenas as glibc allows on 32 cores
    said = subprocess.check_output([sys.executable, "-P", "-c", LOGIN_NODE], text=True)
    assert said.split() == [str(limits._quota_cores() > 1), "None"]


MANY_THREADS = """
import ctypes, threading
from patchswarm.daemon.runtime.allocator import fit_limits
from patchswarm.storage import limits
from patchswarm.storage.parallel import for_each
limits.os.sched_getaffinity = lambda _: set(range(32))
limits._quota_cores = lambda: 32
fit_limits(runs_programs=True)
together = threading.Barrier(40, timeout=30)
for_each(lambda _: (bytearray(4096), together.wait()), range(together.parties), together.parties)
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.extended
@pytest.mark.parametrize(("chosen", "arenas"), [("", 16), ("24", 24)])
def test_the_number_of_malloc_arenas_does_not_grow_with_the_cores(monkeypatch, chosen, arenas):
    monkeypatch.setenv("MALLOC_ARENA_TEST", "256")
    monkeypatch.setenv("MALLOC_ARENA_MAX", chosen) if chosen else monkeypatch.delenv("MALLOC_ARENA_MAX", raising=False)
    said = subprocess.check_output([sys.executable, "-P", "-c", MANY_THREADS], text=True, stderr=subprocess.STDOUT)
    assert said.count("Arena ") == arenas
