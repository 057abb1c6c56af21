"""Compile kernels in child processes, which store them in the kernel cache.

numba compiles under one lock and mostly under the GIL, so within a process it uses one core and stalls every thread.
A child gets one request at a time on its standard input and answers on its standard output, both as pickles. It never
runs a kernel, so it can compile for another CPU.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import math
import os
import pickle
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from ...storage.cgroup import cpu_quota, memory_limit_bytes
from ...storage.limits import affordable_threads

_PROCESS_BYTES: Final = 400 << 20
"""The memory that a child may reach."""
_MOST_PROCESSES: Final = 16
"""The most children. With more, the slowest kernel alone would decide the time."""
_PR_SET_PDEATHSIG: Final = 1


class CompilerError(Exception):
    """A child could not be started, has ended, or could not compile or store a kernel."""


class Variant(NamedTuple):
    """A kernel with one tuple of argument types."""

    kernel: Any
    signature: tuple[Any, ...]

    @property
    def name(self) -> str:
        """The kernel's module and name."""
        return f"{self.kernel.__module__}.{self.kernel.__name__}"

    @property
    def cache(self) -> Any:
        """The kernel's `KernelCache`."""
        return self.kernel._cache  # noqa: SLF001

    def is_compiled(self) -> bool:
        """Return whether this process has the variant or can load it."""
        from numba.core.compiler_lock import global_compiler_lock

        if self.signature in self.kernel.overloads:
            return True
        with global_compiler_lock:  # unpickling registers numba's types, which is not thread-safe
            return self.cache.find(self.signature, self.kernel.targetctx) is not None

    def load(self) -> Any:
        """Load the variant, or else compile it in this process. Returns its entry point."""
        return type(self.kernel).compile(self.kernel, self.signature)


def all_variants() -> list[Variant]:
    """Return every variant that a daemon's work may call."""
    from ...protocol.codec import signatures
    from ...protocol.sharding import blake3_tree
    from ...storage import file_hashing
    from ...storage.patch import job, snapshot
    from ...storage.shares import intake
    from ...storage.slots import direct, settled

    modules = signatures, job, snapshot, direct, settled, file_hashing, blake3_tree, intake
    return [Variant(*pair) for module in modules for pair in module.signatures()]


