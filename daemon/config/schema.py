"""Define and load config.toml as one frozen value.

The structs below are the schema: their fields are the keys, their defaults the defaults, their
descriptions the comments of the file that `init` and `join` write.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Mapping
from enum import IntEnum
from pathlib import Path
from typing import Annotated, Any, Final, Literal, get_type_hints

import msgspec

from ...protocol.errors import MessageError
from ...protocol.gossip.formats import format_stream, named_main
from ...protocol.ids import FORMAT_NAME, check_stream_name, check_stream_pattern, matches_stream
from ..errors import BadInputError, ConfigError
from .home import WATCH, Home, write_private
from .mirror_url import check_url, is_writable
from .proxy import Proxy, check_exception, is_excepted
from .toml import convert, keys_of, load_tables, read_text, refuse_unknown, to_toml
from .units import Rate, Size, is_wildcard, parse_address, with_port

DEFAULT_PORT: Final = 7340

VERSION: Final = 1
"""The schema version. Raise it when a key is removed or changes its meaning, so that old files are not misread."""


def _doc(description: str) -> msgspec.Meta:
    return msgspec.Meta(description=description)


def _check_stream(name: str, check: Callable[[str], object] = check_stream_name) -> None:
    try:
        check(name)
    except MessageError as error:
        raise ValueError(str(error)) from None


Count = Annotated[int, msgspec.Meta(ge=1, le=1024)]
Seconds = Annotated[float, msgspec.Meta(ge=0, le=366 * 86400)]


class _Unset(IntEnum):
    """Defaults that act as plain numbers, but can be told from the same number set explicitly in the file."""

    RETAIN_VERSIONS = ANCHOR_EVERY = 16


_GLOB: Final = re.compile(r"[*?]|\[!?[\w.-]+\]")
_UNSET_SHARE: Final = float("0.05")
"""The default of `pending_share`. Only its identity tells it from the same number set in the file."""

_UNSET_MEMORY: Final = Size(512 * 1024 * 1024)


class Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A table of the file."""


class Node(Section, frozen=True):
    """The node's site and addresses."""

    site: Annotated[
        str,
        msgspec.Meta(max_length=64),
        _doc("This node's site, for example 'us-east/provider-a'. Each chunk enters a site once."),
    ] = ""
    listen: Annotated[
        str,
        _doc("HOST:PORT to accept other nodes on; '' to accept none and only dial out (behind NAT)."),
    ] = f"0.0.0.0:{DEFAULT_PORT}"
    advertise: Annotated[
        tuple[str, ...],
        msgspec.Meta(max_length=8),
        _doc(
            "Addresses that peers dial, as HOST:PORT, or HOST for the listening port. "
            "Empty: the listen address, unless that is a wildcard."
        ),
    ] = ()
    seeds: Annotated[tuple[str, ...], _doc("HOST:PORTs of nodes to dial first.")] = ()
    dial_networks: Annotated[
        tuple[str, ...],
        msgspec.Meta(max_length=64),
        _doc(
            "Loopback, link-local or reserved networks in which peers may be dialed anyway, such as '169.254.7.0/24'."
        ),
    ] = ()
    name: Annotated[
        str, msgspec.Meta(max_length=200), _doc("This node's name in fleet listings; '' uses the hostname.")
    ] = ""
    proxy: Annotated[
        str, _doc("HTTP proxy for all connections to other nodes, as 'http://[USER:PASSWORD@]HOST:PORT'; '' for none.")
    ] = ""
    no_proxy: Annotated[
        tuple[str, ...],
        msgspec.Meta(max_length=64),
        _doc("Networks and domains that are dialed without the proxy, such as '10.0.0.0/8' or 'cluster.local'."),
    ] = ()
    tunnel: Annotated[
        bool, _doc("Let the cluster's routers reach this host's gateways over connections that this node dials.")
    ] = True

    def __post_init__(self) -> None:
        if self.proxy:
            Proxy.parse(self.proxy)
        for entry in self.no_proxy:
            check_exception(entry)
        for network in self.dial_networks:
            ipaddress.ip_network(network)
        for address in (*((self.listen,) if self.listen else ()), *self.addresses, *self.seeds):
            parse_address(address)
        for address in (*self.addresses, *self.seeds):
            if is_wildcard(parse_address(address)[0]):
                raise ValueError(f"{address!r} is a wildcard, which peers cannot dial; write this host's address")

    @property
    def addresses(self) -> tuple[str, ...]:
        """HOST:PORTs that other nodes are told to dial; empty when this node cannot be dialled."""
        if self.advertise:
            port = parse_address(self.listen)[1] if self.listen else 0  # which is none
            return tuple(with_port(address, port) for address in self.advertise)
        return () if not self.listen or is_wildcard(parse_address(self.listen)[0]) else (self.listen,)

    def proxy_for(self, address: str) -> Proxy | None:
        """Return the proxy through which HOST:PORT is dialed, or None. Raises ValueError."""
        if not self.proxy or is_excepted(parse_address(address)[0], self.no_proxy):
            return None
        return Proxy.parse(self.proxy)


