"""A daemon gets its kernels from child processes, and no call waits for the background or for another kernel."""

import asyncio
import fcntl
import importlib
import os
import queue
import signal
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from multiprocessing.connection import wait
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from daemon.nodes import make_head
from numba import types
from support.timing import PATIENCE_S, until

import patchswarm
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.compat import precompile
from patchswarm.daemon.engines.placement import kernels as placement
from patchswarm.daemon.engines.placement.signatures import signatures as placement_signatures
from patchswarm.daemon.engines.placement.sums import numba_kernel
from patchswarm.daemon.node import kernel_loader, node
from patchswarm.daemon.node.kernel_loader import KernelLoader
from patchswarm.daemon.node.pki.identity import Identity
from patchswarm.daemon.node.systemd import ServiceManager
from patchswarm.daemon.runtime.compiler import Budget, Compiler, CompilerError, Variant, all_variants, store_all
from patchswarm.storage import linux

GIB = 1 << 30
TWO_CORES = Budget(2, None, 8 * GIB)
SOURCE = """
import numba
from patchswarm.protocol.codec.kernels.kernel_cache import KernelCache

def kernel(function):
    compiled = numba.njit(function)
    compiled._cache = KernelCache(function)
    return compiled

@kernel
def double(x):
    return 2 * x

@kernel
def quadruple(x):
    return double(double(x))

@kernel
def broken(x):
    return x.missing
"""
# Root ignores file modes, so a child's read-only file system is simulated where numba probes for it.
READ_ONLY = """
import os, tempfile
def refuse(**_): raise OSError(30, "Read-only file system")
if os.getpid() != {pid}: tempfile.TemporaryFile = refuse
"""
INT = (types.int64,)


@pytest.fixture
def tiny(tmp_path, monkeypatch):
    """Import a module of tiny kernels, from a package that nothing has compiled."""
    package = f"tiny_{uuid.uuid4().hex}"
    (tmp_path / package).mkdir()
    (tmp_path / package / "__init__.py").touch()
    monkeypatch.syspath_prepend(tmp_path)

    def make(name="kernels", preamble=""):
        (tmp_path / package / f"{name}.py").write_text(preamble + SOURCE)
        importlib.invalidate_caches()
        return importlib.import_module(f"{package}.{name}")

    return make


@pytest.fixture
def opened():
    with ExitStack() as stack:

        def make(variants, budget=TWO_CORES):
            loader = KernelLoader(variants, budget, encodes=False)
            stack.callback(loader.close)
            loader.open()
            return loader

        yield make


@pytest.fixture
def log(monkeypatch):
    lines = queue.SimpleQueue()

    def write(message, **_):
        lines.put(message)

    monkeypatch.setattr(kernel_loader, "_log", SimpleNamespace(info=write, warning=write))
    return lines


@pytest.fixture
def children(monkeypatch):
    """Replace the children. Each request appears in this queue, and lasts until the test ends it or kills the child."""
    requests = queue.SimpleQueue()

    class Child:
        is_ready = True

        def __init__(self, *, idle):
            self.idle, self.outcome, self.signals = idle, queue.SimpleQueue(), queue.SimpleQueue()
            self.inherited_nice = os.nice(0)

        def compile(self, variant):
            requests.put(SimpleNamespace(child=self, variant=variant))
            if self.outcome.get() != "compiled":
                raise CompilerError("the compiler process was killed")
            return SimpleNamespace(unsaved={})

        def signal(self, number):
            self.signals.put(number)
            if number == signal.SIGKILL:
                self.outcome.put("killed")

        def close(self):
            pass

    monkeypatch.setattr(kernel_loader, "Compiler", Child)
    return requests


@pytest.fixture
def call():
    pool = ThreadPoolExecutor()
    yield pool.submit
    pool.shutdown(wait=False)


def read_up_to(log, message):
    while message not in log.get():
        pass


@pytest.mark.extended
def test_a_first_start_compiles_in_children_and_the_next_starts_none(tiny, opened, log, monkeypatch):
    monkeypatch.setattr(kernel_loader, "Compiler", lambda idle: Compiler())  # an idle one starves beside other tests
    module = tiny()
    variants = [Variant(module.quadruple, INT), Variant(module.double, (types.float64,))]
    loader = opened(variants, Budget(1, None, 8 * GIB))
    assert not module.quadruple.signatures
    assert module.quadruple(3) == 12
    loader.start()
    read_up_to(log, "background compiling ended")
    assert module.double.signatures == [(types.float64,)]
    assert not module.quadruple.stats.cache_misses
    assert not module.double.stats.cache_misses
    assert loader.warnings() == []
    loader.close()

    monkeypatch.setattr(kernel_loader, "Compiler", None)
    module = importlib.reload(module)
    opened([Variant(module.quadruple, INT)]).start()
    assert module.quadruple.signatures == [INT]
    assert log.empty()


