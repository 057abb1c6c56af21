"""Find the stream that holds a host's chosen format, and warn if that format is dropped or deleted.

Only a signed header says whether a format is the main stream or a further one, so a host may have to wait for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable, Iterator
from typing import Final

import structlog

from ...protocol.gossip.formats import SEPARATOR, format_stream, named_main, tags_of
from ...protocol.wire.manifest import FORMAT_TAG_BYTES
from ..client.aio_client import AsyncClient
from ..config.schema import NOT_SERVED
from ..errors import BadInputError
from ..ipc.errors import LocalError, NotRunningError
from ..ipc.first_format import misnamed_format
from ..ipc.fleet import Registration
from ..ipc.formats import formats_in, main_stream_in
from ..ipc.schemas import ClusterStreams, StreamFormat
from .update.follower import Follower

_log: Final = structlog.get_logger(__name__)

UNKNOWN_S: Final = 10.0
"""How long a format's name must be missing before it counts as wrong. A daemon's first list may be out of date."""
_POLL_S: Final = 0.5
_WATCH_S: Final = 5.0
_SETTLED_S: Final = 60.0
"""The time that a daemon which follows only served formats needs to stop following its previous format."""


class FormatChoice:
    """The format `name` of `stream`. `tell` gets each new reason for the wait."""

    def __init__(self, client: AsyncClient, stream: str, name: str, tell: Callable[[str], None] = _log.info) -> None:
        self._client, self._stream, self._name, self._tell = client, stream, name, tell
        self.reason = f"asking the cluster for the formats of stream {stream}"

    async def stream(self, *, gives_up: bool) -> str:
        """Wait until the format is known, and return its stream.

        Raises BadInputError for a wrong name or an old daemon. Without `gives_up`, it keeps waiting instead.
        """
        holder, wrong_s = f"format-{secrets.token_hex(8)}", 0.0
        while True:
            cluster, is_heard = await self._ask()
            try:
                if found := self._find(cluster):
                    return found
            except BadInputError as error:
                wrong_s = wrong_s + _POLL_S if is_heard else 0.0
                if gives_up and (cluster.formats is None or wrong_s >= UNKNOWN_S):
                    raise
                self._say(error.args[0])
            else:
                wrong_s = 0.0
                self._say(self._awaited(cluster))
                # The daemon then leaves a format that this home served before, and is ready for the first version.
                if all(each.stream != self._further for each in cluster.streams):
                    with contextlib.suppress(LocalError):
                        await self._client.register_gateway(holder, Registration(worker=True, holds=[self._further]))
            await asyncio.sleep(_POLL_S)

    @property
    def _further(self) -> str:
        return format_stream(self._stream, self._name)

    def _find(self, cluster: ClusterStreams) -> str:
        """Return the format's stream, or "" if it may still come. Raises BadInputError."""
        main, own = main_stream_in(cluster, self._stream)
        if main != self._stream:
            if own == self._name:
                return self._stream
            raise BadInputError(f"stream {self._stream} is the format {own} of {main}", remedy=f"use --stream {main}")
        formats = formats_in(cluster, main)
        if found := next((each.stream for each in formats if each.name == self._name), ""):
            return found
        tags = cluster.format_tags.get(main, b"")
        coming = {tags[at : at + FORMAT_TAG_BYTES] for at in range(0, len(tags), FORMAT_TAG_BYTES)}
        if not formats or tags_of([self._name]) in coming:
            return ""
        more = len(coming - {tags_of([each.name]) for each in formats})
        raise BadInputError(
            f"stream {main} has no format {self._name}; it has {_listed(formats)}"
            + (f", and {more} more whose first version has not arrived" if more else ""),
            remedy=f"name one of those or, to wait until the trainer adds it, use only --stream {self._further}",
        )

    def _awaited(self, cluster: ClusterStreams) -> str:
        known = {each.stream: each for each in cluster.streams if not each.deleted}
        text = f"waiting for the first version of stream {self._stream} in the format {self._name}"
        if self._stream not in known:
            return text + (f"; so far the cluster has only {', '.join(list(known)[:8])}" if known else "")
        if known[self._stream].version is not None and not formats_in(cluster, self._stream):
            return f"{text}; so far its trainer names no formats"
        return text

    async def _ask(self) -> tuple[ClusterStreams, bool]:
        """Wait for the daemon's list, and return it with whether the daemon would hear of a new version."""
        while True:
            try:
                has_peer = any(each.connected for each in await self._client.peers())
                is_heard = has_peer or any(each.publisher for each in await self._client.streams())
                return await self._client.cluster_streams(), is_heard
            except LocalError as error:
                self._say("waiting for the daemon" + ("" if isinstance(error, NotRunningError) else f": {error}"))
            await asyncio.sleep(_POLL_S)

    def _say(self, reason: str) -> None:
        if reason != self.reason:
            self.reason = reason
            self._tell(reason)


