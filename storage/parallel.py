"""Run a function over many items in threads, without creating a future for each item."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import TypeVar

T = TypeVar("T")
R = TypeVar("R")


def for_each(work: Callable[[T], object], items: Iterable[T], threads: int) -> None:
    """Call `work` on every item, in up to `threads` threads including the caller's.

    Items are drawn lazily. After a failure no more are drawn, and it is raised once all threads have stopped.
    """
    source, lock, failed = iter(items), threading.Lock(), threading.Event()

    def drain(drawn: list[T]) -> None:
        try:
            while drawn and not failed.is_set():
                work(drawn[0])
                with lock:
                    drawn = list(islice(source, 1))
        except BaseException:
            failed.set()
            raise

    firsts = list(islice(source, threads))
    if threads > 0 and len(firsts) < 2:
        drain(firsts)
        return
    with ThreadPoolExecutor(threads, thread_name_prefix="apply") as pool:
        others = [pool.submit(drain, [first]) for first in firsts[1:]]
        drain(firsts[:1])
        for other in others:
            other.result()


def in_threads(work: Callable[[T], R], items: Sequence[T], threads: int) -> list[R]:
    """Do what `for_each` does, and return the results in the order of the items."""
    results: dict[int, R] = {}
    for_each(lambda number: results.setdefault(number, work(items[number])), range(len(items)), threads)
    return [results[number] for number in range(len(items))]