class Storage(Section, frozen=True):
    """Local checkpoints, retention and verification."""

    slot_dir: Annotated[
        Path,
        _doc(
            "Directory for checkpoints (<slot_dir>/<stream>/v<N>), relative to the home. "
            "Use RAM if a large model's files are rebuilt at each step."
        ),
    ] = Path("slots")
    slots: Annotated[
        int,
        msgspec.Meta(ge=1, le=4),
        _doc("Full copies of the checkpoint per stream. With 1, updates are applied in place."),
    ] = 2
    memory_limit: Annotated[
        Size,
        _doc(
            "Memory limit for chunks and patches in flight. Unless this key is set, each of a stream's two relative "
            "deltas may take up to 1/16 of the model's size, and rebuilds up to a quarter of the free memory. "
            "The same amount limits what waits for slow readers of tunnels in each process, beyond 256 KiB per request."
        ),
    ] = _UNSET_MEMORY
    retain_versions: Annotated[
        Count,
        _doc(
            "Versions per stream whose chunks are kept for others to fetch. Unless this key is set, "
            "older incremental patches stay too, up to retain_bytes or else 0.55 times the model's size."
        ),
    ] = _Unset.RETAIN_VERSIONS
    retain_bytes: Annotated[Size, _doc("Size limit of those chunks per stream; 0 for no limit.")] = Size(0)
    retain_age_s: Annotated[
        Seconds, _doc("Age limit of those chunks in seconds, from when this daemon got them; 0 for no limit.")
    ] = 0.0
    verify: Annotated[
        Literal["background", "full", "on_read"],
        _doc(
            "When a version's files are hashed: 'background' before the commit, with the signed checksums; "
            "'full' before the commit, with BLAKE3; 'on_read' only when something reads them."
        ),
    ] = "background"
    verify_every_s: Annotated[Seconds, _doc("Each slot is checked in full again at least this often, in seconds.")] = (
        3600.0
    )
    upkeep_share: Annotated[
        float,
        msgspec.Meta(gt=0, le=1),
        _doc("Maximum share of time spent scrubbing slots and chunks. Urgent checks are not limited."),
    ] = 0.1
    min_interval_s: Annotated[
        Seconds | Literal["auto"],
        _doc(
            "Minimum seconds between two commits of a stream; versions in between are applied together. "
            "'auto' waits only for slots on disk that nobody reads: 1 s per GB of model."
        ),
    ] = "auto"
    rebuild: Annotated[
        Literal["each_step", "on_demand"],
        _doc(
            "When the files are updated: at 'each_step', or 'on_demand' when something reads them. On a head, where "
            "init sets 'on_demand', it matters only if all ranks of a sharded trainer run there."
        ),
    ] = "each_step"
    pending_share: Annotated[
        float,
        msgspec.Meta(gt=0),
        _doc(
            "With 'on_demand', the files are also updated once the pending patches exceed this share of the model "
            "and 1 MiB. Unless this key is set, a host waits up to 224 to 320 steps or 1.1 to 1.6 times the model."
        ),
    ] = _UNSET_SHARE
    max_delta_bytes: Annotated[
        Size,
        _doc(
            "Size limit of a delta. A step whose delta is larger is loaded in full. With 0, "
            "several steps share a delta up to 2% of the model or 10 GiB, and a larger step is handed out whole."
        ),
    ] = Size(0)
    baseline: Annotated[
        Literal["auto", "slot_dir", "standby"],
        _doc(
            "The copy that a publish compares with. 'auto', which init sets, keeps one, in RAM if it fits and "
            "slot_dir is the default. 'slot_dir' keeps one, and a trainer node's share, always in slot_dir. "
            "'standby' keeps the head's copies as on any host."
        ),
    ] = "standby"

    @property
    def retains_by_bytes(self) -> bool:
        """Whether incremental patches older than `retain_versions` stay while there is room."""
        return self.retain_versions is _Unset.RETAIN_VERSIONS

    @property
    def limits_memory(self) -> bool:
        """Whether `memory_limit` is set, so that it also holds for a large model's deltas and write buffers."""
        return self.memory_limit is not _UNSET_MEMORY

    @property
    def explicit_pending_share(self) -> float | None:
        """`pending_share` if it is set, or None for the automatic limits."""
        return None if self.pending_share is _UNSET_SHARE else self.pending_share


