"""Recognise a request's session, and keep it on the data-parallel rank that has its cached prefix."""

from __future__ import annotations

import contextlib
import hashlib
import re
import secrets
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, Generic, TypeVar

ROUTED_SESSION_HEADER: Final = "X-Patchswarm-Session"
"""The session header that a router sets if the user has configured a custom one."""
SESSION_HEADERS: Final = (ROUTED_SESSION_HEADER, "X-Session-Id", "X-SMG-Routing-Key")
"""The headers that name a session, in order of precedence."""
MAX_SESSIONS: Final = 65536
_SPARE_REQUESTS: Final = 64
"""A session leaves a rank whose requests exceed twice those of the least busy rank by this number."""

T = TypeVar("T")


def session_of(headers: Mapping[str, str]) -> bytes:
    """Return the session that a request names, or b""."""
    return next(filter(None, map(headers.get, SESSION_HEADERS)), "").encode(errors="surrogateescape")


def stored_id(gateway: str) -> str:
    """Return an ID for a response or a session that an engine stores. It tells every router where that is."""
    return f"{secrets.token_hex(16)}ps{gateway}"


def owner_of(name: str) -> str:
    """Return the gateway that an ID from `stored_id` names, or "" for any other ID."""
    return name[-16:] if re.fullmatch(r"(resp_)?[0-9a-f]{32}ps[0-9a-f]{16}", name) else ""


class SessionTable(Generic[T]):
    """Remembers the MAX_SESSIONS most recent sessions by digest. A forgotten session is simply treated as new."""

    def __init__(self) -> None:
        self._entries: OrderedDict[bytes, T] = OrderedDict()

    def update(self, name: Sequence[bytes], choose: Callable[[T | None], T]) -> T:
        """Replace a session's entry with the result of `choose`, and return that result."""
        key = hashlib.blake2b(b"\0".join(name), digest_size=16).digest()
        value = self._entries[key] = choose(self._entries.pop(key, None))
        if len(self._entries) > MAX_SESSIONS:
            self._entries.popitem(last=False)
        return value


class RankPins:
    """Assigns sessions to the data-parallel ranks of an engine, each of which has a cache of its own."""

    def __init__(self) -> None:
        self._ranks: SessionTable[int] = SessionTable()
        self._running: Counter[int] = Counter()
        self._turn = 0

    @contextlib.contextmanager
    def running(self, session: bytes, ranks: int, chosen: int | None) -> Iterator[int]:
        """Yield a request's rank, and count it as that rank's load. `chosen` is the client's own choice."""

        def choose(rank: int | None) -> int:
            if chosen is not None:
                return chosen
            # Equally busy ranks take turns, because a session that waits for a tool has no running request.
            least = min((each % ranks for each in range(self._turn, self._turn + ranks)), key=self._running.__getitem__)
            if rank is not None and rank < ranks and self._running[rank] < 2 * self._running[least] + _SPARE_REQUESTS:
                return rank
            self._turn = least + 1
            return least

        rank = self._ranks.update([session], choose) if session else choose(None)
        self._running[rank] += 1
        try:
            yield rank
        finally:
            self._running[rank] -= 1
