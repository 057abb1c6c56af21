"""Choose the format of a request, if the stream has formats. HAProxy then chooses among that format's hosts.

HAProxy follows a session's format, a preference and a demand for one format by itself, with the table from
`pool_table`. `placement` asks here for the rest: other demands, bodies that HAProxy cannot see, and requests that keep
failing.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from ...protocol.wire.reports import Order
from ..gateway.access import attempts
from ..gateway.constraint import ANY, Constraint
from ..gateway.errors import GatewayError, InvalidConstraintError, RetryableError
from ..gateway.proxy.request_body import find_constraint
from ..ipc.schemas import StreamFormat
from .config import ATTEMPTS, POOL_HEADER, RESCUES
from .forwarding import HeldRequest
from .haproxy import ServerStats
from .workers import Gateway

_POLL_S: Final = 0.25
_FIRST_BODIES: Final = 256
"""How many large bodies are searched at first.

Later ones pass unread, unless their client has sent a demand in a body.
"""


class FormatUnavailableError(RetryableError):
    """No host of the formats that a request demands can be used."""

    remedy = "try again, and see patchswarm fleet"


@dataclass(frozen=True, slots=True)
class Wants:
    """A request's constraint, the format that it prefers, and the one in which its last attempt has failed."""

    constraint: Constraint = ANY
    wish: str = ""
    blamed: str = ""
    """The format in which the last attempt failed. It is empty if that attempt only lacked its version."""


class _Kind(NamedTuple):
    """The properties of a gateway that affect the choice of format. A fleet of any size has few kinds."""

    format: str
    listed: bool
    serving: Order | None
    newest: Order | None


def pool_id(name: str) -> int:
    """Return the number by which HAProxy knows a format."""
    return zlib.crc32(name.encode())


def pool_table(names: Iterable[str], servers: Collection[ServerStats], avoided: Collection[int]) -> dict[str, int]:
    """Return the entries of HAProxy's table POOLS. The `avoided` servers are left out of the lists "open"."""
    entries = {str(each.id): pool_id(each.format) for each in servers if each.format}
    up = sorted((each for each in servers if each.is_up), key=lambda each: each.id)
    entries |= {f"{each.id}:up": 1 for each in up}
    for name in names:
        own = [each.id for each in up if each.format == name]
        for kind, ids in ("all", own), ("open", [each for each in own if each not in avoided]):
            entries |= {f"{pool_id(name)}:{kind}:{place}": each for place, each in enumerate(ids)}
            entries[f"{pool_id(name)}:{kind}"] = len(ids)  # last, so that it counts no entry that is missing
    return entries