async def watch_formats(client: AsyncClient, model: Follower) -> None:
    """Warn if the model's format is dropped, deleted or replaced, and of others that take room, until cancelled."""
    stream, said, settled_s = model.target.stream, dict[str, str](), time.monotonic() + _SETTLED_S
    first = ""
    while True:
        await asyncio.sleep(_WATCH_S)
        if not model.view.format and (model.view.status or named_main(stream) == stream):
            continue
        first = first or model.view.format
        with contextlib.suppress(LocalError):
            cluster, main = await client.cluster_streams(), model.view.main_stream or stream
            formats = (cluster.formats or {}).get(main, [])
            absence = dict(_absence(cluster, main, stream))
            model.view.absence = "".join(f"{text}; {remedy}" for text, remedy in absence.items())
            due = absence | dict(_drop(formats, main, stream))
            if model.view.format != first:
                text = f"stream {stream} now has the format {model.view.format} instead of {first}"
                due[text] = f"restart this host with --format {first} if it needs that one"
            if time.monotonic() >= settled_s and model.view.status and not absence and not model.view.status.publisher:
                due |= _other_formats(cluster, formats, stream)
            for text in due.keys() - said.keys():
                _log.warning(text, remedy=due[text])
            said = due


def _absence(cluster: ClusterStreams, main: str, stream: str) -> Iterator[tuple[str, str]]:
    """Yield why a format's stream gets no versions.

    If its main stream was deleted too, this is an ordinary deletion.
    """
    deleted = cluster.deletions.keys() - {each.stream for each in cluster.streams if not each.deleted}
    if error := misnamed_format(cluster, stream):
        main, _, name = stream.rpartition(SEPARATOR)
        text = f"stream {stream} was deleted, and {name} is now the first format of {main}"
        yield text if stream in deleted else error.detail, f"restart this host with --stream {main} --format {name}"
    elif stream in deleted and main not in deleted:
        yield (
            f"this host's format was deleted from stream {main}",
            "start this host with another --format, or name this one on the trainer again",
        )


def _drop(formats: list[StreamFormat], main: str, stream: str) -> Iterator[tuple[str, str]]:
    for own in formats:
        if own.stream == stream and own.dropped:
            yield (
                f"the trainer has dropped this host's format, so it gets no rollouts; {main} has {_listed(formats)}",
                f"start this host with another --format, or name {own.name} on the trainer again",
            )


def _other_formats(cluster: ClusterStreams, formats: list[StreamFormat], stream: str) -> Iterator[tuple[str, str]]:
    names = {each.stream: each.name for each in formats if each.stream != stream}
    for each in cluster.streams:
        if each.stream in names and each.followed:
            yield (
                f"this host's daemon also downloads the format {names[each.stream]}",
                f"unless that is used here, add '{NOT_SERVED}' to streams.follow in its config.toml",
            )
        elif each.stream in names and each.stored:
            remedy = f"'patchswarm stream free {each.stream}' deletes the files"
            yield f"this host still has the files of the format {names[each.stream]}", remedy


def _listed(formats: list[StreamFormat]) -> str:
    return ", ".join(each.name + (" (dropped)" if each.dropped else "") for each in formats if each.name)
