"""Keep SGLang's watchdog from mistaking a pause or a long update for a hung forward pass.

The watchdog kills the engine if requests are running and no batch has run for --watchdog-timeout. A paused scheduler
feeds it from its own loop, so one that hangs is killed as before. During a long command, a thread feeds it for a
limited time. Ranks that are done wait for the others, so the threads share a counter in torch.distributed's store.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

TIMEOUTS: Final = 12
STARTS: Final = 4
"""A command's time limit as a multiple of the engine's start time.

The limit is at least `TIMEOUTS` watchdog timeouts.
"""
_KEY: Final = "patchswarm/working"
_IMPORTED_S: Final = time.monotonic()


class Feeder:
    """Feeds one rank's watchdog while any rank works on a command."""

    def __init__(self, feed: Callable[[], None], store: Any, timeout_s: float, start_s: float) -> None:
        self._feed, self._store = feed, store
        self._limit_s = max(TIMEOUTS * timeout_s, STARTS * start_s)
        self._until_s = 0.0
        self._count = 0

    @contextlib.contextmanager
    def working(self) -> Iterator[None]:
        """Mark a long command. A nested block does not extend its time."""
        outer_s = self._until_s
        self._until_s = outer_s or time.monotonic() + self._limit_s
        try:
            yield
        finally:
            self._until_s = outer_s
            self._feed()

    def tick(self) -> None:
        """Tell the other ranks if this one is working, and feed the watchdog if any has done so since the last tick."""
        count = self._store.add(_KEY, int(time.monotonic() < self._until_s))
        if count != self._count:
            self._count = count
            self._feed()

    def run(self, interval_s: float) -> None:
        """Tick until the store closes with the engine."""
        with contextlib.suppress(RuntimeError):
            while True:
                time.sleep(interval_s)
                self.tick()


def note_iteration(scheduler: Any) -> None:
    """Feed the watchdog of a paused scheduler. Called in each iteration of its loop."""
    if not hasattr(scheduler, "patchswarm_start_s"):
        scheduler.patchswarm_start_s = time.monotonic() - _IMPORTED_S
    with contextlib.suppress(AttributeError):  # another release of SGLang needs a long --watchdog-timeout
        if scheduler.pause_state.paused:
            scheduler.feed_watchdog()


def watch(scheduler: Any) -> None:
    """Start this rank's thread, unless it runs already. An engine without a gateway needs no thread."""
    if hasattr(scheduler, "feed_watchdog") and not hasattr(scheduler, "patchswarm_feeder"):
        from torch.distributed.distributed_c10d import _get_default_store

        timeout_s = scheduler.watchdog.watchdog_timeout
        feeder = Feeder(scheduler.feed_watchdog, _get_default_store(), timeout_s, scheduler.patchswarm_start_s)
        threading.Thread(target=feeder.run, args=(timeout_s / 10,), name="patchswarm-watchdog", daemon=True).start()
        scheduler.patchswarm_feeder = feeder


def extended(scheduler: Any) -> contextlib.AbstractContextManager[None]:
    """Return the context of a long command."""
    feeder: Feeder | None = vars(scheduler).get("patchswarm_feeder")
    return feeder.working() if feeder else contextlib.nullcontext()