class Budget(NamedTuple):
    """The cores and memory that the compiler processes may use."""

    cores: int
    quota: float | None
    """The cgroup's CPU quota in cores, if it is below `cores`."""
    memory_bytes: int

    @classmethod
    def of_this_process(cls) -> Self:
        """Return the budget that this process's affinity and limits allow. It leaves half of the memory alone."""
        cores, quota = min(len(os.sched_getaffinity(0)), affordable_threads()), cpu_quota()
        physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        memory = min(physical, memory_limit_bytes() or physical)
        return cls(cores, quota if quota is not None and quota < cores else None, memory // 2)

    @property
    def affordable(self) -> int:
        """The number of children that may exist at once, which may be 0."""
        return min(self.memory_bytes // _PROCESS_BYTES, _MOST_PROCESSES)

    @property
    def processes(self) -> int:
        """The number of children that can work at once, and at least 1."""
        return max(1, min(math.ceil(self.quota or self.cores), self.affordable))


class Compiler:
    """One child. It dies with the thread that made it, which must `close` it. Others may only `signal` it.

    With `idle`, it gets only the CPU time that nothing else wants. Raises CompilerError if it cannot be started.
    """

    def __init__(self, *, idle: bool = False, environment: Mapping[str, str] | None = None) -> None:
        self.is_ready = False
        """The child has arranged to die with its parent, so it is safe to stop it."""
        own = {"PYTHONPATH": os.pathsep.join(sys.path), "OPENBLAS_NUM_THREADS": "1"}
        try:
            self._child = subprocess.Popen(  # noqa: S603
                [sys.executable, "-P", "-c", f"from {__name__} import _serve; _serve()"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env={**os.environ, **own, **(environment or {})},
            )
        except OSError as error:
            raise CompilerError(f"cannot start the compiler process: {error}") from None
        self.pid = self._child.pid
        # A sandbox may forbid each of these.
        with contextlib.suppress(OSError):
            Path(f"/proc/{self.pid}/oom_score_adj").write_text("1000")
        if idle:
            with contextlib.suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, self.pid, 19)
            with contextlib.suppress(OSError):
                os.sched_setscheduler(self.pid, os.SCHED_IDLE, os.sched_param(0))

    def compile(self, variant: Variant) -> _Answer:
        """Have a variant compiled, unless it is stored. Raises CompilerError, after which the child is of no use."""
        requests, answers = self._child.stdin, self._child.stdout
        assert requests is not None
        assert answers is not None
        try:
            self.is_ready = self.is_ready or pickle.load(answers)  # noqa: S301 - our own child
            requests.write(pickle.dumps((variant.name, variant.signature)))
            requests.flush()
            answer: _Answer | str = pickle.load(answers)  # noqa: S301
        except (OSError, EOFError, pickle.UnpicklingError):
            self._child.kill()
            code = self._child.wait()
            how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            raise CompilerError(f"the compiler process {how}") from None
        if isinstance(answer, str):
            raise CompilerError(answer)
        return answer

    def signal(self, number: signal.Signals) -> None:
        """Send the child a signal, unless it has ended."""
        self._child.send_signal(number)

    def close(self) -> None:
        """Kill the child and wait for it. It writes each file atomically, so it leaves no damaged one."""
        self._child.kill()
        with contextlib.suppress(OSError), self._child:  # a request may be left in the closed pipe
            pass
        self._child.wait()


class Batch:
    """The children and the progress of one `store_all`, which other threads may watch and cancel."""

    def __init__(self) -> None:
        self.total = 0
        self.done: list[Variant] = []
        self._lock = threading.Lock()
        self._compilers: list[Compiler] = []
        self._is_cancelled = False

    @contextlib.contextmanager
    def compiler(self, environment: Mapping[str, str] | None) -> Iterator[Compiler]:
        """Run a child for the block. Raises CompilerError."""
        with self._lock:
            if self._is_cancelled:
                raise CompilerError("cancelled")
            self._compilers.append(compiler := Compiler(environment=environment))
        with contextlib.closing(compiler):
            yield compiler

    def cancel(self) -> None:
        """Kill the children and start no more, so that `store_all` raises CompilerError unless it has finished."""
        with self._lock:
            self._is_cancelled = True
            for compiler in self._compilers:
                compiler.signal(signal.SIGKILL)


def store_all(
    variants: Sequence[Variant],
    *,
    processes: int = 0,
    environment: Mapping[str, str] | None = None,
    batch: Batch | None = None,
) -> str:
    """Compile variants into the cache on disk, by default on all cores, and return a summary.

    `environment` may name another target for the children. Raises CompilerError.
    """
    waiting = [each for each in reversed(variants) if environment or not each.is_compiled()]
    folders: list[str] = []
    batch = batch or Batch()
    batch.total = len(waiting)

    def work() -> None:
        with batch.compiler(environment) as compiler:
            try:
                while variant := _pop(waiting):
                    answer = compiler.compile(variant)
                    if answer.unsaved:
                        raise CompilerError("the kernel cache is read-only or full")
                    if answer.folder:
                        folders.append(answer.folder)
                    batch.done.append(variant)
            finally:
                waiting.clear()  # after a failure the others stop too

    count = min(processes or Budget.of_this_process().processes, len(waiting))
    with ThreadPoolExecutor(count or 1) as pool:
        try:
            for worker in [pool.submit(work) for _ in range(count)]:
                worker.result()
        finally:
            batch.cancel()
    return f"compiled into {os.path.commonpath(folders)}" if folders else "already compiled"


def _pop(waiting: list[Variant]) -> Variant | None:
    try:
        return waiting.pop()
    except IndexError:
        return None


class _Answer(NamedTuple):
    folder: str | None
    """Where the child has written the variant. None if it was stored already, or could not be."""
    unsaved: dict[str, bytes]
    """The child's `KernelCache.unsaved` for this kernel."""


def _serve() -> None:
    """Answer requests until the input ends. This is the child's main function."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a terminal sends it to the parent too
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, *map(ctypes.c_ulong, (signal.SIGKILL, 0, 0, 0)))
    gc.set_threshold(50_000)  # the compiler makes many small objects
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # numba's debugging options print
    answer: object = True  # writing this fails if the parent has died before `prctl`
    while True:
        answers.write(pickle.dumps(answer))
        answers.flush()
        try:
            answer = _compile(*pickle.load(sys.stdin.buffer))  # noqa: S301 - from the parent
        except EOFError:
            return
        except Exception as error:  # the parent reports it
            answer = f"{type(error).__name__}: {str(error).strip().partition(os.linesep)[0]}"


def _compile(name: str, signature: tuple[Any, ...]) -> _Answer:
    module, _, attribute = name.rpartition(".")
    variant = Variant(getattr(importlib.import_module(module), attribute), signature)
    if variant.is_compiled():
        return _Answer(None, variant.cache.unsaved)
    variant.load()
    return _Answer(variant.cache.cache_path, variant.cache.unsaved)