NOT_SERVED: Final = "!not-served"
"""Earlier releases read this as the exclusion of one stream, so they can still use such a home."""


class Streams(Section, frozen=True):
    """Which streams this node follows."""

    follow: Annotated[
        tuple[str, ...],
        _doc(
            "Stream names or globs such as 'qwen-*'; '!NAME' excludes a stream. "
            "'!not-served' excludes those that no gateway on this host serves."
        ),
    ] = ("*",)

    def __post_init__(self) -> None:
        for name in self.follow:
            _check_stream(name, check_stream_pattern)

    def follows(self, stream: str, main: str = "") -> bool:
        """Whether the list selects `stream`. If that is a format of `main`, it may select that one instead."""
        is_inherited = main and matches_stream(self.follow, main)
        return matches_stream((*self.follow, stream) if is_inherited else self.follow, stream)


class Stream(Section, frozen=True):
    """One stream."""

    base: Annotated[
        Path | None,
        _doc("A local copy of the base model. If its hashes match, the first transfer is skipped."),
    ] = None
    anchor_every: Annotated[
        int,
        msgspec.Meta(ge=0, le=512),
        _doc(
            "On the head: versions between cumulative patches, which speed up catching up; 0 for never. Unless this "
            "key is set, they are made only if some host can use them."
        ),
    ] = _Unset.ANCHOR_EVERY
    full_every: Annotated[
        int,
        msgspec.Meta(ge=0, le=512),
        _doc("On the head: versions between snapshots; 0 makes one only when the patch chain grows long."),
    ] = 0
    keep_replica: Annotated[
        bool, _doc("On a trainer node of a sharded stream: also keep whole versions, for an engine on this host.")
    ] = False
    bands: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=16)] | Literal["auto"],
        _doc(
            "On the head: 1 makes patches fastest to apply, 4 makes them about 30% smaller. "
            "'auto' picks whichever reaches the hosts sooner, and 1 while a host that rebuilds on demand follows."
        ),
    ] = "auto"

    @property
    def always_anchors(self) -> bool:
        """Whether cumulative patches are made even if no host can use them."""
        return self.anchor_every is not _Unset.ANCHOR_EVERY


class _Defaults(Stream, frozen=True):
    """A stream's table that sets only default values. It equals no `Stream`, so a format with it inherits nothing."""


