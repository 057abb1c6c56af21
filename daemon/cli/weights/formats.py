"""Resolve the --format option of the commands that read one format of a stream."""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING, Final

import click

from ...errors import BadInputError

if TYPE_CHECKING:
    from ...client.client import Client
    from ...ipc.schemas import StreamFormat

_POLL_S: Final = 0.5

option = click.option("--format", "format_name", metavar="NAME", help="One of the stream's formats, such as fp8.")


def check_name(client: Client, stream: str) -> None:
    """Raise UnknownStreamError for the name STREAM.FORMAT of a first format."""
    from ....protocol.gossip.formats import named_main
    from ...ipc.errors import LocalError
    from ...ipc.first_format import misnamed_format

    error = None
    if named_main(stream) != stream:
        with contextlib.suppress(LocalError):  # the command's own call says what is wrong
            error = misnamed_format(client.cluster_streams(), stream)
    if error:
        raise error


def all_formats(client: Client, stream: str) -> list[StreamFormat]:
    """Return the formats of which `stream` is one, with the main stream's first. An ordinary stream has none."""
    from ...ipc.errors import LocalError
    from ...ipc.formats import main_stream_in

    with contextlib.suppress(LocalError):  # the command has done its work
        cluster = client.cluster_streams()
        return (cluster.formats or {}).get(main_stream_in(cluster, stream)[0], [])
    return []


def chosen_stream(client: Client, stream: str, name: str | None) -> str:
    """Return the stream of the format `name`, or `stream` without one. Raises BadInputError."""
    from ...ipc.formats import format_name, formats_in

    check_name(client, stream)
    if name is None:
        here = followed_formats(client, stream)
        if here and stream not in here.values():
            raise BadInputError(
                f"this node has {stream} only as {', '.join(here)}", remedy="choose the format with --format"
            )
        return stream
    streams = {each.name: each.stream for each in formats_in(client.cluster_streams(), stream) if each.name}
    if (name := format_name(name)) not in streams:
        remedy = f"name one of {', '.join(streams)}" if streams else "leave --format out"
        raise BadInputError(f"stream {stream} has no format {name}", remedy=remedy)
    return streams[name]


def await_format(client: Client, stream: str, name: str, wait_s: float) -> float:
    """Wait while a format's first version may still come, and return the time left. Raises VersionNotReadyError."""
    from ....protocol.gossip.formats import tags_of
    from ...ipc.errors import VersionNotReadyError
    from ...ipc.formats import format_name, formats_in

    name, deadline_s = format_name(name), time.monotonic() + wait_s
    while True:
        cluster, left_s = client.cluster_streams(), deadline_s - time.monotonic()
        names = {each.name for each in formats_in(cluster, stream)}
        if name in names or (names and tags_of([name]) not in cluster.format_tags.get(stream, b"")):
            return max(left_s, _POLL_S)
        if left_s <= 0:
            raise VersionNotReadyError(
                f"no version of {stream} in the format {name} has arrived within {wait_s:g} s",
                remedy="check that its trainer names that format, or wait longer",
            )
        time.sleep(min(left_s, _POLL_S))


def followed_formats(client: Client, stream: str) -> dict[str, str]:
    """Return the streams of the formats that the node follows, by name. An ordinary stream has none."""
    from ...ipc.errors import LocalError

    with contextlib.suppress(LocalError):  # the command's own call says what is wrong
        cluster = client.cluster_streams()
        followed = {each.stream for each in cluster.streams if each.followed}
        formats = (cluster.formats or {}).get(stream, [])
        return {each.name or stream: each.stream for each in formats if each.stream in followed}
    return {}
