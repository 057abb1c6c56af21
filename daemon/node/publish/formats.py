"""Check the format of a publish on the head, so that a version number means the same step in every format."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator, Sequence

from ....protocol.gossip.formats import SEPARATOR, first_free, formats_of, main_stream, owner, tags_of
from ....protocol.wire.manifest import STEP_BYTES, Format
from ...config.units import format_names
from ...errors import RefusedError
from .context import PublishContext


class HeadFormats:
    """What the head knows of its streams' formats, including the publishes that are running."""

    def __init__(self, context: PublishContext) -> None:
        self._context = context
        self._records = context.driver.view.records
        self._running: dict[str, tuple[int, bytes]] = {}  # stream -> its number and step

    def checked(self, stream: str, given: Format | None) -> Format | None:
        """Return the format to sign. Without one, a main stream keeps its name. Raises RefusedError."""
        latest = self._records.head_header(stream)
        known, main = latest.format if latest else None, owner(stream, given)
        if known and known.is_further and not (given and given.is_further and given.name == known.name):
            raise RefusedError(
                f"stream {stream} is the format {known.name} of {owner(stream, known)}: publish that stream with "
                "formats, so that a version is the same step in all of them"
            )
        if given is None:
            return known and Format(known.name, False, secrets.token_bytes(STEP_BYTES), tags_of([known.name]))
        members = {each.name: each.stream for each in formats_of(self._records, main)}
        if given.is_further and latest and not (known and known.is_further):
            raise RefusedError(
                f"the format {given.name} needs the name of stream {stream}, which is in use: "
                "give the format another name, or delete that stream"
            )
        own = next((name for name, each in members.items() if each == main), "")
        if given.is_further and (main == stream or not own):
            raise RefusedError(
                f"stream {stream} cannot hold a further format of {main} yet: "
                "first publish the main stream with formats"
            )
        if members.get(given.name, stream) != stream or (own not in {"", given.name} and not given.is_further):
            held = ", ".join(f"{name} in {each}" for name, each in members.items() if name)
            raise RefusedError(f"stream {stream} cannot hold the format {given.name}, because {main} has {held}")
        return given

    def newest(self, stream: str, own: Format | None) -> str:
        """Return the stream of the format that has the newest version, or `stream` if it has no formats."""
        members = [each for each in formats_of(self._records, owner(stream, own)) if not each.is_dropped]
        return max(members, key=lambda each: each.latest.version).stream if members else stream

    def warnings(self, stream: str, own: Format | None) -> tuple[str, ...]:
        """Name the formats that a version with this format drops."""
        members = formats_of(self._records, main := owner(stream, own))
        if dropped := [each.name for each in members if not each.is_dropped and own and not each.is_in(own)]:
            return (_dropping(main, dropped),)
        return ()

    def first_free(self, stream: str, own: Format | None) -> int:
        """Return the lowest version number that does not conflict with the stream's other formats."""
        if own is None and not formats_of(self._records, stream):
            return 0
        return first_free(own.step if own else b"none", self._used(owner(stream, own), stream))

    @contextlib.contextmanager
    def publishing(self, stream: str, version: int, own: Format | None) -> Iterator[None]:
        """Count a number as used while the context lasts."""
        self._running[stream] = version, own.step if own else b""
        try:
            yield
        finally:
            del self._running[stream]

    def _used(self, main: str, without: str) -> Iterator[tuple[int, bytes]]:
        """Yield the numbers that the other formats have signed or may have signed, with their steps if known."""
        records, driver = self._records, self._context.driver
        claims = driver.signed_before, driver.fence.signed_here
        if lost := driver.signed_before.get(without):  # even in an earlier epoch, since the other formats will skip it
            yield lost[1], b""
        for stream in {main, *records.streams, *self._running, *claims[0], *claims[1]} - {without}:
            latest = records.head_header(stream)
            if stream != main and not stream.startswith(main + SEPARATOR):
                continue
            if latest and main_stream(records, stream) != main:  # without a header, it may be a format that was lost
                continue
            steps = {latest.version: latest.format.step} if latest and latest.format else {}
            steps |= [self._running[stream]] if stream in self._running else []
            mark = self._context.mark(stream)
            numbers = [each.version for each in (latest, mark) if each]
            numbers += [each[stream][1] for each in claims if stream in each]
            yield from ((number, steps.get(number, b"")) for number in (*numbers, *steps))


def _dropping(stream: str, names: Sequence[str]) -> str:
    return (
        f"this version drops {format_names([name or 'the unnamed format' for name in names])} from the formats of "
        f"{stream}: those hosts get no rollouts until a version has their format again"
    )
