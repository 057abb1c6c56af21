"""On a node with a publish token, ask the head to authorise and sign what the ranks here publish."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from ....protocol.ids import digest, short
from ....protocol.sharding.records import Mode, Numbering
from ...ipc import messages
from ...ipc.errors import ConnectionLostError, LocalError, NotPublisherError, PublishBusyError, UnavailableError
from ...ipc.job import ATTEMPT, PROCESS
from ..net.driver import SwarmDriver
from ..pki import tls
from ..pki.publish_right import PublishRight
from ..sharded.hand_off import stranded_version
from .head_link import Announced, Enter, Entered, HeadLink, until

_GOSSIP_S: Final = 10.0
"""The longest wait for gossip to bring the head's address, or a version that the head has named."""
_ANSWER_S: Final = 30.0
_PROBE_S: Final = 4.0
_RECORD_POLL_S: Final = 1.0
_REMEMBERED_JOBS: Final = 1000


@dataclass(frozen=True)
class RemoteAssembly:
    """A publish that the head has authorised."""

    link: HeadLink
    granted: messages.Granted

    async def announce(self, mode: Mode, numberings: Sequence[Numbering]) -> None:
        """Have the head announce a streamed patch."""
        await self.link.call(messages.Start(mode, list(numberings)), Announced)