async def test_a_daemon_answers_and_warns_while_it_compiles(tiny, children, tmp_path, monkeypatch):
    monkeypatch.setattr(node, "all_variants", lambda: [Variant(tiny().double, INT)])
    monkeypatch.setattr(Budget, "of_this_process", lambda: TWO_CORES)
    monkeypatch.setattr(node, "allocator", Mock())  # it would change this whole process
    head = make_head(tmp_path / "head")
    serving = asyncio.create_task(node.serve(head.home.root, head.config, Identity.load(head.home), ServiceManager()))
    try:
        await until(lambda: not children.empty())
        async with AsyncClient(head.config.local.socket) as client:
            (warning,) = (await client.node()).warnings
    finally:
        serving.cancel()
        await asyncio.wait([serving])
    assert warning.startswith("compiling kernels, 1 to go")
    assert serving.cancelled()
    assert children.get().child.signals.get() == signal.SIGKILL


@pytest.mark.extended
def test_code_comes_through_the_pipe_if_the_cache_is_read_only(tiny, opened, tmp_path):
    module = tiny(preamble=READ_ONLY.format(pid=os.getpid()))
    opened([Variant(module.double, INT)])
    assert module.double(4) == 8
    assert not module.double.stats.cache_misses
    assert not list(tmp_path.rglob("*.nbc"))
    with pytest.raises(CompilerError, match="read-only or full"):
        store_all([Variant(module.quadruple, INT)])


def test_a_call_waits_neither_for_the_background_nor_for_another_call(tiny, opened, children, call):
    module = tiny()
    loader = opened([Variant(module.double, INT)])
    loader.start()
    background = children.get().child
    assert background.idle
    other = call(module.quadruple, 1)
    children.get()
    answer = call(module.double, 1)
    request = children.get()
    assert (request.child.idle, request.variant.kernel) == (False, module.double)
    assert "compiling kernels, 2 to go" in loader.warnings()[0]
    request.child.outcome.put("compiled")
    assert answer.result() == 2
    assert not other.done()
    assert background.signals.get() == signal.SIGKILL, "it has lost the race"


def test_a_child_that_lost_against_the_background_gives_way(tiny, opened, children, call):
    module = tiny()
    opened([Variant(module.double, INT)], Budget(1, None, 8 * GIB)).start()
    background = children.get()
    first = call(module.double, 1)
    loser = children.get()
    background.child.outcome.put("compiled")
    assert first.result() == 2
    second = call(module.quadruple, 1)
    request = children.get()
    assert request.child is not loser.child
    request.child.outcome.put("compiled")
    assert second.result() == 4


def test_a_caller_compiles_the_kernel_itself_after_two_children_died(tiny, opened, children, call):
    module = tiny()
    opened([Variant(module.double, INT)])
    answer = call(module.double, 5)
    for _ in range(2):
        children.get().child.outcome.put("killed")
    assert answer.result() == 10
    assert children.empty()


def test_an_urgent_child_does_not_inherit_a_callers_low_priority(tiny, opened, children, call):
    module = tiny()
    opened([Variant(module.double, INT)])

    def encode_a_snapshot():
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 19)
        return module.double(5)

    call(encode_a_snapshot)
    assert children.get().child.inherited_nice == os.nice(0)


def test_a_caller_compiles_the_kernel_itself_if_no_thread_can_be_started(tiny, opened, children, monkeypatch):
    module = tiny()
    loader = opened([Variant(module.double, INT)])
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    loader.start()
    assert module.double(5) == 10
    assert children.empty()


def test_the_background_gives_up_on_children_that_keep_dying(tiny, opened, children, log):
    opened([Variant(tiny().double, INT)]).start()
    for _ in range(3):
        children.get().child.outcome.put("killed")
    read_up_to(log, "background compiling ended")
    assert children.empty()


def test_stopping_cancels_the_calls_that_wait(tiny, opened, children, call):
    module = tiny()
    loader = opened([Variant(module.double, INT)])
    answer = call(module.double, 5)
    request = children.get()
    loader.stop()
    assert isinstance(answer.exception(), asyncio.CancelledError)
    assert request.child.signals.get() == signal.SIGKILL
    loader.close()
    assert module.double(5) == 10
    assert not [each for each in threading.enumerate() if each.name.startswith("kernels")]


def test_the_background_begins_with_the_width_that_work_has_called(tiny, opened, children, call):
    module = tiny()
    widths = [types.uint8, types.uint16, types.uint32, types.uint64]
    variants = [Variant(kernel, (each,)) for kernel in (module.double, module.quadruple) for each in widths]
    loader = opened(variants, Budget(1, None, 8 * GIB))
    call(module.double.compile, (types.uint64,))
    children.get()
    loader.start()
    order = []
    for _ in range(7):
        order.append((request := children.get()).variant.signature[0].bitwidth)
        request.child.outcome.put("compiled")
    assert order == [64, 16, 16, 32, 32, 8, 8]


