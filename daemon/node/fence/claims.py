"""Keep two homes of one head from signing the same version number, or from writing over each other in the mirror.

With `mirror.fence`, a process signs a number only after a conditional write has put it into the head object, above all
that other processes have claimed there. The store orders these writes, so the heads need no agreement. A takeover is
the same write with a later term. Without `mirror.fence`, nothing is claimed, and terms are compared in the background.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Final

import structlog
from msgspec.structs import replace

from ....protocol.gossip.state import MAX_STREAMS, Gossip
from ....protocol.wire.serialization import pack
from ....storage import lookup
from ....storage.catalog.database import Catalog
from ....storage.errors import StorageError
from ...config.home import RESTORED
from ...config.mirror_url import is_writable
from ...config.schema import Mirror
from ...errors import RefusedError, UnreachableError
from ...errors.bucket import AccessDeniedError, BucketError, DownError, MovedError, NoConditionsError
from ...runtime.threads import finish, first
from ..pki.identity import Identity
from ..pki.term import Term, began
from .head_object import Claim, HeadObject, HeadState, Store

_log: Final = structlog.get_logger(__name__)

POLL_S: Final = 5.0
TIMEOUT_S: Final = 10.0
"""How long a publish waits for the store's next answer."""

_DOUBT_S: Final = POLL_S + 3
"""How long a term is trusted unconfirmed. With a host's search, it is less than a restored head's wait for hosts."""
_GLANCE_S: Final = 1.5  # an enrollment has 10 s in all
_TRIES: Final = 8
_TICKS: Final = 20
_MAX_CLAIMS: Final = 4 * MAX_STREAMS  # beyond this, those of deleted streams are dropped
_NONE: Final = (0, -1)


