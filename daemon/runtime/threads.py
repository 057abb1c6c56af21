"""Run blocking work in threads: small frequent jobs, jobs that outlast cancellation, and paced background jobs."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import math
import socket
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, ParamSpec, TypeVar
from weakref import WeakSet

from ...storage.activity import expected_wait
from ...storage.limits import waiting_threads

P = ParamSpec("P")

T = TypeVar("T")


class Workers:
    """A thread pool for small, frequent jobs, with half the hand-off cost of an executor."""

    def __init__(self, count: int, name: str) -> None:
        self._closed = False
        self._orders: SimpleQueue[tuple[Callable[[], Any], asyncio.Future[Any]] | None] = SimpleQueue()
        self._open: set[int] = set()  # the IDs of the jobs that are queued or running
        self._name = name
        self._threads: list[threading.Thread] = []
        for _ in range(count):
            self._start()
        _RUNNING.add(self)

    def do(self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Have `work` done by the next free thread, unless the future is cancelled before. Raises RuntimeError."""
        if self._closed:
            raise RuntimeError("the thread pool is closed")
        return self._order(work, asyncio.get_running_loop().create_future())

    def _order(self, work: Callable[[], T], done: asyncio.Future[T]) -> asyncio.Future[T]:
        self._open.add(id(done))
        self._orders.put((work, done))
        return done

    def close(self) -> None:
        """Tell the threads to end after their queued jobs, without waiting for them."""
        if not self._closed:
            self._closed = True
            for _ in self._threads:
                self._orders.put(None)

    def join(self) -> None:
        """Close, and wait until the threads have ended."""
        self.close()
        for thread in self._threads:
            thread.join()

    def _start(self) -> None:
        thread = threading.Thread(target=self._work, name=f"{self._name}-{len(self._threads)}", daemon=True)
        thread.start()
        self._threads.append(thread)

    def _work(self) -> None:
        while self._serve(self._orders.get()):
            pass

    def _serve(self, order: tuple[Callable[[], Any], asyncio.Future[Any]] | None) -> bool:
        """Run one job without keeping a reference to it. Return False for None, which tells the thread to exit."""
        if order is None:
            return False
        work, done = order
        if done.cancelled():
            self._open.discard(id(done))
            return True
        try:
            result = work()
        except BaseException as error:
            self._open.discard(id(done))
            hand_over(done.get_loop(), partial(_fail, done), error)
        else:
            self._open.discard(id(done))
            hand_over(done.get_loop(), partial(_succeed, done), result)
        return True


class _Uncancellable(asyncio.Future[T]):
    """A task that awaits this gets its cancellation only once the result is there."""

    def cancel(self, msg: object = None) -> bool:  # noqa: ARG002
        return False


