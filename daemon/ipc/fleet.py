"""Define the bodies of the fleet API: host list, barrier and gateway registration."""

import re
from collections.abc import Set as AbstractSet
from typing import Annotated, Final, Literal, cast

import msgspec

from ...protocol.ids import StreamName
from ...protocol.wire.manifest import Cause, CheckResult, EngineState, Phase, Reload, ShortId
from ...protocol.wire.reports import MAX_REACHED, SettingsReport, UpdateCall
from .public_paths import by_field_names, use_public_paths, with_new_fields
from .schemas import StreamFormat

Until = Literal["committed", "serving"]
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_FAILED: Final = re.compile("the last update failed|cannot be loaded")


class FleetGateway(msgspec.Struct, frozen=True, kw_only=True):
    """One engine on a host."""

    url: str
    ready: bool
    serving: int | None
    """The version that the engine has confirmed."""
    lag: int | None
    """Published versions that are newer than `serving`."""
    problem: str = ""
    method: str = ""
    """How the version was loaded: "delta", "full", "adapter", or "start" if the engine started on it."""
    reachable: bool | None = None
    """Whether `patchswarm route` can send it requests; null if no router runs for the stream."""
    restarting: bool = False
    """Whether `patchswarm serve` is starting the engine. The gateway then holds the requests that ask to wait."""
    reloading: bool = False
    """Whether the engine reloads in its turn. The gateway holds requests meanwhile, so routers prefer the others."""
    settings: str = ""
    """"match" if its settings are the declared ones; "refused" if they contradict a binding declaration; "differs" if
    they contradict an advisory one, or are unlike most engines'; "unchecked" if they cannot be compared with the
    declaration; empty otherwise."""
    settings_note: str = ""
    """The flags in question, or why it is unchecked."""
    held_at: int | None = None
    """The version at which it is held. It then gets only the requests that name that version."""


class FleetHost(msgspec.Struct, frozen=True, kw_only=True):
    """One host in one stream."""

    name: str
    node: str
    site: str
    role: str
    """"rollout", "publisher", or "worker" for a host that stores the stream and needs no gateway for it."""
    online: bool
    source: str
    """"report"; "record" if only its gossiped committed version is known; "pending" until its first report."""
    last_contact_s: float
    """Seconds since the last contact."""
    epoch: int | None = None
    committed: int | None = None
    lag: int | None = None
    """Published versions that are newer than `committed`."""
    serving: int | None = None
    """The oldest version among its engines; null unless all of them have confirmed weights."""
    gateways: list[FleetGateway] = []
    problem: str = ""
    seconds: dict[str, float] = {}
    """Time that the committed version spent in each stage here: publish, download, rebuild, load."""
    release: str | None = None
    """The version of patchswarm that its daemon runs; "older" if that is before 0.4.0, and null if it is not known."""
    awaited_folder: str = ""
    """The folder for which a trainer's update call waits there, unless the latest version will answer that call."""
    warning: str = ""
    """The `settings_note` of an engine that serves all the same."""
    held_at: int | None = None
    """The oldest of its engines' holds, if all of them are held. Barriers then leave it out."""
    round_trip_s: float | None = None
    """The round trip to the answering node's router, or else to the farthest of the stream's routers."""
    rollout_received_bytes: int | None = None
    """The bytes of POST requests that its gateways took for their engines, in all streams, since its daemon started."""
    rollout_sent_bytes: int | None = None
    """The bytes of the responses to those requests."""
    tunnel_received_bytes: int | None = None
    """The compressed bytes that the host has received through tunnels since its daemon started."""
    tunnel_sent_bytes: int | None = None
    """The compressed bytes that the host has sent through tunnels since its daemon started."""
    failure: str = ""
    """Why it cannot get or load the version that it should serve, in more words than `problem` has room for."""
    format: str = ""
    """The format that the host serves or stores, if the stream has formats."""
    dropped: bool = False
    """The newest step was published without that format, so no barrier counts the host."""

    __reduce__ = by_field_names


class FleetStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Response of GET …/fleet. Hosts are sorted by site and name."""

    stream: str
    epoch: int | None
    latest: int | None
    hosts: list[FleetHost]
    warnings: list[str] = []
    """The engines' `settings_note`s in a few lines, with the hosts that have each."""
    formats: list[StreamFormat] = []
    """If the stream has formats, `hosts` has the hosts of all of them, and `latest` is the newest version of any."""

    __reduce__ = with_new_fields("formats")


