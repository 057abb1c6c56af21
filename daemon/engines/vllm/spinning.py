"""Keep the gateway's commands from making an idle worker spin.

After each message, a vLLM worker busy-waits for a second, because the next step usually follows (`SpinCondition` in
`shm_broadcast`). One poll per second would therefore cost a core per rank. vLLM's own messages still cause the full
busy-wait.

The spinning also hides that ZeroMQ drops a notification which closely follows another. A sleeping worker would find
that message only after five seconds. So after a command, it sleeps for 1 ms, and then for twice as long each time.
"""

from __future__ import annotations

import contextlib
import time
from contextvars import ContextVar
from typing import Any

_last_read: ContextVar[tuple[Any, float]] = ContextVar("last_read")
"""The `SpinCondition` of the queue that this thread read last, and the time of its previous read."""
_is_timed: ContextVar[bool] = ContextVar("is_timed", default=False)
"""Whether this release's sleeps can be shortened. If not, a dropped notification could stall it, so it must spin."""


def extend_queues() -> None:
    """Prepare vLLM's queues for `sleep_afterwards`. Safe to call again."""
    from vllm.distributed.device_communicators.shm_broadcast import SpinCondition

    own_record_read, own_wait = SpinCondition.record_read, SpinCondition.wait

    def record_read(condition: Any, *args: Any, **kwargs: Any) -> Any:
        with contextlib.suppress(AttributeError):  # another release then spins as it does without the plugin
            _last_read.set((condition, condition.last_read))
        return own_record_read(condition, *args, **kwargs)

    def wait(condition: Any, *args: Any, **kwargs: Any) -> Any:
        _is_timed.set(is_timed := isinstance(kwargs.get("timeout_ms"), int))
        if is_timed and (command_s := getattr(condition, "patchswarm_command_s", None)):
            kwargs["timeout_ms"] = min(kwargs["timeout_ms"], 1 + int(1000 * (time.monotonic() - command_s)))
        return own_wait(condition, *args, **kwargs)

    if own_wait.__module__ != __name__:
        SpinCondition.record_read, SpinCondition.wait = record_read, wait


def sleep_afterwards() -> None:
    """Cancel the busy-wait that the current message has started. A worker inside the engine's core has no queue."""
    if _is_timed.get() and (last_read := _last_read.get(None)):
        condition, before_s = last_read
        with contextlib.suppress(AttributeError):  # it would cost another release the whole plugin
            condition.patchswarm_command_s = time.monotonic()
            condition.last_read = before_s
