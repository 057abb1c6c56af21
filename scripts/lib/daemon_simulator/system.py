"""Replace the standard library's clocks, randomness, threads, sockets and signals with simulated ones.

Nothing is ever put back, because each seed runs in a process of its own.
"""

# ruff: noqa: SLF001 -- the standard library has no public hooks for these

from __future__ import annotations

import _socket
import asyncio
import contextlib
import fcntl
import io
import itertools
import math
import os
import queue
import random
import select
import selectors
import signal
import socket
import struct
import sys
import threading
import time
import weakref
from collections import UserDict
from collections.abc import Callable, Iterator
from concurrent.futures import thread as executors
from functools import partial
from typing import Any, ClassVar, Final

import uvloop
from gateway_simulator.loop import _Task

from .network import Network
from .scheduler import Process, Scheduler, Thread

Replacements = Iterator[tuple[Any, str, object]]
UNIX_S: Final = 2_100_000_000
_UPTIME_S: Final = 10_000
_BUSY_TURNS: Final = 64
_real_poll: Final = select.poll


class _Simulated:
    scheduler: ClassVar[Scheduler]


class _Lock(_Simulated):
    """The standard library builds its other locks, events and queues from this."""

    def __init__(self) -> None:
        self._is_locked = False
        self._waiting: list[Thread] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_locked:
            scheduler = self.scheduler
            until_s = math.inf if timeout < 0 else scheduler.now_s + timeout
            while self._is_locked:
                if not blocking or scheduler.now_s >= until_s:
                    return False
                self._waiting.append(scheduler.current)
                scheduler.block(until_s - scheduler.now_s)
                self._waiting.remove(scheduler.current)
        self._is_locked = True
        return True

    def release(self, *_: object) -> None:
        self._is_locked = False
        for thread in self._waiting:
            self.scheduler.wake(thread)

    def locked(self) -> bool:
        return self._is_locked

    __enter__, __exit__ = acquire, release


class Poll(_Simulated):
    """`select.poll` in simulated time."""

    def __init__(self) -> None:
        self._poll = _real_poll()
        self._events: dict[int, int] = {}

    def register(self, file: Any, events: int) -> Poll:
        """Watch a file or a descriptor."""
        self._poll.register(file, events)
        self._events[file if isinstance(file, int) else file.fileno()] = events
        return self

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        """Wait for events, and return them."""
        until_s = math.inf if timeout_ms is None else self.scheduler.now_s + timeout_ms / 1000
        while not (found := self._poll.poll(0)) and self.scheduler.now_s < until_s:
            self.scheduler.block(until_s - self.scheduler.now_s, self._events.items())
        return found


class _Selector(selectors.EpollSelector, _Simulated):
    waiting: Thread | None = None
    _turns = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._turns += 1
        if timeout == 0 and self._turns < _BUSY_TURNS:
            return []
        self._turns, self.waiting = 0, self.scheduler.current
        self.waiting.is_polling = True
        self.scheduler.block(timeout, [(self.fileno(), select.POLLIN)])
        self.waiting.is_polling, self.waiting = False, None
        return super().select(0)


class _EventLoop(asyncio.SelectorEventLoop, _Simulated):
    def __init__(self) -> None:
        self._sockets, self._process, numbers = _Selector(), self.scheduler.process, itertools.count()
        super().__init__(self._sockets)
        self.set_task_factory(lambda loop, work, **options: _Task(work, next(numbers), loop=loop, **options))
        self._process.at_exit.append(self._keep_tasks)

    def run_forever(self) -> None:
        self.scheduler.loops.append(thread := self.scheduler.current)
        try:
            super().run_forever()
        finally:
            self.scheduler.loops.remove(thread)

    def _keep_tasks(self) -> None:
        """Keep the garbage collector from unwinding the tasks of a killed process."""
        self._kept = asyncio.all_tasks(self)

    def _write_to_self(self) -> None:
        if self._sockets.waiting is not None:
            self.scheduler.wake(self._sockets.waiting)

    def add_signal_handler(self, sig: int, callback: Any, *args: Any) -> None:  # type: ignore[override]
        self._process.signals[sig] = partial(self.call_soon_threadsafe, callback, *args)


