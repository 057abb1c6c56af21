"""Track the streams that this host's engines use. With "!not-served" in `streams.follow`, it follows only these."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from ....protocol.errors import MessageError
from ....protocol.gossip.state import MAX_STREAMS
from ....protocol.ids import check_stream_name
from ...config.home import SERVE, write_private
from ...ipc.fleet import Registration

START_S: Final = 5.0
"""After the first registration with a new daemon, the other gateways that run register within this time."""
LINGER_S: Final = 30.0
"""How long a stream stays followed while only other streams are served, so that its gateway can restart."""
_FILE: Final = f"{SERVE}/.streams"


class ServedStreams:
    """The streams that registrations name."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._registered: dict[str, tuple[float, frozenset[str]]] = {}  # name -> expiry and streams
        self._last: frozenset[str] = frozenset()
        self._unused_s: dict[str, float] = {}
        self._named_s: dict[str, float] = {}
        self._began_s = math.inf

    def begin(self) -> None:
        """Note that local programs reach the daemon."""
        self._began_s = min(self._began_s, self._clock())

    def put(self, name: str, registration: Registration | None) -> None:
        """Store a registration, or remove it with None."""
        self.begin()
        now_s = self._clock()
        self._named_s = {each: at_s for each, at_s in self._named_s.items() if now_s < at_s + LINGER_S}
        self._named_s.update(dict.fromkeys(self.live(), now_s))
        self._registered.pop(name, None)
        if registration is not None:
            streams = frozenset(_valid([*registration.streams, *registration.holds][:MAX_STREAMS]))
            self._registered[name] = now_s + registration.ttl_s, streams
        self._last = self.latest()

    def live(self) -> frozenset[str]:
        """Return the streams that are served now."""
        now_s = self._clock()
        self._registered = {name: each for name, each in self._registered.items() if each[0] > now_s}
        return frozenset().union(*(streams for _, streams in self._registered.values()))

    def latest(self) -> frozenset[str]:
        """Return the streams that are served now or, while no gateway runs, those that were served last."""
        return self.live() or self._last

    def may_return(self, stream: str) -> bool:
        """Return whether a gateway of the stream may be about to register, after its restart or the daemon's."""
        return self._clock() < max(self._began_s + START_S, self._named_s.get(stream, -math.inf) + LINGER_S)

    def abandoned(self, streams: Iterable[str]) -> list[str]:
        """Return those of `streams` that have had no gateway for LINGER_S, while other streams had one."""
        live, now_s = self.live(), self._clock()
        self._unused_s = {each: self._unused_s.get(each, now_s) for each in streams if live and each not in live}
        return [each for each, since_s in self._unused_s.items() if now_s - since_s >= LINGER_S]


def load(home: Path) -> tuple[str, ...]:
    """Return the streams that `save` stored. If they are lost, the gateways name them again."""
    try:
        return tuple(_valid((home / _FILE).read_text(errors="replace").split()))
    except OSError:
        return ()


def save(home: Path, streams: Iterable[str]) -> None:
    """Store the streams with which the daemon starts, so that leases outlive a restart. Raises HomeError or OSError."""
    (home / SERVE).mkdir(mode=0o700, exist_ok=True)
    write_private(home / _FILE, "".join(f"{each}\n" for each in sorted(set(streams))).encode())


def _valid(names: Iterable[str]) -> Iterator[str]:
    """Leave out what cannot be a stream's name, because it might be read as a glob."""
    for name in names:
        with contextlib.suppress(MessageError):
            yield check_stream_name(name)