class Local(Section, frozen=True):
    """The HTTP API for this host."""

    socket: Annotated[Path, _doc("Unix socket of the API; relative to the home.")] = Path("patchswarm.sock")
    socket_mode: Annotated[str, _doc("Permissions of the socket, octal.")] = "0660"
    tcp: Annotated[
        str,
        _doc(
            f"Also serve the API on this loopback HOST:PORT, for example '127.0.0.1:{DEFAULT_PORT + 1}'; '' for none."
        ),
    ] = ""
    socket_rights: Annotated[
        tuple[Literal["read", "publish", "admin"], ...],
        _doc("What other users may do on the socket; the daemon's own user and root may do everything."),
    ] = ("read", "publish")
    token_file: Annotated[
        Path, _doc("File with the bearer token that allows reading and leasing over TCP; relative to the home.")
    ] = Path("token")
    publish_token_file: Annotated[Path, _doc("Token file that also allows publishing over TCP.")] = Path(
        "token-publish"
    )
    admin_token_file: Annotated[Path, _doc("Token file that allows everything over TCP.")] = Path("token-admin")

    def __post_init__(self) -> None:
        if not 0 <= self.mode_bits <= 0o777:
            raise ValueError(f"socket_mode {self.socket_mode!r} is outside 0000 to 0777")
        if self.tcp and parse_address(self.tcp)[0] not in {"127.0.0.1", "::1", "localhost"}:
            raise ValueError(
                f"tcp {self.tcp!r} is not loopback; write 127.0.0.1:PORT: the API must not face the network"
            )

    @property
    def mode_bits(self) -> int:
        """`socket_mode` as a number. Raises ValueError."""
        try:
            return int(self.socket_mode, 8)
        except ValueError:
            raise ValueError(f"socket_mode {self.socket_mode!r} is not octal, for example '0660'") from None


