"""How tests wait. PATCHSWARM_TEST_TIME_FACTOR stretches every real wait, for a slow or busy machine."""

import asyncio
import contextlib
import inspect
import os
import time

MS = 0.001 * float(os.environ.get("PATCHSWARM_TEST_TIME_FACTOR", "1"))
"""The unit, in seconds, of every real sleep and of every time limit that a test shortens."""
PATIENCE_S = 120_000 * MS
"""The limit for what must happen. Only a failing test waits this long."""


def _pauses(condition, within_s):
    """Yield growing pauses, so that a long wait leaves the CPU to the daemons. Raises TimeoutError."""
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < within_s:
        yield min(0.005 + waited_s / 20, 0.1)
    yield 0  # this process may have stalled since it last looked
    raise TimeoutError(f"{condition} was still false after {within_s:g} s")


async def until(condition, within_s=PATIENCE_S):
    """Return the first true result of `condition()`, which may be async. It can miss a state that does not last."""
    pauses = _pauses(condition, within_s)
    while not (found := await result if inspect.iscoroutine(result := condition()) else result):  # noqa: ASYNC110
        await asyncio.sleep(next(pauses))
    return found


def wait_until(condition, within_s=PATIENCE_S):
    """Do as `until`, outside an event loop."""
    pauses = _pauses(condition, within_s)
    while not (found := condition()):
        time.sleep(next(pauses))
    return found


@contextlib.contextmanager
def takes(least_s, most_s=None):
    """Assert how many simulated seconds the block takes."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    yield
    took_s = loop.time() - began_s
    assert least_s - 0.01 <= took_s <= (most_s or least_s) + 0.01, f"it took {took_s:.2f} s"
