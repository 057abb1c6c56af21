"""Give a daemon its kernels without delaying its start, and without compiling in its own process.

Stored kernels are loaded before the daemon answers. The others come from child processes in two ways:

- A thread that calls a missing kernel waits for an *urgent* child, which has normal priority and compiles only what
  has been called. It never depends on a background child, whose priority cannot be raised again. If both have the
  same kernel, the first to finish wins, and they share the callees that either has stored.
- *Background* children compile the rest at idle priority, beginning with what this node will probably call next.

If children fail, the calling thread compiles the kernel itself. The event loop must call no kernel, because it would
wait like any other thread.

`_changed` guards all state. It is never held while a kernel is compiled or loaded.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import numba
import numpy as np
import structlog
from numba.core.compiler_lock import global_compiler_lock
from numba.core.registry import CPUDispatcher

from ...protocol.codec.kernels.kernel_cache import KernelCache
from ...storage.activity import expected_wait
from ..runtime.compiler import Budget, Compiler, Variant
from ..telemetry.phases import next_reminder_s

_LINGER_S: Final = 10.0
"""How long an urgent child waits for the next call. Starting another takes a second."""
_POLL_S: Final = 0.1
_EXIT_S: Final = 2.0
"""How long `close` waits for killed children. On a busy host, one with idle priority is slow even to die."""
_URGENT_ATTEMPTS: Final = 2
_BACKGROUND_FAILURES: Final = 3
"""After this many failures of background children, the remaining kernels are compiled when they are called."""
_WIDTHS: Final = (0, 16, 32, 8, 64)
"""Element widths in bits, the most common first. A kernel with one variant has the width 0."""

_log: Final = structlog.get_logger(__name__)


class KernelLoader:
    """Supplies the kernels of this process from `open` until `close`.

    `variants` are all that work may call, and `encodes` tells whether this node expects to publish.
    """

    def __init__(self, variants: Sequence[Variant], budget: Budget, *, encodes: bool) -> None:
        self._variants = variants
        self._widths = _element_widths(variants)
        self._likely_widths = {0}
        self._likely_packages = {"hashing", "encode", "patch"} if encodes else {"hashing", "decode"}
        self._quota = budget.quota
        self._most_urgent = max(1, min(budget.processes, budget.affordable // 2))
        cores = budget.cores if budget.quota is None else max(1, int(budget.quota / 2))
        self._most_background = min(cores, budget.affordable // 2)
        self._changed = threading.Condition()
        self._missing: list[Variant] = []
        """The variants that no background child has begun."""
        self._called: list[Variant] = []
        """The variants for which a thread waits. Each stays here until it is settled."""
        self._settled: set[Variant] = set()
        """The variants that are compiled, or that their callers must compile themselves."""
        self._urgent: _Team = {}
        self._background: _Team = {}
        self._attempts: Counter[Variant] = Counter()
        self._failures = 0
        self._threads: list[threading.Thread] = []
        self._starter = ThreadPoolExecutor(1, "kernels")
        """Starts all threads. They and their children inherit its priority, and not a caller's, which may be low."""
        self._hooked: list[Any] = []
        self._stopped = False

    def open(self) -> None:
        """Load the stored kernels, and intercept calls of the others."""
        self._starter.submit(lambda: None)  # creates its thread
        for variant in self._variants:
            if variant.is_compiled():
                variant.load()
            else:
                self._missing.append(variant)
        numba.typeof(np.empty(0))  # type: ignore[no-untyped-call]  # imports what the first call would
        self._hooked = _cached_kernels({each.name.partition(".")[0] for each in self._variants})
        for kernel in self._hooked:
            kernel.compile = partial(self._supply, kernel)  # numba calls it for argument types that are not loaded

    def start(self) -> None:
        """Begin to compile the missing kernels in the background, if there are any."""
        with self._changed:
            if self._missing and self._most_background and not self._stopped:
                _log.info("compiling kernels in the background, once on this host", kernels=len(self._missing))
                self._spawn(self._run_background)

    def warnings(self) -> list[str]:
        """Return a line for `status` while kernels are being compiled."""
        with self._changed:
            begun = {*self._called, *filter(None, self._background.values())}
            left = len({*begun, *self._missing} - self._settled)
        return (
            [f"compiling kernels, {left} to go; each operation waits only for the kernels that it needs"]
            if begun and left
            else []
        )

    def stop(self) -> None:
        """Kill the children. From now on a call of a missing kernel raises `asyncio.CancelledError`.

        No error handler mistakes that for damaged data, and it ends the task that awaits the thread quietly.
        """
        with self._changed:
            self._stopped = True
            for worker in (*self._urgent, *self._background):
                worker.kill()
            self._changed.notify_all()

    def close(self) -> None:
        """Stop, wait for the children to end, and let kernels compile in this process again."""
        self.stop()
        self._starter.shutdown()
        end_s = time.monotonic() + _EXIT_S
        for thread in self._threads:
            thread.join(max(0.0, end_s - time.monotonic()))
        for kernel in self._hooked:
            vars(kernel).pop("compile", None)

    def _supply(self, kernel: Any, signature: tuple[Any, ...]) -> Any:
        variant = Variant(kernel, signature)
        # A thread with numba's lock is compiling a caller of this kernel, and would block the loading of all others.
        if not global_compiler_lock.is_locked() and not variant.is_compiled():  # type: ignore[no-untyped-call]
            with contextlib.suppress(RuntimeError):
                asyncio.get_running_loop()
                _log.warning("the event loop is blocked until a kernel is compiled", kernel=variant.name)
            with expected_wait():  # another process compiles
                self._wait_for(variant)
        return variant.load()

    def _wait_for(self, variant: Variant) -> None:
        with self._changed:
            if self._is_wanted(variant) and variant not in self._called:
                _log.info("waiting for a kernel to be compiled", kernel=variant.name)
                self._called.append(variant)
                self._likely_widths.add(self._widths.get(variant, 0))
                self._likely_packages.add(_package(variant))
                self._make_room()
                if not self._urgent:  # no thread could be started
                    self._settle(variant)
                self._changed.notify_all()
                began_s, elapsed_s = time.monotonic(), 0
                while not self._changed.wait_for(lambda: not self._is_wanted(variant), next_reminder_s(elapsed_s)):
                    elapsed_s = round(time.monotonic() - began_s)
                    _log.info("still waiting for a kernel to be compiled", kernel=variant.name, elapsed_s=elapsed_s)
            self._changed.wait_for(lambda: not self._is_wanted(variant))
            if self._stopped:
                raise asyncio.CancelledError

    def _is_wanted(self, variant: Variant) -> bool:
        return not self._stopped and variant not in self._settled

    def _make_room(self) -> None:
        """Provide an urgent worker for a new call. At the limit, kill one whose kernel the background has compiled."""
        losers = [worker for worker, variant in self._urgent.items() if variant in self._settled]
        if len(self._called) <= len(self._urgent) - len(losers):
            return
        if len(self._urgent) < self._most_urgent:
            self._add_worker(_Worker(idle=False), self._urgent, self._next_called)
        elif losers:
            losers[0].kill()

    def _next_called(self) -> Variant | None:
        def untaken() -> Variant | None:
            return next((each for each in self._called if each not in self._urgent.values()), None)

        self._changed.wait_for(lambda: self._stopped or untaken(), _LINGER_S)
        return untaken()

    def _next_missing(self) -> Variant | None:
        def rank(variant: Variant) -> tuple[bool, bool, int]:
            width = self._widths[variant]
            is_likely = width in (self._likely_widths if len(self._likely_widths) > 1 else _WIDTHS[:2])
            return (
                not is_likely,
                _package(variant) not in self._likely_packages,
                0 if is_likely else _WIDTHS.index(width),
            )

        self._missing = [each for each in self._missing if each not in self._settled and each not in self._called]
        if not self._missing or self._failures >= _BACKGROUND_FAILURES:
            return None
        self._missing.remove(variant := min(self._missing, key=rank))
        return variant

    def _add_worker(self, worker: _Worker, team: _Team, take: Callable[[], Variant | None]) -> None:
        if self._spawn(partial(self._work, worker, team, take)):
            team[worker] = None

    def _work(self, worker: _Worker, team: _Team, take: Callable[[], Variant | None]) -> None:
        """Compile the variants that `take` returns until it returns None. `take` is called with the lock held."""
        with contextlib.closing(worker):
            while True:
                with self._changed:
                    team[worker] = None
                    variant = team[worker] = take()
                    if variant is None or self._stopped:
                        del team[worker]
                        return
                try:
                    if worker.is_killed:  # just after it had answered
                        worker.close()
                    if not variant.is_compiled():
                        with self._changed:  # so that `kill` misses no child
                            if not self._is_wanted(variant):
                                continue
                            compiler = worker.compiler()
                        variant.cache.unsaved.update(compiler.compile(variant).unsaved)
                    if variant.is_compiled():  # it is not if the source files have changed since the start
                        variant.load()
                except Exception as error:  # whatever it is, no caller may be left waiting
                    worker.close()
                    self._failed(variant, error, idle=worker.idle)
                else:
                    self._settle(variant, worker)

    def _settle(self, variant: Variant, winner: _Worker | None = None) -> None:
        with self._changed:
            for worker, begun in self._background.items():
                if begun == variant and worker is not winner:
                    worker.kill()
            self._settled.add(variant)
            if variant in self._called:
                self._called.remove(variant)
            self._changed.notify_all()

    def _failed(self, variant: Variant, error: Exception, *, idle: bool) -> None:
        with self._changed:
            if not self._is_wanted(variant):
                return
            _log.warning("a kernel was not compiled", kernel=variant.name, reason=str(error), background=idle)
            if idle:
                self._failures += 1
                self._missing.append(variant)
                return
            self._attempts[variant] += 1
            if self._attempts[variant] >= _URGENT_ATTEMPTS:
                self._settle(variant)

    def _run_background(self) -> None:
        began_s = time.monotonic()
        with self._alone(), self._changed:
            for _ in range(0 if self._stopped else min(self._most_background, len(self._missing))):
                self._add_worker(_Worker(idle=True), self._background, self._next_missing)
            due_s = next_reminder_s(0)
            while self._background and not self._stopped:
                self._share_quota()
                if (elapsed_s := round(time.monotonic() - began_s)) >= due_s:
                    due_s = elapsed_s + next_reminder_s(elapsed_s)
                    _log.info("still compiling kernels in the background", left=len(self._missing), elapsed_s=elapsed_s)
            if not self._stopped:
                _log.info(
                    "background compiling ended", left=len(self._missing), took_s=round(time.monotonic() - began_s)
                )

    def _share_quota(self) -> None:
        """Wait a moment, then pause or resume the background. Even at idle priority it uses up a cgroup's quota."""
        before_s, used_before_s = time.monotonic(), time.process_time()
        self._changed.wait_for(lambda: self._stopped, _POLL_S)
        if self._quota is not None:
            cores = (time.process_time() - used_before_s) / (time.monotonic() - before_s) + len(self._called)
            is_short = cores > max(self._quota - len(self._background), self._quota / 4)
            for worker in self._background:
                worker.pause(is_short)

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        """Wait until no other daemon fills the same cache in the background, or until `stop`."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # the directory may be gone, or may not support locks
                folder = os.open(self._variants[0].cache.cache_path or "", os.O_RDONLY)
                stack.callback(os.close, folder)
                while not self._stopped and not _try_lock(folder):
                    with self._changed:
                        self._changed.wait_for(lambda: self._stopped, _POLL_S)
            yield

    def _spawn(self, work: Callable[[], None]) -> bool:
        """Run `work` in a new thread. Returns False if there can be no more threads."""
        thread = threading.Thread(target=work, name="kernels", daemon=True)
        try:
            self._starter.submit(thread.start).result()
        except RuntimeError as error:
            _log.warning("could not start a kernel compiler", reason=str(error))
            return False
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]
        return True


class _Worker:
    """The child of one thread. It is started on first use, and again after `close`."""

    def __init__(self, *, idle: bool) -> None:
        self.idle = idle
        self.is_killed = False
        self._compiler: Compiler | None = None

    def compiler(self) -> Compiler:
        self._compiler = self._compiler or Compiler(idle=self.idle)
        return self._compiler

    def pause(self, paused: bool) -> None:
        if (compiler := self._compiler) is not None and compiler.is_ready:
            compiler.signal(signal.SIGSTOP if paused else signal.SIGCONT)

    def kill(self) -> None:
        if (compiler := self._compiler) is not None:
            self.is_killed = True
            compiler.signal(signal.SIGKILL)

    def close(self) -> None:
        compiler, self._compiler, self.is_killed = self._compiler, None, False
        if compiler is not None:
            compiler.close()


_Team = dict[_Worker, Variant | None]
"""Workers, each with the variant that it is compiling."""


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _package(variant: Variant) -> str:
    return variant.name.split(".")[-3]


def _element_widths(variants: Sequence[Variant]) -> dict[Variant, int]:
    """Return each variant's element width: that of the first argument in which its kernel's variants differ."""
    families: defaultdict[Any, list[Variant]] = defaultdict(list)
    for variant in variants:
        families[variant.kernel].append(variant)
    widths = dict.fromkeys(variants, 0)
    for family in families.values():
        columns = zip(*(each.signature for each in family), strict=True)
        for variant, type_ in zip(family, next((each for each in columns if len(set(each)) > 1), ()), strict=False):
            width = getattr(getattr(type_, "dtype", type_), "bitwidth", 0)
            widths[variant] = width if width in _WIDTHS else 0
    return widths


def _cached_kernels(packages: set[str]) -> list[Any]:
    """Return the kernels with a `KernelCache` that the imported modules of these top-level packages define."""
    return [
        each
        for name, module in list(sys.modules.items())
        if name.partition(".")[0] in packages
        for attribute, each in list(vars(module).items())
        if type(each) is CPUDispatcher
        and Variant(each, ()).name == f"{name}.{attribute}"
        and isinstance(Variant(each, ()).cache, KernelCache)
    ]
