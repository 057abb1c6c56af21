"""Find a gateway's streams by the names that routers and users have for them.

The stream of a further format, such as `qwen.fp8`, also goes by the name of its main stream.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from collections.abc import Set as AbstractSet

from aiohttp import web

from .access import STREAM_HEADER
from .update.follower import Follower


class StreamNames(AbstractSet[str]):
    """All names of the streams in `followers`, which the gateway keeps current."""

    def __init__(self, followers: Mapping[str, Follower]) -> None:
        self.followers = followers

    def __iter__(self) -> Iterator[str]:
        return iter({name for each in self.followers.values() for name in each.names})

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __contains__(self, name: object) -> bool:
        return any(name in each.names for each in self.followers.values())

    def own(self, name: str) -> str:
        """Return the stream that the gateway follows under this name, or else the name itself."""
        found = [each.target.stream for each in self.followers.values() if name in each.names]
        return name if name in found or not found else found[0]

    def routed(self, request: web.Request) -> str:
        """Return the stream that the gateway follows for a request's router, or "" without a router."""
        return self.own(request.headers.get(STREAM_HEADER, ""))

    def named(self, request: web.Request, stream: str) -> str:
        """Return the name under which a request's router knows one of the gateway's streams."""
        return request.headers[STREAM_HEADER] if stream and self.routed(request) == stream else stream
