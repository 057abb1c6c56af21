"""Log when a long phase begins, and repeat that it is still going, so that a slow process does not look hung."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final

REMIND_S: Final = 15.0
_MAX_REMIND_S: Final = 300.0
USUALLY_BRIEF_S: Final = 5.0
"""The `quiet_s` for a phase that comes with every version, and is only worth a line when it is slow."""


def next_reminder_s(elapsed_s: float) -> float:
    """Return the time until the next line. It grows with the phase, so that a wait of days does not fill the log."""
    return min(max(REMIND_S, elapsed_s / 10), _MAX_REMIND_S)


class PhaseLog:
    """Logs one phase at a time through `log`, such as a logger's `info`. It needs a running event loop."""

    def __init__(self, log: Callable[..., object]) -> None:
        self._log = log
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, doing: str, *, quiet_s: float = 0.0, **fields: object) -> None:
        """End the last phase, and log the next once it has lasted `quiet_s`. `doing` must read well after "still"."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()

        def report(event: str, **more: object) -> None:
            self._log(event, **fields, **more)
            self._timer = loop.call_later(next_reminder_s(loop.time() - began_s), remind)

        def remind() -> None:
            report(f"still {doing}", elapsed_s=round(loop.time() - began_s))

        self.end()
        if quiet_s:
            self._timer = loop.call_later(quiet_s, report, doing)
        else:
            report(doing)

    def end(self) -> None:
        """Stop the reminders."""
        if self._timer is not None:
            self._timer.cancel()


@contextlib.contextmanager
def phase(log: Callable[..., object], doing: str, *, quiet_s: float = 0.0, **fields: object) -> Iterator[None]:
    """Log the block as one phase. See `PhaseLog.begin`."""
    phases = PhaseLog(log)
    phases.begin(doing, quiet_s=quiet_s, **fields)
    try:
        yield
    finally:
        phases.end()
