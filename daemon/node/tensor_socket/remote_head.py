"""On a node with a publish token, ask the head to authorise and sign what the ranks here publish."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NoReturn

import msgspec

from ....protocol.errors import MessageError
from ....protocol.gossip.formats import SEPARATOR, named_main, possible_main
from ....protocol.ids import digest, short
from ....protocol.sharding.records import Mode, Numbering, SignedPart
from ...ipc import messages
from ...ipc.errors import ConnectionLostError, LocalError, NotPublisherError, PublishBusyError, UnavailableError
from ...ipc.job import ATTEMPT, PROCESS, SILENT_S, retrying_for, silence_limit_s
from ...runtime.threads import first, together, within
from ..net.driver import SwarmDriver
from ..pki import tls
from ..pki.publish_right import PublishRight
from ..publish.stalls import Holders
from ..sharded.hand_off import stranded_version
from .connection import Connection
from .head_link import Announced, Enter, Entered, Frozen, HeadLink, Received, until

_GOSSIP_S: Final = 10.0
"""The longest wait for gossip to bring the head's address, or a version that the head has named."""
_ANSWER_S: Final = 30.0
_PROBE_S: Final = 4.0
_WHO_RETRIES: Final = "framework hooks, Publisher.for_training and a Publisher with retry_s retry until it is back"
_LEAST_SILENT_S: Final = 8.0
_RECORD_POLL_S: Final = 1.0
_REMEMBERED_JOBS: Final = 1000
_REPORT_LINKS: Final = 16
_AHEAD_BYTES: Final = 4 << 20
"""Reports below this size are not sent on extra connections, whose handshakes would cost more than they save."""


@dataclass(frozen=True)
class RemoteAssembly:
    """A publish that the head has authorised."""

    link: HeadLink
    granted: messages.Granted
    takes_reports: bool = False

    async def announce(self, mode: Mode, numberings: Sequence[Numbering]) -> None:
        """Have the head announce a streamed patch."""
        await self.link.call(messages.Start(mode, list(numberings)), Announced)


