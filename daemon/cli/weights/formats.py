"""Let a command that reads one format of a stream take its name."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

import click

from ...errors import BadInputError

if TYPE_CHECKING:
    from ...client.client import Client

option = click.option("--format", "format_name", metavar="NAME", help="One of the stream's formats, such as fp8.")


def chosen_stream(client: Client, stream: str, name: str | None) -> str:
    """Return the stream of the format `name`, or `stream` without one. Raises BadInputError."""
    from ...ipc.formats import format_name, formats_in

    if name is None:
        here = followed_formats(client, stream)
        if here and stream not in here.values():
            raise BadInputError(f"this node has {stream} only as {', '.join(here)}", remedy="name that with --format")
        return stream
    streams = {each.name: each.stream for each in formats_in(client.cluster_streams(), stream) if each.name}
    if (name := format_name(name)) not in streams:
        remedy = f"name one of {', '.join(streams)}" if streams else "leave --format out"
        raise BadInputError(f"stream {stream} has no format {name}", remedy=remedy)
    return streams[name]


def followed_formats(client: Client, stream: str) -> dict[str, str]:
    """Return the streams of the formats that the node follows, by name. An ordinary stream has none."""
    from ...ipc.errors import LocalError

    with contextlib.suppress(LocalError):  # the command's own call says what is wrong
        cluster = client.cluster_streams()
        followed = {each.stream for each in cluster.streams if each.followed}
        formats = (cluster.formats or {}).get(stream, [])
        return {each.name or stream: each.stream for each in formats if each.stream in followed}
    return {}