class RemoteHead:
    """The head of the stream in `right`. Its methods run on the event loop, and raise LocalError."""

    def __init__(self, driver: SwarmDriver, right: PublishRight) -> None:
        self.stream = right.stream
        self._driver = driver
        self._gossip = driver.view.records
        self._right = right
        self._entered: str | None = None
        self._entering = asyncio.Lock()
        self._publishing: set[tuple[str, str]] = set()
        self._numbers: dict[str, int] = {}
        self._term = 0

    async def enter(self, stream: str, job: str) -> None:
        """Make a job known to the head, and learn the latest version. It is repeated only after the head was lost."""
        if stream != self.stream:
            raise NotPublisherError(
                f"this node's token is for stream {self.stream}, not {stream}",
                remedy=f"join with one from 'patchswarm invite --publish {stream}'",
            )
        name = "" if job.startswith(PROCESS) else job  # of a job's processes, only the one that leads gets a number
        if name == messages.NO_JOB:
            return
        async with self._entering:
            if name != self._entered:
                async with self._connected(name) as (_, entered):
                    await self.heard_of(entered.latest)
                self._entered = name

    async def heard_of(self, manifest: bytes) -> None:
        """Wait a while for a version's manifest, so that this node's next answers know it."""
        await until(lambda: not manifest or manifest in self._gossip.manifests, _GOSSIP_S)

    async def keep(self, request: messages.Keep) -> messages.Kept:
        """Wait for a version's records and metadata. With those, the trainer nodes can seed it without the head."""

        def is_kept() -> bool:
            patch = self._driver.view.transition_to(self.stream, request.manifest)
            return patch is not None and request.manifest in self._gossip.manifests

        await until(is_kept, request.timeout_s)
        if not is_kept():
            try:
                async with asyncio.timeout(_PROBE_S), self._connected(""):
                    if self._note_term():  # a quick replacement fails no other call
                        raise UnavailableError("the head was replaced, and the version may have been lost with it")
            except TimeoutError:
                raise UnavailableError(f"the head did not answer within {_PROBE_S:g} s") from None
        return messages.Kept(is_kept())

    async def describe(self, *, with_rule: bool = False) -> messages.Described:
        """Return the latest version's tensors."""
        async with self._connected("") as (link, _):
            return await link.call(messages.Describe(with_rule), messages.Described)

    async def hand_off(self) -> messages.Stranded:
        """Say which version would be lost with this node.

        The last host may be leaving because this node is there. So a good answer counts only once this node has
        withdrawn its parts.
        """
        answer = await self._stranded()
        if answer.version is not None or (latest := self._gossip.head_header(self.stream)) is None:
            return answer
        await self._driver.give_up_parts(self.stream, (latest.epoch, latest.version), for_good=False)
        return await self._stranded()

    async def _stranded(self) -> messages.Stranded:
        """Return the version that would be lost with this node. Ask the head first, since it keeps the steps."""
        with contextlib.suppress(LocalError):
            async with self._connected("") as (link, _):
                return await link.call(messages.HandOff(), messages.Stranded)
        lasting = self._driver.view.holdings(self.stream).without_trainers()
        return messages.Stranded(stranded_version(lasting, self._driver.node))

    @contextlib.asynccontextmanager
    async def assembling(self, job: str, begin: messages.Begin) -> AsyncIterator[RemoteAssembly]:
        """Hold the sole right to publish the next version."""
        if (identity := self._identify(job)) in self._publishing:
            raise PublishBusyError(f"a publish to stream {self.stream} is in progress", remedy="wait for it to finish")
        self._publishing.add(identity)
        self._note_term()
        try:
            async with self._connected(job) as (link, entered):
                if entered.layout == digest(begin.layout):  # it can be many megabytes
                    begin = msgspec.structs.replace(begin, layout=b"")
                granted = await link.call(begin, messages.Granted)
                self._remember("", granted.job)
                yield RemoteAssembly(link, granted)
        finally:
            self._publishing.discard(identity)

    def _identify(self, job: str) -> tuple[str, str]:
        """Return the name and the attempt by which the head knows a caller."""
        name, _, attempt = job.partition(ATTEMPT)
        if name.startswith(PROCESS):
            name += f"@{short(self._driver.node)}"
        return self._right.job or name, attempt or self._right.attempt

    @contextlib.asynccontextmanager
    async def _connected(self, job: str) -> AsyncIterator[tuple[HeadLink, Entered]]:
        name, attempt = self._identify(job)
        try:
            with contextlib.closing(await self._dial()) as link, self._watching(link):
                try:
                    async with asyncio.timeout(_ANSWER_S):
                        entered = await link.call(
                            Enter(self.stream, name, self._numbers.get(name, 0), attempt), Entered
                        )
                except TimeoutError:
                    raise UnavailableError(f"the head did not answer within {_ANSWER_S:g} s") from None
                self._remember(name, entered.number)
                yield link, entered
        except (UnavailableError, ConnectionLostError):
            self._entered = None  # so that a trainer with `retry_s` waits for the head when it connects again
            raise

    @contextlib.contextmanager
    def _watching(self, link: HeadLink) -> Iterator[None]:
        """Call `link.suspect` if the head's daemon restarts. The link stays open, as it may reach the new daemon."""
        timer: asyncio.TimerHandle

        def incarnation() -> bytes | None:
            record = self._gossip.nodes.get(self._right.head)
            return record.incarnation if record else None

        def look() -> None:
            nonlocal timer
            if incarnation() == first:
                timer = loop.call_later(_RECORD_POLL_S, look)
            else:
                link.suspect()

        loop, first = asyncio.get_running_loop(), incarnation()
        timer = loop.call_later(_RECORD_POLL_S, look)
        try:
            yield
        finally:
            timer.cancel()

    def _known_term(self) -> int:
        record = self._gossip.nodes.get(self._right.head)
        return record.term if record else self._term

    def _note_term(self) -> bool:
        """Return whether the head was replaced since the last call."""
        before, self._term = self._term, self._known_term()
        return self._term != before

    def _remember(self, name: str, number: int) -> None:
        """Keep a job's number for a head that a restore makes forget it. The empty name has the latest one."""
        if name:
            self._numbers[name] = number
        self._numbers[""] = max(number, self._numbers.pop("", 0))
        if len(self._numbers) > _REMEMBERED_JOBS:
            del self._numbers[next(iter(self._numbers))]

    async def _dial(self) -> HeadLink:
        head, driver, why = self._right.head, self._driver, "its address is unknown"
        await until(lambda: head in self._gossip.nodes, _GOSSIP_S)
        deadline_s, timeouts, failed = time.monotonic() + _ANSWER_S, Counter[str](), set[str]()
        known = partial(self._driver.addresses_of, self._right.head, or_seed=True)
        while addresses := [each for each in known() if each not in failed]:  # the head may move meanwhile
            failed.add(address := min(addresses, key=timeouts.__getitem__))
            try:
                reader, writer = await driver.handshaker.dial_policy.dial(address, driver.publish_tls)
            except (OSError, ValueError) as error:
                why = f"{address}: {str(error) or 'no answer'}"
                if isinstance(error, TimeoutError) and time.monotonic() < deadline_s:  # the head may only be busy
                    timeouts[address] += 1
                    failed.remove(address)
                continue
            session = writer.get_extra_info("ssl_object")
            if session and isinstance(end := tls.classify(session), tls.PublishEnd) and digest(end.node_key) == head:
                return HeadLink((reader, writer))
            writer.transport.abort()
            why = f"{address} is another node, or runs an earlier release"
        raise UnavailableError(
            f"the head, which signs each version of {self.stream}, cannot be reached ({why})",
            remedy="start its daemon; hooks, and a Publisher with retry_s, wait for that",
        )
