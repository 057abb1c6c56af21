"""Handle SIGTERM and SIGINT alike in every command: the first asks it to stop in order, the second stops it at once."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Final, NoReturn, TypeVar

from ..errors import Exit

if TYPE_CHECKING:
    from asyncio import Event

T = TypeVar("T")

SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_CLEAN_UP_S: Final = 3.0


def on_stop(first: Callable[[], object], second: Callable[[], object] | None = None) -> None:
    """Call `first` on the running loop at the first signal.

    The second signal ends the process. With `second`, that is called on the loop, and has 3 s to end it.
    """
    import asyncio  # not at the top, which every command pays for

    loop = asyncio.get_running_loop()
    told = False

    def hurry(*_: object) -> None:
        assert second is not None
        exit_at_next_signal()
        timer = threading.Timer(_CLEAN_UP_S, _exit)
        timer.daemon = True
        timer.start()
        loop.call_soon_threadsafe(second)

    def stop() -> None:
        nonlocal told
        if not told:
            told = True
            for number in SIGNALS:  # not through the loop, which may be what hangs
                signal.signal(number, hurry if second else _exit)
            first()

    for number in SIGNALS:
        loop.add_signal_handler(number, stop)


async def serve_until_stopped(serve: Callable[[Event], Awaitable[None]]) -> None:
    """Run `serve` with an event that the first signal sets. The second signal cancels it."""
    import asyncio

    stop = asyncio.Event()
    serving = asyncio.ensure_future(serve(stop))
    on_stop(stop.set, serving.cancel)
    try:
        await serving
    except asyncio.CancelledError:
        if not stop.is_set():
            raise


def exit_at_next_signal() -> None:
    """Make the next signal end the process without any clean-up."""
    for number in SIGNALS:
        signal.signal(number, _exit)


@contextlib.contextmanager
def unwinding() -> Iterator[None]:
    """Raise KeyboardInterrupt in the block at the first signal, so that it removes partial files and ends its leases.

    After SIGTERM, the process then dies of that signal, as its parent expects. An ignored signal stays ignored.
    """
    received = 0

    def interrupt(number: int, _frame: object) -> None:
        nonlocal received
        received = number
        exit_at_next_signal()
        raise KeyboardInterrupt

    is_main = threading.current_thread() is threading.main_thread()
    before = {each: signal.getsignal(each) or signal.SIG_DFL for each in SIGNALS if is_main}
    for number, handler in before.items():
        if handler is not signal.SIG_IGN:
            signal.signal(number, interrupt)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        if received == signal.SIGTERM:
            signal.raise_signal(signal.SIGTERM)


async def with_deferred_signals(work: Awaitable[T]) -> T:
    """Await `work`, and run the signal handlers between the loop's callbacks, which an exception would break."""
    import asyncio

    loop, is_main = asyncio.get_running_loop(), threading.current_thread() is threading.main_thread()
    before = {int(each): handler for each in SIGNALS if is_main and callable(handler := signal.getsignal(each))}

    def defer(number: int, _frame: object) -> None:
        signal.signal(number, before[number])  # the loop may hang
        loop.call_soon_threadsafe(before[number], number, None)

    for number in before:
        signal.signal(number, defer)
    try:
        return await work
    finally:
        for number, handler in before.items():
            if signal.getsignal(number) is defer:
                signal.signal(number, handler)


def _exit(*_: object) -> NoReturn:
    os._exit(Exit.INTERRUPTED)
