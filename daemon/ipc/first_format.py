"""Recognize the name `STREAM.FORMAT` for a first format, which has no stream of its own."""

from __future__ import annotations

from ...protocol.gossip.formats import format_stream, named_main
from .errors import UnknownStreamError
from .schemas import ClusterStreams


def misnamed_format(cluster: ClusterStreams, stream: str) -> UnknownStreamError | None:
    """Return the error that says where the format is, or None for any other name."""
    if any(each.stream == stream and not each.deleted for each in cluster.streams):
        return None
    main = named_main(stream)
    for each in (cluster.formats or {}).get(main, []):
        if each.stream == main and format_stream(main, each.name) == stream:
            return UnknownStreamError(
                f"there is no stream {stream}: {each.name} is the first format of {main}, so it is in {main} itself",
                remedy=f"use the name {main}",
            )
    return None