class RemoteHead:
    """The head of the stream in `right`, or of one of its formats. Call it on the event loop. It raises LocalError."""

    def __init__(
        self, driver: SwarmDriver, right: PublishRight, stream: str = "", numbers: dict[str, int] | None = None
    ) -> None:
        self.stream = stream or right.stream
        self._format = stream.rpartition(SEPARATOR)[2] or None
        self._formats: dict[str, RemoteHead] = {}
        self.probes_disk = False
        """Whether the head that answered last reports a stuck disk."""
        self._driver = driver
        self._gossip = driver.view.records
        self._right = right
        self._entered: str | None = None
        self._entering = asyncio.Lock()
        self._unreachable: UnavailableError | None = None
        self._publishing = Holders[tuple[str, str]]()
        self._numbers = {} if numbers is None else numbers
        self._term = 0

    def of(self, stream: str) -> RemoteHead:
        """Return the `RemoteHead` for one of the stream's formats, or else this one. All formats share job numbers."""
        if stream == self.stream or named_main(stream) != self.stream:
            return self
        if stream not in self._formats:
            self._formats[stream] = RemoteHead(self._driver, self._right, stream, self._numbers)
        return self._formats[stream]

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
        before = self._unreachable
        async with self._entering:
            if name != self._entered:
                if self._unreachable and self._unreachable is not before:  # or each rank here would wait in turn
                    raise LocalError.of(self._unreachable.problem)
                async with self._connected(name) as (_, entered):
                    await self.heard_of(entered.latest)
                self._entered = name

    async def heard_of(self, manifest: bytes) -> None:
        """Wait a while for a version's manifest, so that this node's next answers know it."""
        await until(lambda: not manifest or manifest in self._gossip.manifests, _GOSSIP_S)

    async def settle(self) -> None:
        """Learn the outcome of this node's last publish. Raises PublishBusyError while the head may still commit it."""
        async with self._connected("") as (_, entered):
            if entered.is_publishing:
                raise PublishBusyError(f"the head is still publishing a version of {self.stream}", remedy="wait for it")
        await self.heard_of(entered.latest)

    async def keep(self, request: messages.Keep) -> messages.Kept:
        """Wait for a version's records and metadata. With those, the trainer nodes can seed it without the head."""

        def is_kept() -> bool:
            patch = self._driver.view.transition_to(self.stream, request.manifest)
            return patch is not None and request.manifest in self._gossip.manifests

        before, _ = self._missing_metadata(request.manifest)
        await until(is_kept, request.timeout_s)
        if not is_kept():
            try:
                async with asyncio.timeout(_PROBE_S), self._connected(""):
                    if self._note_term():  # a quick replacement fails no other call
                        raise UnavailableError("the head was replaced, and the version may have been lost with it")
            except TimeoutError:
                raise UnavailableError(f"the head did not answer within {_PROBE_S:g} s") from None
        missing, is_offered = self._missing_metadata(request.manifest)
        return messages.Kept(is_kept(), is_offered or missing < before)

    def _missing_metadata(self, manifest: bytes) -> tuple[int, bool]:
        """Return how many metadata chunks of a version's patches are missing, and whether the head offers any."""
        view, count, is_offered = self._driver.view, 0, False
        for patch in self._gossip.patches_to(self.stream, manifest):
            missing = state.missing_meta() if (state := view.patches.get(patch.attempt)) else 0
            offers = (peer.promised(patch.attempt) for peer in view.connected() if peer.node == patch.parts[0].node)
            count += missing.bit_count()
            is_offered |= any(each and each.meta & missing for each in offers)
        return count, is_offered

    async def describe(self, *, with_rule: bool = False) -> messages.Described:
        """Return the latest version's tensors."""
        async with self._connected("") as (link, _):
            return await link.call(messages.Describe(with_rule), messages.Described)

    async def hand_off(self, lacks_outcome: Callable[[str], bool]) -> messages.Stranded:
        """Say which version would be lost with this node, in any format."""
        found: list[tuple[int, str]] = []

        async def ask(stream: str) -> None:
            if (
                version := (await self.of(stream).hand_off_format(lacks_outcome=lacks_outcome(stream))).version
            ) is not None:
                found.append((version, stream.removeprefix(self.stream).removeprefix(SEPARATOR)))

        followed = filter(self._driver.view.follows, self._gossip.streams)
        streams = {self.stream, *(each for each in followed if possible_main(self._gossip, each) == self.stream)}
        await together(map(ask, sorted(streams)))
        return messages.Stranded(*min(found)) if found else messages.Stranded(None)

    async def hand_off_format(self, *, lacks_outcome: bool) -> messages.Stranded:
        """Like `hand_off`, but for this stream alone. If this node `lacks_outcome`, only the head can tell.

        The last host may be leaving because it relies on this node. So stopping counts as safe only once this node has
        withdrawn its parts.
        """
        answer = await self._stranded(lacks_outcome)
        if answer.version is not None or (latest := self._gossip.head_header(self.stream)) is None:
            return answer
        await self._driver.give_up_parts(self.stream, (latest.epoch, latest.version), for_good=False)
        return await self._stranded(lacks_outcome)

    async def _stranded(self, needs_head: bool) -> messages.Stranded:
        """Return the version that would be lost with this node. Ask the head first, since it keeps the patches."""
        ignored = () if needs_head else (LocalError,)
        with contextlib.suppress(*ignored), retrying_for(_LEAST_SILENT_S):  # `train` asks again and again
            if needs_head:
                await self.settle()
            async with self._connected("") as (link, _):
                return await link.call(messages.HandOff(), messages.Stranded)
        lasting = self._driver.view.holdings(self.stream).without_trainers()
        return messages.Stranded(stranded_version(lasting, self._driver.node))

    @contextlib.asynccontextmanager
    async def assembling(self, job: str, begin: messages.Begin, leader: Connection) -> AsyncIterator[RemoteAssembly]:
        """Hold the sole right to publish the next version."""
        await self._publishing.end_if_frozen(identity := self._identify(job))
        if identity in self._publishing:
            raise PublishBusyError(f"a publish to stream {self.stream} is in progress", remedy="wait for it to finish")
        self._note_term()
        with self._publishing.holding(identity, leader.give_way):
            async with self._connected(job) as (link, entered):
                if begin.format and not entered.has_formats:
                    raise _no_formats()
                if entered.incarnation:
                    leader.on_frozen = lambda is_frozen: link.send(Frozen(is_frozen))
                if entered.layout == digest(begin.layout):  # it can be many megabytes
                    begin = msgspec.structs.replace(begin, layout=b"")
                granted = await link.call(begin, messages.Granted)
                self._remember("", granted.job)
                yield RemoteAssembly(link, granted, entered.takes_reports)

    async def commit(self, assembly: RemoteAssembly, parts: Sequence[SignedPart]) -> messages.Done:
        """Have the head sign the version. Large reports go to a far head on several connections."""
        left = list(parts)

        async def send_ahead(own: slice) -> None:
            message = messages.Commit(parts[own])
            with contextlib.suppress(LocalError, MessageError):  # then they go with the commit
                link = await self._dial(0, is_needed=False)
                try:
                    size_bytes = sum(map(len, messages.frame_pieces(message)))
                    link.send(Enter(self._right.stream, "", 0, report_bytes=size_bytes, format=self._format))
                    await link.call(message, Received)
                finally:
                    link.abort()
                left[own] = [(receipt, b"") for receipt, _ in parts[own]]

        is_far = any(peer.node == self._right.head and not peer.path.is_near for peer in self._driver.view.connected())
        links = min(len(parts), _REPORT_LINKS)
        if assembly.takes_reports and is_far and links > 1 and sum(len(report) for _, report in parts) > _AHEAD_BYTES:
            await assembly.link.watching(together(send_ahead(slice(at, None, links)) for at in range(links)))
        return await assembly.link.call(messages.Commit(left), messages.Done)

    def _identify(self, job: str) -> tuple[str, str]:
        """Return the name and the attempt by which the head knows a caller."""
        name, _, attempt = job.partition(ATTEMPT)
        if name.startswith(PROCESS):
            name += f"@{short(self._driver.node)}"
        return self._right.job or name, attempt or self._right.attempt

    @contextlib.asynccontextmanager
    async def _connected(self, job: str) -> AsyncIterator[tuple[HeadLink, Entered]]:
        name, attempt = self._identify(job)
        enter, entered = Enter(self._right.stream, name, self._numbers.get(name, 0), attempt, 0, self._format), None
        try:
            while entered is None:  # the connection may have reached a daemon that has been replaced since
                link, known = await self._dial(min(_ANSWER_S, silence_limit_s(_LEAST_SILENT_S))), self._incarnation()
                with contextlib.ExitStack() as stack:
                    stack.callback(link.abort)
                    try:
                        async with asyncio.timeout(_ANSWER_S):
                            entered = await first(link.call(enter, Entered), self._until_restart(known))
                    except TimeoutError:
                        raise UnavailableError(f"the head did not answer within {_ANSWER_S:g} s") from None
                    if entered is not None:
                        if self._format and not entered.has_formats:
                            raise _no_formats()
                        self._remember(name, entered.number)
                        self.probes_disk = bool(entered.incarnation)
                        link.watch = partial(self._watch, link, entered, self._incarnation(), self._known_term())
                        yield link, entered
        except (UnavailableError, ConnectionLostError):
            self._entered = None  # so that a trainer with `retry_s` waits for the head when it connects again
            raise

    async def _watch(self, link: HeadLink, entered: Entered, known: bytes, term: int) -> NoReturn:
        """Raise ConnectionLostError once the head is frozen or replaced. `known` and `term` came from gossip."""
        is_other = entered.incarnation not in (b"", known)  # then another daemon may be the one that responds
        await within(SILENT_S if is_other else None, self._until_restart(known))
        while self._incarnation() == entered.incarnation:  # gossip was late
            await self._until_restart(entered.incarnation)
        while not entered.incarnation and self._known_term() <= term:  # the connection may reach the new daemon
            link.suspect()
            await self._until_restart(self._incarnation())
        raise ConnectionLostError("the head was restarted or replaced during the call")

    async def _until_restart(self, known: bytes) -> None:
        """Wait until gossip shows another incarnation of the head. Raises ConnectionLostError if it is silent.

        The kernel of a frozen head keeps the TCP connection alive. But only a running daemon, of any release, keeps a
        control connection or completes a handshake.
        """
        silent_s, limit_s = 0.0, silence_limit_s(_LEAST_SILENT_S)
        while silent_s < limit_s:
            began_s = time.monotonic()
            await asyncio.sleep(_RECORD_POLL_S)
            if self._incarnation() != known:
                return
            try:
                if all(peer.node != self._right.head for peer in self._driver.view.connected()):
                    (await self._dial(0)).abort()
                silent_s = 0.0
            except UnavailableError:
                silent_s += min(time.monotonic() - began_s, _LEAST_SILENT_S - 1)  # this process may have been frozen
        raise ConnectionLostError(
            f"the head is frozen or cut off: it gave no sign of life for {limit_s:g} s",
            remedy=f"resume, restart or replace it; {_WHO_RETRIES}",
        )

    def _incarnation(self) -> bytes:
        record = self._gossip.nodes.get(self._right.head)
        return record.incarnation if record else b""

    def _known_term(self) -> int:
        record = self._gossip.nodes.get(self._right.head)
        return record.term if record else self._term

    def _note_term(self) -> bool:
        """Return whether the head was replaced since the last call."""
        before, self._term = self._term, self._known_term()
        return self._term != before

    def _remember(self, name: str, number: int) -> None:
        """Store a job's number, because a restored head may forget it. The empty name maps to the highest number."""
        if name:
            self._numbers[name] = number
        self._numbers[""] = max(number, self._numbers.pop("", 0))
        if len(self._numbers) > _REMEMBERED_JOBS:
            del self._numbers[next(iter(self._numbers))]

    async def _dial(self, patience_s: float, *, is_needed: bool = True) -> HeadLink:
        head, driver, why = self._right.head, self._driver, "its address is unknown"
        await until(lambda: head in self._gossip.nodes, _GOSSIP_S)
        deadline_s, timeouts, failed = time.monotonic() + patience_s, Counter[str](), set[str]()
        known = partial(self._driver.addresses_of, self._right.head, or_seed=True)
        while addresses := [each for each in known() if each not in failed]:  # the head may move meanwhile
            failed.add(address := min(addresses, key=timeouts.__getitem__))
            try:
                reader, writer = await driver.handshaker.dial_policy.dial(address, driver.publish_tls)
            except (OSError, ValueError) as error:
                why = f"{address}: {str(error) or 'no answer'}"
                if isinstance(error, TimeoutError) and time.monotonic() < deadline_s:  # the head may only be busy
                    timeouts[address] += 1
                    failed.clear()  # or it has started meanwhile, at an address that refused
                continue
            session = writer.get_extra_info("ssl_object")
            if session and isinstance(end := tls.classify(session), tls.PublishEnd) and digest(end.node_key) == head:
                return HeadLink((reader, writer))
            writer.transport.abort()
            why = f"{address} is another node, or runs an earlier release"
        unreachable = UnavailableError(
            f"the head, which signs each version of {self.stream}, cannot be reached ({why})",
            remedy=f"start its daemon; {_WHO_RETRIES}",
        )
        if is_needed:
            self._unreachable = unreachable
        raise unreachable


def _no_formats() -> NotPublisherError:
    return NotPublisherError(
        "the head runs 0.5.0 or earlier, which has no formats", remedy="upgrade it, or publish without formats"
    )