class Formats:
    """The formats of one router's stream. `usable` returns the gateways that HAProxy can send requests to."""

    def __init__(self, stream: str, usable: Callable[[], list[Gateway]]) -> None:
        self._stream, self._usable = stream, usable
        self.known: dict[str, StreamFormat] = {}
        self.failing: Collection[str] = ()
        """The formats whose hosts have all been failing their requests for a while."""
        self.waiting: defaultdict[str, float] = defaultdict(float)
        """The requests that wait for a host of each format. One that demands several counts in equal parts."""
        self.refused: Counter[str] = Counter()
        self._large_bodies = 0
        self._kinds: Counter[_Kind] | None = None

    def refresh(self) -> None:
        """Note that `usable` may return other gateways now."""
        self._kinds = None

    @property
    def live(self) -> list[str]:
        """The formats that the trainer publishes."""
        return [name for name, each in self.known.items() if not each.dropped]

    @property
    def reads_bodies(self) -> bool:
        """Whether to look for a demand in the bodies that HAProxy cannot see, whoever sends them."""
        return len(self.live) > 1 and self._large_bodies < _FIRST_BODIES

    def read(self, waiting: HeldRequest) -> Wants:
        """Return a request's `Wants`. Raises InvalidConstraintError if it demands a format that the stream lacks."""
        if not self.known:
            return Wants()
        request, constraint = waiting.request, ANY
        with contextlib.suppress(GatewayError):  # any gateway can refuse it
            constraint = find_constraint(request, waiting.fields)
        if unknown := [each for each in constraint.formats or () if each not in self.known]:
            raise InvalidConstraintError(
                f"stream {self._stream} has no format {unknown[0]}", remedy=f"name one of {', '.join(self.known)}"
            )
        self._large_bodies += attempts(request) == 1
        names = {str(pool_id(each)): each for each in self.known}
        wish, _, blamed = request.headers.get(POOL_HEADER, "").partition("/")
        return Wants(constraint, names.get(wish, ""), names.get(blamed, ""))

    async def choose(self, wants: Wants, made: int, shares: int) -> str:
        """Return the format for a request's next attempts, or "" for any. Raises FormatUnavailableError.

        The request has `made` some of its `shares` attempts. This takes the place of one, with its share of the wait.
        """
        constraint = wants.constraint
        until_s = time.monotonic() + (constraint.wait_s or 0) / shares
        if self.known and made in RESCUES:
            await asyncio.sleep(_POLL_S)  # the selector may not know yet why the last attempts failed
        while self.known:
            if self._kinds is None:
                self._kinds = Counter(
                    _Kind(each.format, each.listed, each.serving, each.newest) for each in self._usable()
                )
            usable = {each: count for each, count in self._kinds.items() if constraint.allows(each.format)}
            chosen = self._best(usable, wants, is_last=made >= RESCUES[-1]) if usable else ""
            if made in RESCUES and usable:
                is_done = any(_serves(each, constraint) for each in usable if chosen in {"", each.format})
            else:
                is_done = bool(usable) or not constraint.formats
            if is_done or (left_s := until_s - time.monotonic()) <= 0:
                if constraint.formats and not usable:
                    raise self._refusal(constraint.formats, is_final=shares == 1 or made >= ATTEMPTS - 1)
                return chosen
            await self._wait(() if usable else constraint.formats or (), min(left_s, _POLL_S))
        return ""

    def _best(self, usable: dict[_Kind, int], wants: Wants, *, is_last: bool) -> str:
        """Choose among the formats of these gateways, in proportion to their numbers.

        Until the last choice, a format that will have the version counts like one that serves it. Otherwise, the first
        format to load a version would get all requests that wait for it.
        """
        present = {each.format for each in usable}
        fit = {each.format for each in usable if _serves(each, wants.constraint)}
        if not (is_last and fit):
            fit |= {each.format for each in usable if _awaits(each, wants.constraint)}
        blamed = wants.blamed if is_last or wants.blamed != wants.wish else ""
        best = present - set(self.failing) or present
        best = best & fit or best
        best = best - {blamed} or best
        if wants.wish in best:
            return wants.wish
        if best == present and not wants.constraint.formats:
            return ""
        weights = [count * (each.format in best) for each, count in usable.items()]
        return random.choices(list(usable), weights)[0].format  # noqa: S311

    async def _wait(self, names: Collection[str], delay_s: float) -> None:
        for name in names:
            self.waiting[name] += 1 / len(names)
        try:
            await asyncio.sleep(delay_s)
        finally:
            for name in names:
                self.waiting[name] -= 1 / len(names)

    def _refusal(self, names: Collection[str], *, is_final: bool) -> FormatUnavailableError:
        self.refused.update(names if is_final else ())
        dropped = (each for name, each in self.known.items() if name in names and each.dropped)
        notes = "".join(f"; {each.name} was dropped after version {each.version}" for each in dropped)
        return FormatUnavailableError(f"no host of the format {' or '.join(names)} is ready{notes}")


def _serves(gateway: _Kind, constraint: Constraint) -> bool:
    return gateway.listed and gateway.serving is not None and constraint.satisfied_by(gateway.serving[1])


def _awaits(gateway: _Kind, constraint: Constraint) -> bool:
    """Return whether a gateway's format has an acceptable version that the gateway has not passed."""
    first = constraint.first_from(gateway.serving[1] if gateway.serving else 0)
    return gateway.listed and first is not None and gateway.newest is not None and first <= gateway.newest[1]
