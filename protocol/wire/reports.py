"""Define the signed objects with which hosts report their versions to an observer. Neither is stored."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, ClassVar, Final

import msgspec

from ..ids import Attempt, Counter, Digest, StreamName, digest

MAX_SUBSCRIBED: Final = 768
"""The most streams in one subscription. This is more than a cluster can hold."""
MAX_GATEWAYS: Final = 32
"""The most gateways in one host's report. With MAX_TEXT, this keeps one stream's report within a frame."""
MAX_TEXT: Final = 200
MAX_FAILURE: Final = 1000
MAX_REACHED: Final = 8192
"""The most gateways in one router's report."""
REACHED_ID_BYTES: Final = 4
RESTART: Final = "restart"
"""The `method` of a gateway that serves nothing because its engine is being started."""
RELOAD: Final = "reload"
"""The `method` of a gateway whose engine reloads in its turn."""
MAX_AWAITED: Final = 64
MAX_ROUND_TRIPS: Final = 32
ROUTER_ID_BYTES: Final = 8

Order = tuple[Counter, Counter]
"""(epoch, version)."""
Text = Annotated[str, msgspec.Meta(max_length=MAX_TEXT)]


class Role(IntEnum):
    """A node's part in one stream."""

    NONE = 0  # does not follow it
    ROLLOUT = 1
    PUBLISHER = 2
    WORKER = 3  # needs no gateway for it: part of a multi-host engine, a router, or a host that serves other streams


class SettingsReport(msgspec.Struct, frozen=True, array_like=True):
    """An engine's settings, and its gateway's verdict on whether they match the stream's declaration."""

    values: Annotated[bytes, msgspec.Meta(max_length=MAX_TEXT)] = b""
    """The settings by which engines are compared with each other; empty if they are unknown."""
    verdict: Annotated[str, msgspec.Meta(max_length=16)] = ""
    """"match", "differs", "refused" or "unchecked"; empty without a declaration."""
    note: Annotated[str, msgspec.Meta(max_length=MAX_TEXT, pattern="^[ -~]*$")] = ""
    refused_through: Order | None = None
    """The newest version that the engine will not serve unless somebody changes its flags."""
    declaration: Annotated[bytes, msgspec.Meta(max_length=8)] = b""
    """The `declaration_id` of the declaration that the verdict is about."""


class GatewayReport(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """One engine on a host. `problem` is empty while it is ready; `load_ms` runs from commit to serving."""

    min_fields: ClassVar[int] = 5
    url: Text
    serving: Order | None
    problem: Text = ""
    method: Annotated[str, msgspec.Meta(max_length=16)] = ""
    load_ms: Counter | None = None
    settings: SettingsReport | None = None
    held_at: Counter | None = None
    """The version at which the engine is held."""

    @property
    def is_refused(self) -> bool:
        """Whether the engine contradicts a binding declaration, and no planned restart will fix that."""
        return self.settings is not None and self.settings.refused_through is not None

    @property
    def is_aside(self) -> bool:
        """Whether the engine takes no training rollouts, so that no barrier waits for it."""
        return self.is_refused or self.held_at is not None


class StreamReport(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """One stream on a host. The durations belong to the committed version."""

    min_fields: ClassVar[int] = 8
    stream: StreamName
    role: Role
    committed: Order | None = None
    gateways: Annotated[tuple[GatewayReport, ...], msgspec.Meta(max_length=MAX_GATEWAYS)] = ()
    problem: Text = ""
    publish_ms: Counter | None = None
    download_ms: Counter | None = None
    rebuild_ms: Counter | None = None
    aside: Annotated[tuple[GatewayReport, ...], msgspec.Meta(max_length=MAX_GATEWAYS)] = ()
    """The gateways that take no training rollouts. They are not in `gateways`, and a host that has no others is a
    WORKER, so that the barriers and routers of earlier releases leave them out too."""
    failure: Annotated[str, msgspec.Meta(max_length=MAX_FAILURE)] = ""
    """Why the host cannot get or load the version that it should serve. Earlier releases see only the problems."""


def gateway_id(node: bytes, url: str) -> bytes:
    """Return the 8 bytes that name a gateway in the fleet. Its URL alone does not: private addresses repeat."""
    return digest(node + url.encode())[:8]


def declaration_id(declared: str) -> bytes:
    """Return the 8 bytes that name a version's declared engine settings, or none if it declares nothing."""
    return digest(declared.encode())[:8] if declared else b""


class RouterReport(msgspec.Struct, frozen=True, array_like=True):
    """The gateways to which a node's router can send requests, as the first REACHED_ID_BYTES of each one's ID."""

    stream: StreamName
    reached: Annotated[bytes, msgspec.Meta(max_length=MAX_REACHED * REACHED_ID_BYTES)]


class UpdateCall(msgspec.Struct, frozen=True, array_like=True):
    """A trainer's update call that waits at a gateway for `folder`. The version `latest` does not satisfy it."""

    stream: StreamName
    folder: Text
    latest: Order


class TrafficReport(msgspec.Struct, frozen=True, array_like=True):
    """A host's rollout traffic in all streams. Each pair is the bytes received and sent since its daemon started."""

    rollouts: tuple[Counter, Counter] | None = None
    """The bytes at the host's gateways, or None if no gateway counts them."""
    tunnels: tuple[Counter, Counter] | None = None
    """The bytes in the host's tunnels after compression, or None until a tunnel has carried data."""
    round_trips_us: Annotated[
        tuple[tuple[Annotated[bytes, msgspec.Meta(max_length=ROUTER_ID_BYTES)], Counter], ...],
        msgspec.Meta(max_length=MAX_ROUND_TRIPS),
    ] = ()
    """The round trips to the router nodes, each named by the first ROUTER_ID_BYTES of its ID."""


class Subscription(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Asks every node to report these streams, now and whenever they change. Signed by the observer."""

    domain: ClassVar[bytes] = b"patchswarm subscription 1\0"
    observer: Digest
    round: Counter
    streams: Annotated[tuple[StreamName, ...], msgspec.Meta(max_length=MAX_SUBSCRIBED)]
    awaited: Annotated[tuple[tuple[StreamName, Order], ...], msgspec.Meta(max_length=MAX_AWAITED)] | None = None
    """The versions that the observer's barriers want served. None, as from releases up to 0.3.0, means any version."""


class HostReport(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Answers one round of a subscription, in as many reports as the streams need. Signed by `node`."""

    domain: ClassVar[bytes] = b"patchswarm report 1\0"
    min_fields: ClassVar[int] = 8
    trims_nested: ClassVar[bool] = True
    observer: Digest
    round: Counter
    node: Digest
    incarnation: Attempt
    serial: Counter
    name: Text
    streams: Annotated[tuple[StreamReport, ...], msgspec.Meta(max_length=MAX_SUBSCRIBED)]
    lost: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=16)] = ()
    """Peers that reported through this node and have disconnected."""
    routers: Annotated[tuple[RouterReport, ...], msgspec.Meta(max_length=MAX_SUBSCRIBED)] = ()
    """The router's report for each of `streams` that this node routes."""
    calls: Annotated[tuple[UpdateCall, ...], msgspec.Meta(max_length=MAX_SUBSCRIBED)] = ()
    """The waiting update calls, at most one for each of `streams`."""
    traffic: TrafficReport | None = None