@pytest.mark.extended
def test_the_background_pauses_while_work_needs_the_quota(tiny, opened, children, call):
    module = tiny()
    opened([Variant(module.double, INT)], Budget(64, 1.0, 8 * GIB)).start()
    background = children.get().child
    answer = call(module.quadruple, 1)
    urgent = children.get().child
    while background.signals.get() != signal.SIGSTOP:
        pass
    urgent.outcome.put("compiled")
    assert answer.result() == 4
    while background.signals.get() != signal.SIGCONT:
        pass


def test_daemons_that_share_a_cache_take_turns_in_the_background(tiny, opened, children, monkeypatch):
    variant, attempts, try_lock = Variant(tiny().double, INT), queue.SimpleQueue(), kernel_loader._try_lock
    monkeypatch.setattr(kernel_loader, "_try_lock", lambda fd: attempts.put(got := try_lock(fd)) or got)
    other = os.open(variant.cache.cache_path, os.O_RDONLY)
    fcntl.flock(other, fcntl.LOCK_EX)
    opened([variant]).start()
    assert [attempts.get(), attempts.get(), children.empty()] == [False, False, True]
    os.close(other)
    assert children.get().variant == variant


@pytest.mark.parametrize(
    ("budget", "processes", "urgent", "background"),
    [
        (TWO_CORES, 2, 2, 2),
        (Budget(192, None, 1000 * GIB), 16, 8, 8),
        (Budget(64, 3.5, 1000 * GIB), 4, 4, 1),
        (Budget(64, None, GIB), 2, 1, 1),
        (Budget(64, None, GIB // 4), 1, 1, 0),
    ],
)
def test_cores_quota_and_memory_bound_the_children(budget, processes, urgent, background):
    loader = KernelLoader([], budget, encodes=True)
    assert (budget.processes, loader._most_urgent, loader._most_background) == (processes, urgent, background)


def test_a_child_has_idle_priority_and_its_failures_are_reported(tiny, monkeypatch):
    module, priorities = tiny(), []
    monkeypatch.setattr(os, "setpriority", lambda *arguments: priorities.append(arguments))
    monkeypatch.setattr(os, "sched_setscheduler", Mock(side_effect=PermissionError))  # as in an older systemd unit
    compiler = Compiler(idle=True)
    try:
        assert priorities == [(os.PRIO_PROCESS, compiler.pid, 19)]
        compiler.signal(signal.SIGKILL)
        with pytest.raises(CompilerError, match="killed by signal 9"):
            compiler.compile(Variant(module.double, INT))
    finally:
        compiler.close()
    assert not Path(f"/proc/{compiler.pid}").exists()


@pytest.mark.extended
def test_storing_reports_where_it_wrote_and_what_does_not_compile(tiny, monkeypatch):
    module = tiny()
    assert store_all([Variant(module.double, INT)]) == f"compiled into {module.double.stats.cache_path}"
    monkeypatch.setattr(precompile, "all_variants", list)
    assert precompile.store_kernels([(module.double, INT)]) == "already compiled"
    with pytest.raises(OSError, match="TypingError"):
        precompile.store_kernels([(module.broken, INT)])


def test_every_list_of_signatures_is_compiled_ahead():
    root, variants = Path(patchswarm.__file__).parent, all_variants()
    for path in (*(root / "protocol").rglob("*.py"), *(root / "storage").rglob("*.py")):
        if "\ndef signatures(" in path.read_text():
            module = importlib.import_module(".".join(("patchswarm", *path.relative_to(root).with_suffix("").parts)))
            assert set(module.signatures()) <= set(variants), module.__name__


def test_the_listed_placement_kernels_are_those_that_an_engine_loads(monkeypatch):
    called = []
    for module in placement, numba_kernel:
        for name, kernel in vars(module).items():
            if hasattr(kernel, "typeof_pyval"):
                monkeypatch.setattr(
                    module, name, lambda *a, k=kernel: called.append((k, tuple(map(k.typeof_pyval, a))))
                )
        module.warm_up()
    monkeypatch.undo()
    assert set(called) == set(placement_signatures())


PARENT = """
import signal, sys, types
from patchswarm.daemon.runtime.compiler import Compiler, CompilerError
compiler = Compiler()
try:
    compiler.compile(types.SimpleNamespace(name="os.missing", signature=()))
except CompilerError:
    compiler.signal(signal.SIGSTOP)
print(compiler.pid, flush=True)
sys.stdin.read()
"""


def test_even_a_paused_child_dies_with_its_killed_parent():
    with subprocess.Popen(
        [sys.executable, "-P", "-c", PARENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as parent:
        child = linux.pidfd_open(int(parent.stdout.readline()))
        parent.kill()
        assert wait([child], PATIENCE_S)
        os.close(child)