class Gateway(Section, frozen=True):
    """The gateway in front of this host's inference engine."""

    listen: Annotated[
        str, _doc("HOST:PORT of a gateway inside the daemon; '' for none. 'patchswarm gateway' runs one separately.")
    ] = ""
    engine: Annotated[
        Literal["sglang", "vllm", "openai", "none"],
        _doc("The engine type; 'none' on the other hosts of an engine that is spread over several."),
    ] = "sglang"
    engine_url: Annotated[str, _doc("The engine's URL, for example 'http://127.0.0.1:30000'.")] = ""
    stream: Annotated[str, _doc("The stream of the model's weights; '' when only adapters are followed.")] = ""
    loras: Annotated[tuple[str, ...], _doc("LoRA adapters, each as NAME=STREAM, STREAM, or a glob of streams.")] = ()
    commit_mode: Annotated[
        Literal["in_place", "quiesce"],
        _doc("A new version waits for the requests that it would break ('in_place'), or for all ('quiesce')."),
    ] = "in_place"
    max_lag_versions: Annotated[
        int, msgspec.Meta(ge=0), _doc("Not ready when more versions behind than this; 0 for no limit.")
    ] = 0
    max_lag_s: Annotated[Seconds, _doc("Not ready when behind for longer than this, in seconds; 0 for no limit.")] = 0.0
    patience_s: Annotated[
        Seconds, _doc("Default time that a request waits for the version it requires, in seconds.")
    ] = 30.0
    drain_s: Annotated[Seconds, _doc("Seconds that running requests may delay an update before they are aborted.")] = (
        120.0
    )
    load_timeout_s: Annotated[
        Seconds,
        _doc("Seconds that a reload may take. The limit grows to three times the engine's longest start or load."),
    ] = 600.0
    read_timeout_s: Annotated[
        Seconds, _doc("Seconds that the engine may send nothing for a request, which then gets 504 and is aborted.")
    ] = 14400.0
    body_limit: Annotated[Size, _doc("Largest request body.")] = Size(256 * 1024 * 1024)
    reload_path: Annotated[str, _doc("URL path that makes an 'openai' engine load new weights; '' for none.")] = ""
    group: Annotated[
        tuple[str, ...],
        msgspec.Meta(max_length=64),
        _doc("HOST:PORTs of the gateways on the engine's other hosts; a version is loaded when all of them hold it."),
    ] = ()
    group_token_file: Annotated[
        Path, _doc("File with the secret that the hosts of a group share; relative to the home.")
    ] = Path("group-token")
    update: Annotated[
        Literal["auto", "delta", "full"],
        _doc("'auto' applies deltas if the engine has the plugin, 'delta' requires the plugin, 'full' always reloads."),
    ] = "auto"
    engine_key_file: Annotated[
        str, _doc("File with the engine's admin or API key, relative to the home; '' uses $PATCHSWARM_ENGINE_KEY.")
    ] = ""
    advertise: Annotated[
        str,
        msgspec.Meta(max_length=180, pattern=r"^((https?://)?([A-Za-z0-9_.-]+|\[[0-9a-fA-F:.]+\])(:[0-9]{1,5})?/?)?$"),
        _doc("URL, HOST:PORT or HOST at which routers reach the gateway; '' derives it from the listen address."),
    ] = ""
    token_file: Annotated[
        str, _doc("File with the token that clients must send; '' uses $PATCHSWARM_GATEWAY_TOKEN, if it is set.")
    ] = ""
    tls_cert: Annotated[str, _doc("PEM certificate chain; '' serves plain HTTP.")] = ""
    tls_key: Annotated[str, _doc("The certificate's key, if that is a separate file.")] = ""
    not_ready_status: Annotated[
        int, msgspec.Meta(ge=400, le=599), _doc("HTTP status for an unmet version constraint; most routers retry 503.")
    ] = 409
    update_calls: Annotated[
        Literal["refuse", "wait"],
        _doc("'wait' serves the update and pause calls of slime, miles and prime-rl, and reports their numbers."),
    ] = "refuse"
    pause_timeout_s: Annotated[
        Seconds, _doc("A trainer's pause ends this long after its last call, if it does not resume.")
    ] = 300.0
    delta_check: Annotated[
        bool, _doc("Compare an engine's first delta with its own reload, and reload the modules that differ.")
    ] = True
    full_delta_check: Annotated[
        bool, _doc("Reload the whole model for that comparison, instead of one layer of each kind.")
    ] = False
    verify_period_s: Annotated[
        Seconds, _doc("Seconds within which every element in the engine is compared with its version; 0 for never.")
    ] = 3600.0
    grace_s: Annotated[Seconds, _doc("Seconds that running requests get to finish after SIGTERM.")] = 25.0
    control_from: Annotated[
        tuple[str, ...],
        msgspec.Meta(max_length=64),
        _doc("Further IP addresses or networks that may pause and abort without a router, such as '10.1.0.0/24'."),
    ] = ()
    restart_percent: Annotated[
        int,
        msgspec.Meta(ge=1, le=100),
        _doc(
            "Share of the engines that may restart for a new config, or do a long reload, at the same time; "
            "100 lets all do so at once."
        ),
    ] = 25
    stall_timeout_s: Annotated[
        Seconds, _doc("Seconds that the engine may take for a call that loads nothing, before it gets no requests.")
    ] = 25.0
    prefix_cache: Annotated[
        Literal["strict", "session"],
        _doc("'strict' reuses no prefix that other weights have cached; 'session' lets a session keep its own."),
    ] = "strict"
    prefix_cache_age: Annotated[
        int, msgspec.Meta(ge=1), _doc("How many versions old a session's cached prefix may be, if it keeps one.")
    ] = 8
    hold: Annotated[
        Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] | Literal["none"],
        _doc("The version at which the engine starts and stays, until a call moves or releases that hold."),
    ] = "none"
    format: Annotated[str, _doc("Which of the stream's formats to serve; '' for the first that it had.")] = ""

    def __post_init__(self) -> None:
        if self.format and not re.match(FORMAT_NAME, self.format.lower()):
            raise ValueError(f"format {self.format[:80]!r} is not a name such as fp8")
        if self.listen and not self.listen.endswith(":0"):
            parse_address(self.listen)
        for key in ("load_timeout_s", "stall_timeout_s", "read_timeout_s", "body_limit") if self.listen else ():
            if not getattr(self, key):
                raise ValueError(f"{key} is 0, so every request would fail; write a large value for no limit")
        if not self.pause_timeout_s:
            raise ValueError("pause_timeout_s is 0, so no pause would hold; write a large value for no limit")
        for network in self.control_from:
            ipaddress.ip_network(network)
        for address in self.group:
            parse_address(address)
        if self.stream:
            _check_stream(self.stream)
        if len(self.adapters) + len(self.adapter_patterns) != len(self.loras):
            raise ValueError(f"loras {list(self.loras)} name an adapter twice")

    @property
    def adapters(self) -> dict[str, str]:
        """The entries of `loras` that are no globs, name to stream. Raises ValueError."""
        adapters = {}
        for text in (each for each in self.loras if each not in self.adapter_patterns):
            name, equals, stream = text.partition("=")
            if not name or _GLOB.search(stream):
                raise ValueError(f"{text!r} is not NAME=STREAM; give a glob without a name, such as 'sweep-*'")
            adapters[name] = stream if equals else name
            _check_stream(adapters[name])
        return adapters

    @property
    def adapter_patterns(self) -> tuple[str, ...]:
        """The globs among `loras`. Raises ValueError."""
        patterns = tuple(each for each in self.loras if "=" not in each and _GLOB.search(each))
        for each in patterns:
            _check_stream(_GLOB.sub("x", each))
        return patterns


