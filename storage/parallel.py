"""Run a function over many items in threads, without creating a future for each item."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import TypeVar

from .activity import TrackedPool

T = TypeVar("T")
R = TypeVar("R")


def for_each(work: Callable[[T], object], items: Iterable[T], threads: int) -> None:
    """Call `work` on every item, in up to `threads` threads including the caller's.

    Items are drawn lazily. After a failure no more are drawn, and it is raised once all threads have stopped.
    If one thread's error only follows from another's, the original error is raised.
    """
    source, lock, failed = iter(items), threading.Lock(), threading.Event()

    errors: list[BaseException] = []

    def drain(drawn: list[T]) -> None:
        try:
            while drawn and not failed.is_set():
                work(drawn[0])
                with lock:
                    drawn = list(islice(source, 1))
        except BaseException as error:
            failed.set()
            errors.append(error)

    firsts = list(islice(source, threads))
    if threads > 0 and len(firsts) < 2:
        drain(firsts)
    else:
        with TrackedPool(threads, thread_name_prefix="apply") as pool:
            for first in firsts[1:]:
                pool.submit(drain, [first])
            drain(firsts[:1])
    if errors:
        try:
            raise min(errors, key=lambda error: (isinstance(error, Exception), error.__cause__ in errors))
        finally:
            errors.clear()  # or the traceback would keep the work's buffers alive in a cycle


def in_threads(work: Callable[[T], R], items: Sequence[T], threads: int) -> list[R]:
    """Like `for_each`, but return the results in the order of the items."""
    results: dict[int, R] = {}
    for_each(lambda number: results.setdefault(number, work(items[number])), range(len(items)), threads)
    return [results[number] for number in range(len(items))]