class LazyWorkers(Workers):
    """Up to `count` workers, which start only when all others are busy. Use them from one event loop."""

    def __init__(self, count: int, name: str) -> None:
        super().__init__(0, name)
        self.count = count

    def has_free(self) -> bool:
        """Return whether a job would begin at once. This starts a thread if that is needed and possible."""
        if self._closed:
            return False
        if len(self._open) >= len(self._threads) < self.count:
            with contextlib.suppress(RuntimeError):  # the process is at its limit
                self._start()
        return len(self._open) < len(self._threads)

    def do(self, work: Callable[[], T]) -> asyncio.Future[T]:
        """The same as for `Workers`."""
        if not (self.has_free() or self._threads or self._closed):
            self._start()  # raises the reason
        return super().do(work)

    def begin(self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Run `work` in the thread that `has_free` found. Neither the work nor a wait for it can be cancelled."""
        return self._order(work, _Uncancellable())


class Reserved:
    """Threads reserved for requests that an engine waits on.

    The event loop's default pool is small, and a rebuild or verification can occupy one of its threads for minutes.
    """

    def __init__(self, name: str) -> None:
        self._pool = ThreadPoolExecutor(waiting_threads(), name)

    def do(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
        """Call `work` in a reserved thread."""
        return asyncio.wrap_future(self._pool.submit(work, *args, **kwargs))


_RUNNING: Final[WeakSet[Workers]] = WeakSet()


@atexit.register
def _join_all() -> None:
    """Wait for all pools to finish their jobs, because the interpreter's exit would stop their threads mid-job."""
    for workers in list(_RUNNING):
        workers.join()


def _succeed(done: asyncio.Future[T], result: T) -> None:
    if not done.cancelled():
        done.set_result(result)


def _fail(done: asyncio.Future[T], error: BaseException) -> None:
    if not done.cancelled():
        done.set_exception(error)


async def finish(work: Awaitable[T], hurry: Callable[[], object] = lambda: None) -> T:
    """Await `work` to completion even if the caller is cancelled, so that nothing is left half-built.

    A cancellation calls `hurry`, which may end the work early. It is raised afterwards, whatever the work's outcome.
    """
    task = asyncio.ensure_future(work)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            hurry()
            cancelled = error
    if cancelled is not None:
        if not task.cancelled():
            task.exception()  # nobody else will look at it
        raise cancelled
    return task.result()


async def shielded(future: asyncio.Future[T]) -> T:
    """Await `future`, which goes on if the caller is cancelled. The caller must then look at its outcome.

    On Python 3.14, `asyncio.shield` logs such a future's error with a traceback, even if the caller handles it.
    """
    if not future.done():
        await asyncio.wait([future])
    return future.result()


async def first(*works: Awaitable[T]) -> T:
    """Return the result of the work that ends first, after the others have been cancelled."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return next(task for task in tasks if task in done).result()


async def within(timeout_s: float | None, work: Awaitable[T]) -> T | None:
    """Return the result of `work`, or cancel it and return None after this long. None and infinity mean no limit."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
            return await work
    return None


async def readable(connection: socket.socket) -> None:
    """Wait until a socket has data, a connection to accept, or an error."""
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(connection, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(connection)


async def cancellable(work: Awaitable[T]) -> T:
    """Await `work`. A cancellation stops it, and is passed on even if it fails while stopping.

    A task group raises its tasks' errors instead of a cancellation, so a loop that survives errors would never end.
    """
    task = asyncio.ensure_future(work)
    return await finish(task, task.cancel)


async def together(works: Iterable[Coroutine[Any, Any, object]]) -> None:
    """Await coroutines together; the first failure ends the others and is raised as it is."""

    async def run() -> None:
        async with asyncio.TaskGroup() as tasks:
            for work in works:
                tasks.create_task(work)

    with ungrouped():
        await cancellable(run())


@contextlib.contextmanager
def ungrouped() -> Iterator[None]:
    """Raise the first error of a task group by itself, also from nested groups."""
    try:
        yield
    except BaseExceptionGroup as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from None


async def owned(work: Callable[[], T], give_back: Callable[[T], object]) -> T:
    """Run `work` to completion in a thread. If the caller is cancelled, pass the result to `give_back` to free it."""
    working = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await finish(working)
    except asyncio.CancelledError:
        if not working.cancelled() and working.exception() is None:
            with contextlib.suppress(Exception):  # the cancellation is what counts now
                await finish(asyncio.to_thread(give_back, working.result()))
        raise


@contextlib.asynccontextmanager
async def entered(context: contextlib.AbstractContextManager[T]) -> AsyncIterator[T]:
    """Enter and leave a blocking context in threads. It does not see the body's errors."""
    leave = partial(context.__exit__, None, None, None)
    value = await owned(context.__enter__, lambda _: leave())
    try:
        yield value
    finally:
        await finish(asyncio.to_thread(leave))


def hand_over(loop: asyncio.AbstractEventLoop, take: Callable[[T], None], value: T) -> None:
    """Call `take(value)` on the event loop, from a thread; dropped once the loop is closed."""
    try:  # noqa: SIM105 -- `suppress` would be three more calls in every job
        loop.call_soon_threadsafe(take, value)
    except RuntimeError:
        pass


class Pace:
    """Limits work to a `share` of the time, by sleeping after each piece. Calls return False after `stop`.

    `done` is called with each piece's size in bytes, in the working thread.
    """

    def __init__(self, share: float, done: Callable[[int], object] | None = None) -> None:
        self._rest = 1.0 / max(share, 0.001) - 1.0
        self._done = done
        self._stop = threading.Event()
        self._began_s = time.monotonic()

    def __call__(self, size_bytes: int) -> bool:
        """Report a finished piece, sleep to keep the pace, and return whether to continue."""
        if self._done is not None:
            self._done(size_bytes)
        # Time is what is shared: of the disk, and of the cores that hash.
        with expected_wait():
            if self._stop.wait((time.monotonic() - self._began_s) * self._rest):
                return False
        self._began_s = time.monotonic()
        return True

    def stop(self) -> None:
        """End the work after its current piece."""
        self._stop.set()


async def in_thread(work: Callable[[Pace], T], share: float, done: Callable[[int], object] | None = None) -> T:
    """Run `work(pace)` in a thread. A cancellation stops it and waits for its end."""
    pace = Pace(share, done)
    return await finish(asyncio.to_thread(work, pace), pace.stop)