class _Environment(UserDict[str, str], _Simulated):
    def __init__(self) -> None:
        pass

    @property
    def data(self) -> dict[str, str]:  # type: ignore[override]
        return self.scheduler.process.environment

    def __or__(self, other: Any) -> Any:
        return self.data | other


class _Output(io.StringIO, _Simulated):
    def write(self, text: str) -> int:
        self.scheduler.process.output += text
        return len(text)


def replacements(scheduler: Scheduler, network: Network, work_s: float) -> Replacements:
    """Yield each owner, attribute and new value. A thread's job or a sync takes about `work_s`."""
    _Simulated.scheduler = scheduler
    yield from _clocks(scheduler)
    yield from _threads(scheduler, work_s)
    yield from _sockets(scheduler, network)
    yield from _file_locks(scheduler)
    entropy, seed = random.Random(scheduler.random.random()), random.Random.seed  # noqa: S311
    random.seed(entropy.random())
    yield os, "urandom", entropy.randbytes
    yield random, "_urandom", entropy.randbytes
    yield random.Random, "seed", lambda self, given=None: seed(self, entropy.random() if given is None else given)
    yield asyncio.events, "new_event_loop", _EventLoop
    yield uvloop, "new_event_loop", _EventLoop
    yield uvloop, "run", asyncio.run


def processes(cores: int) -> Replacements:
    """Yield what separates the simulated processes from the real one."""
    yield os, "environ", _Environment()
    yield os, "getpid", lambda: 1 << 30  # no real process has it
    yield os, "sched_getaffinity", lambda _: set(range(cores))
    yield os, "cpu_count", lambda: cores
    yield os, "setpriority", lambda *_: None
    yield signal, "signal", lambda *_: None
    yield signal, "getsignal", lambda _: signal.SIG_DFL
    yield sys, "setswitchinterval", lambda _: None
    yield sys, "stdout", _Output()
    yield sys, "stderr", _Output()


def _clocks(scheduler: Scheduler) -> Replacements:
    def monotonic() -> float:
        scheduler.now_s += 1e-7  # so that nothing takes no time at all
        return _UPTIME_S + scheduler.now_s

    for name in ("monotonic", "perf_counter", "thread_time"):
        yield time, name, monotonic
    yield threading, "_time", monotonic
    yield queue, "time", monotonic
    yield time, "time", lambda: UNIX_S + monotonic()
    yield time, "time_ns", lambda: UNIX_S * 10**9 + int(monotonic() * 1e9)
    yield time, "sleep", scheduler.sleep


def _threads(scheduler: Scheduler, work_s: float) -> Replacements:
    def start(thread: Any) -> None:
        def run() -> None:
            try:
                thread.run()
            except BaseException as error:
                scheduler.process.error = error
                scheduler.end(scheduler.process, 1)
            thread.running.release()

        thread.running = _Lock()
        thread.running.acquire()
        scheduler.start(scheduler.process, run)

    def join(thread: Any, timeout: float | None = None) -> None:
        if thread.running.acquire(timeout=-1 if timeout is None else timeout):
            thread.running.release()

    def slow(call: Callable[..., None]) -> Callable[..., None]:
        def delayed(*arguments: Any) -> None:
            if scheduler.random.random() < 0.3:
                scheduler.sleep(scheduler.random.expovariate(0.3 / work_s))
            call(*arguments)

        return delayed

    yield threading, "Lock", _Lock
    yield threading, "_allocate_lock", _Lock
    yield threading, "_CRLock", None
    yield threading.Thread, "start", start
    yield threading.Thread, "join", join
    yield threading.Thread, "is_alive", lambda thread: hasattr(thread, "running") and thread.running.locked()
    yield queue, "SimpleQueue", vars(queue)["_PySimpleQueue"]
    yield executors._WorkItem, "run", slow(executors._WorkItem.run)
    yield os, "fsync", slow(os.fsync)