class Limits(Section, frozen=True):
    """Bandwidth and CPU limits."""

    upload: Annotated[Rate, _doc("Upload rate limit, for example '2Gbit/s'; '' for no limit.")] = Rate(0)
    download: Annotated[Rate, _doc("Download rate limit; '' for no limit.")] = Rate(0)
    lanes: Annotated[int, msgspec.Meta(ge=1, le=64), _doc("Maximum data connections to one node.")] = 16
    threads: Annotated[
        Count | Literal["auto"],
        _doc(
            "Threads that encode, rebuild or verify one version. "
            "'auto': one per core on the head; elsewhere a quarter of the cores, but at least two."
        ),
    ] = "auto"
    congestion: Annotated[
        str,
        msgspec.Meta(pattern=r"^[a-z0-9_]{1,15}$"),
        _doc(
            "TCP congestion control of data connections and tunnels. 'auto': cubic, but bbr while a path loses "
            "packets and for far tunnels; 'system': the kernel's default; or the name of an algorithm."
        ),
    ] = "auto"

    def threads_of(self, cores: int, *, is_head: bool) -> int:
        """`threads` as a number, for a daemon that may run on so many cores. The others are left to the engine."""
        if self.threads != "auto":
            return min(self.threads, cores)
        return cores if is_head else min(max(cores // 4, 2), cores)


class Mirror(Section, frozen=True):
    """An object store that the head fills, and that nodes read when no peer has a version."""

    url: Annotated[
        str,
        _doc(
            "s3://BUCKET/PATH, gs://…, az://…, file:///DIR, or https://HOST/PATH (read-only). "
            "'' is none on the head, and the head's on other nodes. "
            "Credentials come from the environment."
        ),
    ] = ""
    poll_s: Annotated[
        float,
        msgspec.Meta(ge=0.1, le=86400),
        _doc("Seconds between polls of the mirror while no peer can supply a version."),
    ] = 5.0
    fence: Annotated[
        bool | Literal["auto"],
        _doc(
            "On the head, claim each version number in the mirror before signing it, so that a replacement never "
            "uses it again. Publishes are then unavailable while the store is down. "
            'With "auto", only a head that has replaced a fenced one does so.'
        ),
    ] = "auto"

    def __post_init__(self) -> None:
        if self.url:
            check_url(self.url)
        if self.fence is True and not is_writable(self.url):
            raise ValueError("fence needs an s3, gs, az or file URL in mirror.url")

    def is_fenced(self, *, inherited: bool) -> bool:
        """Return whether a head uses the fence, given whether the one that it replaced did."""
        return inherited if self.fence == "auto" else bool(self.fence)


class Log(Section, frozen=True):
    """Logging, to standard error."""

    level: Annotated[Literal["debug", "info", "warning", "error"], _doc("Minimum log level.")] = "info"
    format: Annotated[Literal["auto", "human", "json"], _doc("'auto': human on a terminal, JSON elsewhere.")] = "auto"


class Config(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The whole configuration. Paths are absolute once loaded."""

    node: Node = Node()
    storage: Storage = Storage()
    streams: Streams = Streams()
    stream: dict[str, Stream] = {}
    local: Local = Local()
    gateway: Gateway = Gateway()
    limits: Limits = Limits()
    mirror: Mirror = Mirror()
    log: Log = Log()

    def of_stream(self, stream: str, main: str = "") -> Stream:
        """Return a stream's settings. A format of `main` that sets at most its `base` takes the rest from there."""
        own = self.stream.get(stream, Stream())
        if own != Stream(base=own.base):
            return own
        return msgspec.structs.replace(self.stream.get(main, own), base=own.base)

    def keeps_replica(self, stream: str, main: str = "") -> bool:
        """Return whether this node keeps whole versions of a stream even as one of its trainer nodes."""
        served = self.gateway.stream, format_stream(self.gateway.stream, self.gateway.format.lower())
        has_gateway = bool(self.gateway.listen) and stream in served
        return has_gateway or self.of_stream(stream, main).keep_replica

    @classmethod
    def load(cls, home: Home) -> Config:
        """The configuration of `home`. Raises ConfigError naming file and key."""
        return cls.parse(read_text(home.config), home)

    @classmethod
    def parse(cls, text: str, home: Home) -> Config:
        """The configuration that TOML `text` gives to `home`. Raises ConfigError naming file and key."""
        where = str(home.config)
        raw = load_tables(text, where)
        _check_version(raw.pop("config_version", VERSION), where)  # older files have none
        sections = _sections()
        _refuse_misplaced(raw, where)
        refuse_unknown(raw, [*sections, "stream"], where, "")
        values: dict[str, Any] = {
            name: convert(raw.get(name, {}), kind, where, name) for name, kind in sections.items()
        }
        streams = convert(raw.get("stream", {}), dict[str, dict[str, Any]], where, "stream")
        for name in streams:
            try:
                _check_stream(name)
            except ValueError as error:
                raise ConfigError(f"{where}: stream.{name}: {error}") from None
        values["stream"] = {name: _stream(name, table, where) for name, table in streams.items()}
        config = _resolve(cls(**values), home.root)
        for folder in (home.keys, home.invites, home.chunks, *(home.root / name for name in ("pins", "shares", WATCH))):
            if config.storage.slot_dir.is_relative_to(folder):
                raise ConfigError(f"{where}: storage.slot_dir: the daemon uses {folder} itself; choose another place")
        return config


def _stream(name: str, table: Mapping[str, Any], where: str) -> Stream:
    """Convert the table [stream.NAME]. Raises ConfigError."""
    own: Stream = convert(table, Stream, where, f"stream.{name}")
    if named_main(name) != name and table.keys() - {"base"} and own == Stream(base=own.base):
        return _Defaults(*msgspec.structs.astuple(own))
    return own


def _refuse_misplaced(raw: Mapping[str, Any], where: str) -> None:
    """Raise ConfigError for a valid key under the wrong header, as after appending a line to the file."""
    keys = {name: set(kind.__struct_fields__) for name, kind in _sections().items()}
    for section, table in (("", raw), *raw.items()):
        for key, value in table.items() if isinstance(table, dict) else ():
            if key in keys.get(section, ()):
                continue
            if isinstance(value, dict):
                places = [f"[stream.{key}]"] if section == "streams" else []
            else:
                places = [f"[{name}]" for name, own in keys.items() if key in own]
                places += ["[stream.NAME]"] if key in Stream.__struct_fields__ else []
            if places and (section or key != "stream"):
                name = f"{section}.{key}" if section else key
                raise ConfigError(f"{where}: unknown key {name}", remedy=f"move it under {' or '.join(places)}")


def _resolve(config: Config, root: Path) -> Config:
    """`config` with absolute paths."""

    def absolute(path: Path) -> Path:
        try:
            return root / path.expanduser()
        except RuntimeError:
            raise ConfigError(f"{root / 'config.toml'}: {path}: no such user; write an absolute path") from None

    replace = msgspec.structs.replace
    return replace(
        config,
        storage=replace(config.storage, slot_dir=absolute(config.storage.slot_dir)),
        local=replace(
            config.local,
            socket=absolute(config.local.socket),
            token_file=absolute(config.local.token_file),
            publish_token_file=absolute(config.local.publish_token_file),
            admin_token_file=absolute(config.local.admin_token_file),
        ),
        gateway=replace(
            config.gateway,
            **{
                name: str(absolute(Path(file)))
                for name in ("engine_key_file", "token_file", "tls_cert", "tls_key")
                if (file := getattr(config.gateway, name))
            },
            group_token_file=absolute(config.gateway.group_token_file),
        ),
        stream={
            name: replace(stream, base=absolute(stream.base) if stream.base else None)
            for name, stream in config.stream.items()
        },
    )


def render(values: Mapping[str, Mapping[str, object]]) -> str:
    """The text of a config.toml that sets `values` ({section: {key: value}}) and explains every other key."""
    lines = [
        "# patchswarm configuration. Commented keys show their defaults; relative paths are below this folder.",
        "# Restart the daemon after a change.",
        f"config_version = {VERSION}",
    ]
    for section, kind in _sections().items():
        lines += ["", f"# {kind.__doc__}", f"[{section}]"]
        given = values.get(section, {})
        for key, default, description in keys_of(kind):
            text = f"{key} = {to_toml(given.get(key, default))}"
            lines += [f"# {description}", text if key in given else f"# {text}"]
        if section == "streams":
            lines += ["", "# A table for one stream:", "# [stream.NAME]"]
            for key, default, description in keys_of(Stream):
                lines += [
                    f"# {description}",
                    f"# {key} = {to_toml('/models/…' if key == 'base' else default)}",
                ]
    return "\n".join(lines) + "\n"


def write(home: Home, values: Mapping[str, Mapping[str, object]]) -> Config:
    """Write the config.toml of a new home; returns what it says. Raises BadInputError for values it may not hold."""
    text = render(values)
    try:
        config = Config.parse(text, home)
    except ConfigError as error:
        raise BadInputError(str(error).removeprefix(f"{home.config}: ")) from None
    write_private(home.config, text.encode())
    return config


def change(home: Home, changes: Mapping[str, Mapping[str, object]]) -> None:
    """Rewrite config.toml if `changes` ({section: {key: value}}) alter it. None restores a key's default.

    Raises ConfigError, and then keeps the file.
    """
    before = Config.load(home)
    tables = _merged(load_tables(read_text(home.config), str(home.config)), changes)
    text = render(tables)
    for name, table in tables.get("stream", {}).items():
        text += f"\n[stream.{to_toml(name)}]\n" + "".join(f"{key} = {to_toml(each)}\n" for key, each in table.items())
    if Config.parse(text, home) != before:
        write_private(home.config, text.encode(), inherit_owner=True)


def _merged(table: Mapping[str, Any], changes: Mapping[str, object]) -> dict[str, Any]:
    inner = {key: _merged(table.get(key, {}), each) for key, each in changes.items() if isinstance(each, Mapping)}
    return {key: each for key, each in {**table, **changes, **inner}.items() if each is not None}


def _sections() -> dict[str, type[Section]]:
    hints = get_type_hints(Config)
    return {name: kind for name, kind in hints.items() if isinstance(kind, type) and issubclass(kind, Section)}


def _check_version(version: object, where: str) -> None:
    if version == VERSION and type(version) is int:
        return
    if type(version) is int and version > VERSION:
        raise ConfigError(f"{where}: config_version {version}, but this patchswarm reads {VERSION}: upgrade it")
    raise ConfigError(f"{where}: config_version {version!r}: write {VERSION}")