class BarrierResult(msgspec.Struct, frozen=True, kw_only=True):
    """Response of GET …/barrier, and the `context` of its timeout."""

    stream: str
    version: int
    until: Until
    required: int
    reached: int
    total: int
    """Online hosts that count."""
    stragglers: list[FleetHost]
    """The counted hosts that lack the version. A host that "most" has left out has the reason in its `problem`."""
    refused: list[FleetHost] = []
    """The hosts that do not count because they contradict the declared engine settings."""


class ServedVersion(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Weights that an engine has confirmed."""

    epoch: _Number
    version: _Number
    method: Annotated[str, msgspec.Meta(max_length=16)] = ""


class Turn(msgspec.Struct, frozen=True, kw_only=True):
    """An engine's place in its stream's rolling restart or reload. A setup is a config and a tokenizer."""

    stream: StreamName
    id: ShortId
    """Orders the engines that wait."""
    phase: Phase
    setup: ShortId
    """The digest of the setup that it needs or, while it is "running", of the one that it has started with."""
    failed: ShortId = ""
    """The digest of the last setup with which the engine failed to start."""
    cause: Cause = ""
    reload: Reload = Reload.NONE
    serves: tuple[_Number, _Number] = (0, 0)
    """Its epoch and version while it waits to reload."""

    @property
    def state(self) -> EngineState:
        """The turn as the `EngineState` of a node's record."""
        return EngineState(**msgspec.structs.asdict(self))


class FleetTurns(msgspec.Struct, frozen=True, kw_only=True):
    """Response of GET …/turns."""

    nodes: dict[str, list[Turn]]
    """The stream's engines, by the IDs of their online nodes."""
    lag_s: float
    """How long a node may delay reporting a change. It grows with the fleet."""
    awaited: tuple[int, int] = (0, 0)
    """The newest epoch and version for which a barrier may be waiting."""

    @property
    def fleet(self) -> dict[bytes, list[EngineState]]:
        """`nodes`, as in their records."""
        return {bytes.fromhex(node): [each.state for each in turns] for node, turns in self.nodes.items()}


class Registration(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Body of PUT /v1/gateways/{name}. It expires unless it is sent again within `ttl_s`."""

    url: Annotated[str, msgspec.Meta(max_length=200, pattern="^(https?://[!-~]+)?$")] = ""
    """Where clients reach the engine. A wildcard host is replaced by the node's advertised host."""
    streams: dict[str, ServedVersion | None] = {}
    problem: str = ""
    """Why the gateway is not ready; empty if it is."""
    problems: dict[str, str] = {}
    """Replaces `problem` for these streams. An empty text says that the stream is ready."""
    refusals: dict[str, str] = {}
    """By stream, why the newest version cannot be loaded. The gateway may still be ready with an older one."""
    worker: bool = False
    """This host is part of an engine whose gateway runs elsewhere."""
    holds: list[StreamName] = []
    """The streams that such a `worker` needs on this host."""
    ttl_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 10.0
    listen: Annotated[str, msgspec.Meta(max_length=128)] = ""
    """IP:PORT at which this host's daemon reaches it, for tunnels. By default that of a wildcard or loopback `url`."""
    guest_port: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 0
    """Replaces that port for the tunnels of nodes that may not control generation; 0 for none."""
    restarting: bool = False
    """The engine is being started, and the gateway holds the requests that ask to wait."""
    turn: Turn | None = None
    check: CheckResult | None = None
    """What the engine's own delta checks have found."""
    calls: list[UpdateCall] = []
    """The trainer's update calls that wait for a version that is not published."""
    settings: dict[str, SettingsReport] = {}
    """By stream, the engine's settings and whether they are the declared ones."""
    held: dict[str, _Number] = {}
    """By stream, the version at which the engine is held. It may still be on its way there."""
    traffic: tuple[_Number, _Number] | None = None
    """The bytes of rollouts that the gateway has received and sent since its last registration."""
    failures: dict[str, str] = {}
    """By stream, why the engine has failed to load the version that it should serve, or to start."""

    def __reduce__(self) -> tuple[object, ...]:
        """Leave out the newest fields while they are unset, since a process of an earlier release would refuse them."""
        rebuild, (kind, fields) = cast("tuple[object, tuple[type, dict[str, object]]]", super().__reduce__())
        unset: tuple[object, ...] = ("traffic", None), ("failures", {})
        return rebuild, (kind, {name: each for name, each in fields.items() if (name, each) not in unset})


class GatewayName(msgspec.Struct, frozen=True, kw_only=True):
    """A gateway, by its host's `node` and its `url` in the fleet listing."""

    node: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$", max_length=64)]
    url: Annotated[str, msgspec.Meta(max_length=200)]


class RouterRegistration(msgspec.Struct, frozen=True, kw_only=True):
    """Body of PUT /v1/routers/{name}. It expires unless it is sent again within 10 seconds."""

    stream: StreamName
    reached: Annotated[
        list[Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{16}$", max_length=16)]],
        msgspec.Meta(max_length=MAX_REACHED),
    ] = []
    """IDs of the gateways to which the router can send requests."""
    tunnels: Annotated[list[GatewayName], msgspec.Meta(max_length=MAX_REACHED)] = []
    """The gateways for which it wants a port."""
    key: Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{64})?$", max_length=64)] = ""
    """The Ed25519 public key with which it signs control calls."""


class Tunnels(msgspec.Struct, frozen=True, kw_only=True):
    """Response of PUT /v1/routers/{name}."""

    connected: list[str] = []
    """The nodes that have a tunnel to this one."""
    ports: dict[str, int] = {}
    """By gateway ID, the port on 127.0.0.1 that leads to it."""
    cluster: str = ""
    """The cluster's ID, which the router names in its requests."""
    signed_key: bytes = b""
    """The router's `key`, signed by this node. Each registration renews it."""
    draining: list[str] = []
    """The nodes whose tunnel takes no new connections, and which `connected` leaves out."""


class Controller(msgspec.Struct, frozen=True, kw_only=True):
    """A node that may pause, resume and abort generation, and why."""

    node: str
    issuer: bool
    """It can enroll nodes, as the head can."""
    granted_by: list[str]
    publishes: list[str]
    """It has the right for these streams in any case."""
    key: bytes
    serial: int
    """The serial number of the node's latest record."""
    addresses: list[str]

    def controls(self, streams: AbstractSet[str]) -> bool:
        """Return whether it has the right for a gateway that follows these streams."""
        return self.issuer or bool(self.granted_by) or not streams.isdisjoint(self.publishes)


class Controllers(msgspec.Struct, frozen=True, kw_only=True):
    """Response of GET /v1/controllers."""

    cluster: str
    node: str
    """The node that answers."""
    controllers: list[Controller]
    grants: list[str] = []
    """The nodes to which it has granted the right, including those that have been away for too long to be listed."""


class Vouches(msgspec.Struct, frozen=True, kw_only=True):
    """Response of GET /v1/vouches."""

    vouched: list[CheckResult] = []
    """The results of delta checks for which an issuer vouches. Nothing has passed in a withdrawn one."""
    witnesses: list[str] = []
    """On an issuer, the IDs of the nodes and invites whose results it takes over."""
    revocations: int = 0
    """How many keys the cluster has revoked. If this has risen, a vouch that is gone may be a revoked issuer's."""


def failure_of(host: FleetHost) -> str:
    """Return why a host cannot load a version, or "". Up to 0.5.0, only the wording of its problem shows that."""
    return host.failure or (host.problem if _FAILED.search(host.problem) else "")


def unfit_hosts(result: BarrierResult) -> dict[str, str]:
    """Describe the stragglers that have a problem, by node."""
    unfit = (each for each in result.stragglers if each.problem)
    return {each.node: printable(host_name(each, each.failure or each.problem)) for each in unfit}


def host_name(host: FleetHost, *facts: str) -> str:
    """Name a host in a message, with its node, its format if it has one, and those of `facts` that are not empty."""
    return f"{host.name} ({', '.join(filter(None, [host.node[:10], host.format and f'format {host.format}', *facts]))})"


def printable(text: str) -> str:
    """Escape the control characters in a text that hosts have written."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


use_public_paths(__name__)
