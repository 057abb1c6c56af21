"""Bring the replies of SGLang's later pipeline stages to the first, which alone answers requests.

A stage forwards a request only after it has run it, and the next stage may be waiting for its activations. A stage that
waited for another's reply would therefore deadlock. Instead, later stages leave their replies in torch.distributed's
key-value store, and the first one looks for them in each iteration of its loop.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from ..plugin_protocol import Reply

PATIENCE_S: Final = 30.0
"""How long the first stage waits for a reply. Time in which a later stage blocks its loop does not count."""
_ITERATION_S: Final = 0.1


@dataclass
class _Waiting:
    keys: list[str]
    replies: list[Reply]
    answer: Callable[[list[Reply]], None]
    waited_s: float = 0.0
    polled_s: float = field(default_factory=time.monotonic)


class StageReplies:
    """Sends or collects one pipeline stage's replies. `lane` identifies the pipeline among those that share `store`."""

    def __init__(self, store: Any, lane: int, stage: int, stages: int) -> None:
        self._store = store
        self._lane, self._stage, self._stages = lane, stage, stages
        self._requests = 0
        self._waiting: list[_Waiting] = []

    @property
    def waiting(self) -> bool:
        """Whether a request is still unanswered."""
        return bool(self._waiting)

    def submit(self, replies: list[Reply], answer: Callable[[list[Reply]], None]) -> None:
        """Submit this stage's replies. On the first stage, `poll` later calls `answer` with those of all stages."""
        self._requests += 1  # every stage gets the same requests in the same order
        keys = [f"patchswarm/{self._lane}/{self._requests}/{stage}" for stage in range(self._stages)]
        if self._stage:
            self._store.set(keys[self._stage], msgspec.json.encode(replies))
        else:
            self._waiting.append(_Waiting(keys[1:], list(replies), answer))

    def poll(self) -> None:
        """Answer the oldest request if every stage has replied or run out of time. Never blocks."""
        if not self._waiting:
            return
        request, now_s = self._waiting[0], time.monotonic()
        request.waited_s += min(now_s - request.polled_s, _ITERATION_S)
        request.polled_s = now_s
        while request.keys and self._store.check(request.keys[:1]):
            key = request.keys.pop(0)
            request.replies += msgspec.json.decode(self._store.get(key), type=list[Reply])
            self._store.delete_key(key)
        if request.keys:
            if request.waited_s < PATIENCE_S:
                return
            stage = self._stages - len(request.keys)
            request.replies.append(Reply(error=f"pipeline stage {stage} did not reply; it may lack the plugin"))
        self._waiting.pop(0).answer(request.replies)