def _sockets(scheduler: Scheduler, network: Network) -> Replacements:
    real, initialise = _socket.socket, socket.socket.__init__
    owned: weakref.WeakKeyDictionary[Process, weakref.WeakKeyDictionary[socket.socket, None]]
    owned = weakref.WeakKeyDictionary()

    def close_all(sockets: weakref.WeakKeyDictionary[socket.socket, None]) -> None:
        for each in list(sockets):
            with contextlib.suppress(OSError):
                if each.type == socket.SOCK_STREAM:  # the ranks of a node share their queue, which is of another type
                    each.shutdown(socket.SHUT_RDWR)
            real.close(each)

    def create(self: socket.socket, family: int = -1, type: int = -1, proto: int = -1, fileno: Any = None) -> None:  # noqa: A002
        del family, proto
        initialise(self, socket.AF_UNIX, type, 0, fileno)
        if (process := scheduler.process) not in owned:
            process.at_exit.append(partial(close_all, owned.setdefault(process, weakref.WeakKeyDictionary())))
        owned[process][self] = None

    def accept(self: Any) -> Any:
        if names := network.names(self.fileno()):
            return network.accept(self.fileno(), names[0]), None
        return vars(real)["_accept"](self)

    def set_option(self: Any, level: int, option: int, value: Any) -> None:
        if (level, option) == (socket.SOL_SOCKET, socket.SO_SNDBUF):
            real.setsockopt(self, level, option, value)
        elif (level, option) == (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT):
            network.set_timeout(self.fileno(), value / 1000)
        elif (level, option) == (socket.IPPROTO_TCP, socket.TCP_MAXSEG):
            network.set_segment(self.fileno(), value)
        elif (level, option, value) == (socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)):
            network.reset_on_close(self.fileno())

    methods: dict[str, Callable[..., object]] = {
        "__init__": create,
        "bind": lambda self, to: network.bind(self.fileno(), to[1]) if type(to) is tuple else real.bind(self, to),
        "listen": lambda self, *backlog: None if network.names(self.fileno()) else real.listen(self, *backlog),
        "connect": lambda self, to: network.connect(self.fileno(), to) if type(to) is tuple else real.connect(self, to),
        "getsockname": lambda self: names[0] if (names := network.names(self.fileno())) else real.getsockname(self),
        "getpeername": lambda self: names[1] if (names := network.names(self.fileno())) else real.getpeername(self),
        "_accept": accept,
        "setsockopt": set_option,
        "sendall": _send_all,
        **{name: _receiving(getattr(real, name)) for name in ("recv", "recv_into", "recvmsg", "recvmsg_into")},
    }
    yield from ((socket.socket, name, method) for name, method in methods.items())
    yield socket, "getaddrinfo", lambda host, port, *_, **__: [(socket.AF_INET, 1, 6, "", (host, port))]
    yield socket, "gethostname", lambda: scheduler.process.host.name
    yield select, "poll", Poll
    yield selectors, "DefaultSelector", _Selector


def _wait(connection: socket.socket, events: int) -> None:
    timeout_s = connection.gettimeout()
    if timeout_s != 0 and not Poll().register(connection, events).poll(timeout_s and timeout_s * 1000):
        raise TimeoutError("timed out")


def _receiving(call: Callable[..., object]) -> Callable[..., object]:
    def receive(connection: socket.socket, *arguments: object) -> object:
        _wait(connection, select.POLLIN)
        return call(connection, *arguments)

    return receive


def _send_all(connection: socket.socket, data: bytes) -> None:
    while data:
        _wait(connection, select.POLLOUT)
        data = data[connection.send(data, socket.MSG_DONTWAIT) :]


def _file_locks(scheduler: Scheduler) -> Replacements:
    flock = fcntl.flock
    holders: dict[int, Process] = {}

    def release(process: Process) -> None:
        for descriptor in [each for each, holder in holders.items() if holder is process]:
            del holders[descriptor]
            with contextlib.suppress(OSError):
                flock(descriptor, fcntl.LOCK_UN)

    def lock(file: Any, kind: int) -> None:
        while True:
            try:
                flock(file, kind | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if kind & fcntl.LOCK_NB:
                    raise
                scheduler.sleep(0.01)
        if (process := scheduler.process) not in holders.values():
            process.at_exit.append(partial(release, process))
        holders[file if isinstance(file, int) else file.fileno()] = process

    yield fcntl, "flock", lock