class Fence:
    """A head's use of its head object. On other nodes, and without a mirror, it makes no request."""

    def __init__(self, config: Mirror, identity: Identity, term: Term, gossip: Gossip, catalog: Catalog) -> None:
        self.config = config
        self.open_store: Callable[[str], Store]
        """Set by the mirror's service. Raises BucketError."""
        self.signed_before: dict[str, tuple[int, int]] = {}
        """By stream, the last (epoch, version) that another process may have signed, even if nobody has it."""
        self.signed_here: dict[str, tuple[int, int]] = {}
        """By stream, the last (epoch, version) that this process may have signed."""
        self.knows_all = False
        """Whether `signed_before` covers every version that this head's earlier homes have signed or may still sign."""
        self._identity, self._term, self._gossip, self._catalog = identity, term, gossip, catalog
        self._process = secrets.token_bytes(16)
        self._object: HeadObject | None = None
        self._left: dict[str, HeadObject] = {}  # by the URL of an earlier mirror
        self._wanted: dict[str, Claim] = {}
        self._state = HeadState()
        self._lock = asyncio.Lock()
        self._asked = self._answered = 0  # one exchange answers all calls that came before it began
        self._failure = ""
        self._checked_s = time.monotonic()  # when the last read of the head object that succeeded began

    @property
    def is_on(self) -> bool:
        """Whether each version number is claimed before it is signed."""
        return self.config.is_fenced(inherited=self._term.stored.inherits_fence) and self._writes_mirror

    @property
    def is_in_doubt(self) -> bool:
        """Whether the store has been unreachable or slow for so long that a replacement may have gone unnoticed."""
        return self._writes_mirror and time.monotonic() > self._checked_s + _DOUBT_S

    @property
    def _writes_mirror(self) -> bool:
        return self._identity.publisher_key is not None and is_writable(self.config.url)

    def reconfigure(self, config: Mirror) -> None:
        """Switch to new settings, without waiting for the requests to a store that is no longer used."""
        if config.url != self.config.url:
            self._object, self._lock, self._answered = None, asyncio.Lock(), 0
        self.config = config

    def summary(self) -> str:
        """Describe the fence of a head with a mirror or a term, for `status`."""
        if self._identity.publisher_key is None or not (self.config.url or self._term.number):
            return ""
        state = f"on, at {self.config.url}" if self.is_on else "off (see mirror.fence)"
        return f"{state}; this head took over at {began(self._term.number)}" if self._term.number else state

    def problems(self) -> list[str]:
        """Say why this head cannot publish."""
        return [self._failure] if self.is_on and self._failure else []

    async def run(self) -> None:
        """Take over, watch for a successor and repair the head object, until cancelled."""
        await first(self._watch(), self._leave_earlier_mirrors())

    async def _watch(self) -> None:
        while True:
            with contextlib.suppress(BucketError, UnreachableError, RefusedError):  # this or the writer reports it
                await (self.confirm() if self.is_on else self.check(may_write=True))
                if self.is_on and (head := self._object):
                    await _while_answered(head.bucket, head.sweep())
            await asyncio.sleep(POLL_S)

    async def _leave_earlier_mirrors(self) -> None:
        while True:
            for url in self._term.stored.fenced_at:
                if url != self.config.url:
                    with contextlib.suppress(BucketError):  # that store may be gone for good
                        if url not in self._left:
                            self._left[url] = HeadObject(self.open_store(url), self._identity)
                        await _while_answered(self._left[url].bucket, self._leave(self._left[url]))
            await asyncio.sleep(POLL_S)

    async def confirm(self) -> None:
        """Make sure that this is still the head. Only with `mirror.fence` does that take a request.

        Raises UnreachableError if the store is down or the head is replaced, and RefusedError for an unfit mirror.
        """
        self._term.require()
        if not self.is_on:
            return
        try:
            await self.check()
        except BucketError as error:
            self._term.require()
            before, self._failure = self._failure, f"mirror.fence keeps this head from publishing: {error}"
            if not before:
                _log.error("mirror.fence keeps this head from publishing", reason=str(error))
            is_final = isinstance(error, NoConditionsError | MovedError)
            raise (RefusedError if is_final else UnreachableError)(self._failure) from None
        self._failure = ""

    async def glance(self) -> None:
        """Raise UnreachableError if this head is replaced. Unlike `confirm`, ignore a slow or failing store."""
        with contextlib.suppress(BucketError, TimeoutError):
            if self.is_on:
                async with asyncio.timeout(_GLANCE_S):
                    await self.check()
        self._term.require()

    async def claim(self, stream: str, epoch: int, version: int) -> None:
        """Get the sole right to sign a version. This process may claim it again. Raises as `confirm` does."""
        self._term.require()
        self.signed_here[stream] = max((epoch, version), self.signed_here.get(stream, _NONE))
        if not self.is_on:
            self._term.store(is_new=False)
            await self._term.save()
            self._term.require()
            return
        claim = Claim((epoch, version), self._process)
        await finish(asyncio.to_thread(self._catalog.put, f"claim/{stream}", self._receipt(claim)))
        self._wanted[stream] = claim
        try:
            await self.confirm()
        finally:
            del self._wanted[stream]
        if self._state.claims.get(stream) != claim:
            raise UnreachableError(
                f"another daemon with this head's keys has claimed version {version} of {stream}",
                remedy="publish again",
            )

    async def put(self, bucket: Store, path: str, data: bytes) -> None:
        """Write an object, unless this head is replaced. Raises BucketError.

        With `mirror.fence`, not even a request that is delayed beyond a takeover replaces what the new head wrote.
        """
        if not self.is_on:
            await self.check()
            return await bucket.put(path, data)
        for _ in range(_TRIES):
            revision = await bucket.revision(path)
            await self.check()
            if (head := self._object) and head.url == bucket.url:
                revision = head.condition(revision)
            if await bucket.swap(path, data, revision):
                return None
        raise BucketError(
            f"{bucket.url}/{path}: another process keeps overwriting this object; check what else writes to the mirror"
        )

    async def check(self, *, may_write: bool = False) -> None:
        """Read the head object, with or without `mirror.fence`. Raises BucketError, also if this head is replaced."""
        self._asked = call = self._asked + 1

        async def exchange(head: HeadObject, lock: asyncio.Lock) -> None:
            async with lock:
                if may_write or self._answered < call:
                    asked = self._asked
                    await self._exchange(head, may_write=may_write)
                    if head is self._object:
                        self._answered = asked

        try:
            if head := self._head_object():
                await _while_answered(head.bucket, exchange(head, self._lock))
        except AccessDeniedError:
            if self.is_on:  # otherwise, a policy that was written for other paths must keep working
                raise
            if not self._answered:  # such a policy has never allowed it, and is no reason for doubt
                self._checked_s = time.monotonic()
        if self._term.replaced.is_set():
            raise BucketError("this head was replaced", remedy="")

    def _head_object(self) -> HeadObject | None:
        if not self._writes_mirror:
            return None
        if self._object is None:
            self._object = HeadObject(self.open_store(self.config.url), self._identity)
        return self._object

    async def _exchange(self, head: HeadObject, *, may_write: bool) -> None:
        """Read the head object's term and claims, then update it.

        The next read reveals a write whose answer was lost.
        """
        term = self._term
        for _ in range(_TRIES):
            began_s = time.monotonic()
            stored = await head.read()
            if stored and stored.is_complete and term.stored.term and not term.stored.fenced_at:
                term.store(inherits_fence=True)  # this home has not written that, and its backup may be older
            is_on = self.is_on
            found = stored or (await head.read_spare() if is_on else HeadState())
            if is_on:
                await head.probe()
                term.take_over()
            term.see(found.term)
            self._checked_s = began_s
            await term.save()
            if term.replaced.is_set():
                return
            if term.stored.is_new and found.moved_to not in ("", head.url):
                raise MovedError(f"{head.url}: the head's mirror has moved to {found.moved_to}")
            self._learn(found)
            if is_on:
                is_complete = found.is_complete or not lookup.exists(self._identity.keys.with_name(RESTORED))
                state = HeadState(term.number, self._claims(found), is_complete)
                term.store(fenced_at=tuple(sorted({*term.stored.fenced_at, head.url})))
                await term.save()
            elif may_write and (stored or term.number):
                state = HeadState(term.number, found.claims)
            else:
                return
            if state == stored or await head.write(state):
                if found.is_complete and not is_on:
                    _log.warning("this mirror was fenced, but mirror.fence is off now")
                await head.write_spare(state)
                self._state, self.knows_all = state, state.is_complete
                term.store(is_new=False)
                await term.save()
                return
        raise BucketError(
            f"{head.url}: another process keeps overwriting the head object; check what else writes to the mirror"
        )

    def _receipt(self, claim: Claim) -> bytes:
        """Return a claim tagged with this home's term, so that a home restored from its backup does not own it."""
        return pack((self._term.stored.term, claim))

    def _learn(self, found: HeadState) -> None:
        """Add other processes' claims to `signed_before`, so that their version numbers are skipped.

        This home's own last claim stays usable, because the home knows whether it signed that version.
        """
        for stream, claim in found.claims.items():
            if claim.process != self._process and claim != self._state.claims.get(stream):
                epoch, version = claim.order
                with contextlib.suppress(StorageError):
                    version -= self._catalog.get(f"claim/{stream}") == self._receipt(claim)
                if version >= 0:
                    self.signed_before[stream] = max((epoch, version), self.signed_before.get(stream, _NONE))

    def _claims(self, found: HeadState) -> dict[str, Claim]:
        """Return the stored claims, extended by the wanted ones and by signed versions that have no claim."""
        claims, gossip, key = dict(found.claims), self._gossip, self._identity.publisher_key
        publisher = key and key.public_key().public_bytes_raw()
        headers = (gossip.head_header(name) for name, each in gossip.streams.items() if each.publisher == publisher)
        signed = ((each.stream, (each.epoch, each.version)) for each in headers if each)
        used = dict(sorted((*self.signed_before.items(), *signed)))
        for stream, order in used.items():
            if stream not in claims or claims[stream].order < order:
                claims[stream] = Claim(order)
        claims |= {name: each for name, each in self._wanted.items() if each.order > used.get(name, _NONE)}
        if len(claims) > _MAX_CLAIMS:
            return {name: each for name, each in claims.items() if each.order[0] > gossip.deleted.get(name, -1)}
        return claims

    async def _leave(self, head: HeadObject) -> None:
        """Mark the previous mirror's head object as moved, so that a head restored with that URL distrusts it."""
        term = self._term
        if found := await head.read():
            term.see(found.term)
            left = replace(found, is_complete=False, moved_to=self.config.url)
            if term.replaced.is_set():
                return
            await head.probe()
            if not await head.write(left):
                return
        term.store(fenced_at=tuple(each for each in term.stored.fenced_at if each != head.url))


async def _while_answered(store: Store, work: Awaitable[None]) -> None:
    """Await `work`. Raises BucketError once the store has given no answer for TIMEOUT_S, also behind another call."""

    async def watch() -> None:
        silent = 0
        while silent < _TICKS:  # counted, so that a freeze of this process is not blamed on the store
            answers = store.answers
            await asyncio.sleep(TIMEOUT_S / _TICKS)
            silent = silent + 1 if store.answers == answers else 0
        if store.trouble:
            raise BucketError(store.trouble, remedy="")
        raise DownError(f"{store.url}: no answer in {TIMEOUT_S:g} s")

    await first(work, watch())
