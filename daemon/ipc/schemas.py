"""The bodies of the local API: every request and response, as both ends see them.

Numbers carry their unit in the name; points in time are Unix seconds; digests are hexadecimal. Request bodies
refuse fields they do not know; readers of answers ignore them, so answers may grow.
"""

from enum import StrEnum
from typing import Annotated, Final, Literal

import msgspec

from ...protocol.wire.manifest import Format
from ..errors.problem import Problem as Problem  # noqa: PLC0414 -- exported from here too
from .public_paths import by_field_names, use_public_paths, with_new_fields

MAX_WAIT_S: Final = 3600.0
MAX_TTL_S: Final = 86400.0
TRIAL_SUFFIX: Final = ".next"
"""Ends the name of a hold that keeps a version until all hosts of an engine have agreed to it."""

LONG_POLL_S: Final = 60.0
"""The longest single poll. A longer wait is split into several, so that a dead connection is noticed."""
DESCRIPTOR: Final = "Patchswarm-Descriptor"
"""In a request, this header asks for a file's descriptor instead of its bytes. In a response, it announces one."""
ANY_FORM: Final = "2"
"""The value with which a request also accepts a `mapped_delta`."""
FORMAT: Final = "patchswarm delta 1"
RELATIVE_FORMAT: Final = "patchswarm relative delta 1"
"""The names of the two kinds of delta, in a delta's metadata."""

_Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_TtlSeconds = Annotated[float, msgspec.Meta(gt=0, le=MAX_TTL_S)]


class VersionInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One committed version."""

    stream: str
    epoch: int
    version: int
    label: str
    manifest: str
    """Digest of the manifest: the version's identity."""
    size_bytes: int
    proven: bool
    """Whether the digest table has confirmed every block of the slot that holds it here."""
    path: str | None = None
    """The slot that holds it, or null when its bytes are not on this node. Read it under a lease only."""
    committed_at: float | None = None
    pinned: bool = False
    """In the list of versions: whether this node keeps a copy beyond retention."""
    content: str = ""
    """In the list of versions: the digest of its digest table, which is equal for versions with the same bytes."""
    on_demand: bool = False
    """It is committed here without files. A lease has them rebuilt."""
    engine_settings: str = ""
    """The version's declared engine settings, as signed. `Declaration.decode` reads it."""
    format: str = ""
    """The name of its format, if it was published with one."""

    __reduce__ = with_new_fields("format")


class NextDelta(msgspec.Struct, frozen=True, kw_only=True):
    """A delta that is ready. The version that it leads to is signed, but need not be committed on this node yet."""

    stream: str
    start: int
    start_manifest: str
    epoch: int
    version: int
    manifest: str
    label: str
    size_bytes: int
    """The size of the delta."""
    full_bytes: int
    """The size of the whole checkpoint."""
    changed_files: list[str] | None
    """The files without tensors that changed too, such as `config.json`. Null if that is not known."""
    relative: bool = False
    """Whether it has steps instead of values."""
    engine_settings: str = ""
    """The version's declared engine settings, as signed. `Declaration.decode` reads it."""
    format: str = ""

    __reduce__ = with_new_fields("format")


class Backlog(msgspec.Struct, frozen=True, kw_only=True):
    """Answer of GET …/backlog: the pending steps between a node's files and its current version."""

    start: VersionInfo
    """The version of the files, or the one that was asked for."""
    end: VersionInfo
    changed_files: list[str] | None
    """The files without tensors that differ. Null unless relative deltas lead from `start` to `end`."""
    busy: bool = False
    """Whether the files cannot be brought forward until their readers have finished."""
    stop: int | None = None
    """The last version that one delta from `start` reaches within the node's limit on its size."""


class TensorSums(msgspec.Struct, frozen=True, kw_only=True):
    """Answer of GET …/sums: the signed element sums of a version."""

    stream: str
    epoch: int
    version: int
    manifest: str
    sums: dict[str, str]
    """Each tensor's sum as 16 hexadecimal digits, by name."""
    element_bits: dict[str, int] = {}
    """The bits of one term's element, for packed and complex tensors. In all others, it has the dtype's size."""


class ExcerptRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Body of POST …/excerpt."""

    manifest: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$", max_length=64)]
    tensors: list[str]


class RollbackRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Body of POST …/rollback."""

    to: _Number
    label: Annotated[str, msgspec.Meta(max_length=256)] = ""


class ClusterStream(msgspec.Struct, frozen=True, kw_only=True):
    """A stream of the cluster, and whether this node follows and stores it."""

    stream: str
    epoch: int
    version: int | None
    followed: bool
    stored: bool
    deleted: bool
    only_copy: str | None = None
    """Which of the stream's data may exist only on this node; "" if none, and null if the daemon is too old to say."""
    mirrored: tuple[int, int] | None = None
    """The newest (epoch, version) that the mirror alone gives, as far as this node has read it."""


class StreamFormat(msgspec.Struct, frozen=True, kw_only=True):
    """One of the formats in which a stream is published."""

    name: str
    stream: str
    """The stream that has its versions."""
    version: int
    dropped: bool = False
    """The newest step was published without it."""


class ClusterStreams(msgspec.Struct, frozen=True, kw_only=True):
    """Answer of GET /v1/cluster/streams."""

    streams: list[ClusterStream]
    outdated_nodes: list[str]
    """Nodes whose release cannot delete streams."""
    deletions: dict[str, int] = {}
    """The epoch of each stream's last deletion, even if its name is in use again."""
    catching_up: bool = False
    """This node was restored from a backup, and no peer has yet told it what happened since."""
    formats: dict[str, list[StreamFormat]] | None = None
    """The formats of each stream that has any, with its own first. Null up to 0.5.0."""
    format_tags: dict[str, bytes] = {}
    """For those streams, `Format.tags` of the newest step. They also show the formats that it has yet to reach."""

    __reduce__ = with_new_fields("formats", "format_tags")


class VersionLife(msgspec.Struct, frozen=True, kw_only=True):
    """The timeline of a version on this node."""

    stream: str
    epoch: int
    version: int
    trace: str
    """The trace ID, which is the same on every node and appears in the log lines."""
    moments: dict[str, float]
    """Unix seconds by name: announced, first_byte, complete, rebuilt, committed, verified."""


class LifeList(msgspec.Struct, frozen=True):
    """Answer of GET `…/lives`."""

    lives: list[VersionLife]


class HeadInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The newest version that the fleet has announced."""

    epoch: int
    version: int
    manifest: str
    engine_settings: str = ""
    """The declared engine settings of the newest version whose manifest has arrived."""
    format: str = ""
    main_stream: str = ""
    """The stream of which this one is a further format."""

    __reduce__ = with_new_fields("format", "main_stream")


class StreamState(StrEnum):
    """What a node is doing in a stream."""

    WAITING = "waiting"
    """Nothing has been announced yet."""
    FETCHING = "fetching"
    REBUILDING = "rebuilding"
    PUBLISHING = "publishing"
    VERIFYING = "verifying"
    """What is here was written before the machine's last boot, and is not served until it is verified."""
    CURRENT = "current"
    """The latest version is committed here."""
    BEHIND = "behind"
    """A newer version is known, but the node cannot make progress towards it now; `last_error` may say why."""
    ERROR = "error"
    SEEDING = "seeding"
    """A trainer node of a sharded stream: it seeds its own part and holds no whole version."""


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """How far a version has come that is being fetched, built, or verified because somebody waits for it."""

    version: int
    stage: str
    """`fetch`, `build` or `verify`."""
    done_bytes: int
    total_bytes: int
    bytes_per_s: float | None = None
    """The recent rate. Null until it is measured, and during a stall."""
    left_s: float | None = None
    """The time that the rest of this stage takes at that rate."""
    stalled_s: float | None = None
    """The time without progress, if that is longer than usual."""

    __reduce__ = by_field_names


def position(progress: Progress | None) -> tuple[int, str, int, int] | None:
    """Return the fields that change only when the work moves. The others also change with time."""
    return (progress.version, progress.stage, progress.done_bytes, progress.total_bytes) if progress else None


class LastError(msgspec.Struct, frozen=True, kw_only=True):
    """The last thing that went wrong in a stream."""

    at: float
    detail: str


class Doubt(msgspec.Struct, frozen=True, kw_only=True):
    """Weights of the versions `first` to `last` that a reader took from this node before `at` may be wrong."""

    id: str
    first: tuple[int, int]
    """(epoch, version)."""
    last: tuple[int, int]
    at: float
    reason: str
    tensors: tuple[str, ...] | None = None
    """The only tensors that may be wrong, if those are known."""
    files: tuple[str, ...] | None = None
    """The only files without tensors that may be wrong, if those are known."""

    def covers(self, epoch: int, version: int) -> bool:
        """Whether a version is in the range."""
        return self.first <= (epoch, version) <= self.last


class StreamFiles(msgspec.Struct, frozen=True, kw_only=True):
    """How far the files are behind on a node that rebuilds on demand."""

    version: int | None
    """The newest version in a slot."""
    pending_steps: int
    pending_bytes: int
    """The size of the patches between that version and the current one."""
    rebuild_reason: str = ""
    """Why the files were last rebuilt, or are being rebuilt."""
    max_delta_bytes: int = 0
    """The configured limit on a delta's size, or 0."""


class Durability(msgspec.Struct, frozen=True, kw_only=True):
    """The newest version that can be made from the head, its connected peers and the mirror. Null means none."""

    available: int | None
    after_one_loss: int | None
    """After the loss of any one machine with its disk."""
    after_hosts_lost: int | None
    """After the loss of all rollout hosts and trainer nodes."""
    awaited_bytes: int | None = None
    """The bytes that the head lacks of the latest patch. Null if that version is `available`, or nobody offers it."""

    __reduce__ = by_field_names


class HoldRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Body of PUT …/holds/{name}."""

    version: _Number | None
    """Null releases the hold."""
    initial: _Number | None = None
    """The version at which the gateway was held when it started. The node only stores it."""
    inherit: str = ""
    """If set, take over the existing hold with this name instead, unless its gateway still runs."""


class HoldInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A version that this node keeps for an engine that is held at it."""

    name: str
    version: int | None
    """The held version. Null after the release of a hold with which a gateway was started."""
    initial: int | None = None
    target: VersionInfo | None = None
    """The version, once it has arrived."""
    problem: str = ""
    """Why the version cannot be kept."""


class StreamStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One stream as this node sees it."""

    stream: str
    state: StreamState
    publisher: bool = False
    """Whether this node publishes the stream."""
    current: VersionInfo | None = None
    head: HeadInfo | None = None
    lag: int = 0
    """How many announced versions are newer than `current`."""
    lag_s: float = 0.0
    """Seconds since the oldest version not yet committed here was announced."""
    proven: bool = False
    """A copy of `current.proven`, for clients that read only this field."""
    progress: Progress | None = None
    last_error: LastError | None = None
    head_age_s: float | None = None
    """Seconds since the publisher last said which version is the newest; None while it has not been heard."""
    doubts: list[Doubt] | None = None
    """The latest findings of wrong bytes that readers may have got. Null if the daemon is too old to say."""
    files: StreamFiles | None = None
    """The state of the slot if this node rebuilds on demand, and otherwise null."""
    durability: Durability | None = None
    """The versions that would survive the loss of machines. Only the head reports it, once the stream has a version."""
    baseline: str | None = None
    """Where this node keeps the baseline for its next publish: "ram" or "disk". Null if it has none."""
    holds: list[HoldInfo] = []


class StreamList(msgspec.Struct, frozen=True):
    """Answer of GET /v1/streams."""

    streams: list[StreamStatus]


class VersionList(msgspec.Struct, frozen=True):
    """Answer of GET …/versions, newest first."""

    versions: list[VersionInfo]


NodePrefix = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{8,64}$")]
"""The first hex digits of a node's id, or all 64."""


class LeaseRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Body of POST …/leases. Without a version: the current one."""

    version: _Number | None = None
    ttl_s: _TtlSeconds = 60.0
    group: Annotated[list[NodePrefix], msgspec.Meta(max_length=64)] = []
    """Other hosts of one engine, by the first 8 or more digits of their node ids: the lease is given only when each of
    them has committed the same version, as far as this node has heard."""


class RenewRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Body of PUT …/leases/{lease}."""

    ttl_s: _TtlSeconds = 60.0


class LeaseInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A hold on the slot at `path`: until `expires_at` nobody writes to it."""

    lease: str
    stream: str
    epoch: int
    version: int
    label: str
    manifest: str
    size_bytes: int
    path: str
    proven: bool
    expires_at: float


class PublishRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Body of POST …/versions. Without a version: one more than the newest."""

    directory: Annotated[str, msgspec.Meta(min_length=1, max_length=4096)]
    """Absolute path on the daemon's host."""
    version: _Number | None = None
    label: Annotated[str, msgspec.Meta(max_length=256)] = ""
    base: bool = False
    """The hosts have these bytes already: register them, send nothing."""
    streamed: bool = True
    """Let hosts fetch chunks while encoding continues. False is meant only for comparisons."""
    allow_incomplete: bool = False
    """Publish even if shards or weights are missing."""
    job: Annotated[str, msgspec.Meta(max_length=512)] = ""
    """On a node with a publish token, the training job. The default is the header Patchswarm-Job."""
    engine_settings: Annotated[str, msgspec.Meta(max_length=2048)] | None = None
    """An encoded `Declaration`. Null keeps that of the latest version, and "" withdraws it."""
    format: Format | None = None
    """Set by a `Publisher` with `formats`."""


class PublishProgress(msgspec.Struct, frozen=True, kw_only=True):
    """How far a publish has come."""

    stage: str
    done_bytes: int
    total_bytes: int


class PublishResult(msgspec.Struct, frozen=True, kw_only=True):
    """A published version and what it cost."""

    stream: str
    epoch: int
    version: int
    label: str
    manifest: str
    changed_fraction: float
    """Changed elements over all elements, 0 to 1."""
    changed_elements: int
    full_bytes: int
    patch_bytes: int
    ratio: float
    """`full_bytes` over `patch_bytes`; 0 when nothing was sent."""
    chunks: int
    seconds: dict[str, float]
    """Seconds per stage, by its name."""
    warnings: list[str] = []
    """Likely mistakes, such as optimizer state in the checkpoint. One line each."""
    engine_settings: str = ""
    """The version's declared engine settings, as signed. `Declaration.decode` reads it."""

    __reduce__ = by_field_names


class PublishLine(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line of a publish's answer (application/x-ndjson): exactly one member; `result` or `problem` is the last."""

    progress: PublishProgress | None = None
    result: PublishResult | None = None
    problem: Problem | None = None


class VerifyRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Body of POST …/verify. Damaged blocks are always repaired; with `repair`, the response waits for that."""

    repair: bool = False


class SlotCheck(msgspec.Struct, frozen=True, kw_only=True):
    """What a verification found in one slot."""

    path: str
    epoch: int
    version: int
    twin: bool
    """Whether this is the standby slot, which is never served."""
    blocks: int
    """4 MiB blocks in all."""
    bad: int
    """Blocks that differed from the version's digest table."""
    left: int
    """Bad blocks that were not yet repaired at the time of the response."""
    problem: str = ""
    """Why the slot could not be checked or repaired."""


class VerifyReport(msgspec.Struct, frozen=True):
    """Answer of POST …/verify."""

    slots: list[SlotCheck]


class FileInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One file of a checkpoint; `path` is below its directory, '/' between parts."""

    path: str
    size_bytes: int
    digest: str = ""
    """BLAKE3, in hex, of the signed BLAKE3 hashes of the file's 4 MiB blocks. Empty if the node lacks them."""


class FileList(msgspec.Struct, frozen=True, kw_only=True):
    """Answer of GET …/versions/{v}/files."""

    version: VersionInfo
    files: list[FileInfo]


class TensorInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One tensor: `size_bytes` little-endian bytes from `offset` in `file`. `dtype` is safetensors' name for it."""

    name: str
    dtype: str
    shape: list[int]
    file: str
    offset: int
    size_bytes: int


class TensorList(msgspec.Struct, frozen=True, kw_only=True):
    """Answer of GET …/versions/{v}/tensors."""

    version: VersionInfo
    tensors: list[TensorInfo]


class PeerHead(msgspec.Struct, frozen=True, kw_only=True):
    """What a peer has committed in one stream."""

    stream: str
    epoch: int
    version: int


class PeerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Another node as this one sees it."""

    node: str
    site: str
    addresses: list[str]
    connected: bool
    rtt_ms: float | None = None
    up_bytes_per_s: float = 0.0
    """The rate at which chunks are sent to the peer, averaged over the last few seconds."""
    down_bytes_per_s: float = 0.0
    """The speed of the latest download from the peer, or 0 before the first. It stays while the connection is idle."""
    lanes: int = 0
    strikes: int = 0
    heads: list[PeerHead] = []
    online: bool = True
    """False once the node has announced a shutdown or has become unreachable."""


class PeerList(msgspec.Struct, frozen=True):
    """Answer of GET /v1/peers."""

    peers: list[PeerStatus]


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Answer of GET /v1/node."""

    node: str
    site: str
    certificate_ends_at: float
    """Unix time. The certificate is renewed long before then, or else `problems` says why not."""
    problems: list[str] = []
    """Problems that need an operator, one line each."""
    slot_dir: str = ""
    """The directory of the node's slots. A trainer stages its checkpoints there too."""
    slots: int = 0
    """The setting `storage.slots`; 0 if the daemon is too old to report it."""
    warnings: list[str] = []
    """Warnings about things that work but could be faster, one line each."""
    draining_gateways: int = 0
    """Gateways that have deregistered, but whose responses are still in this node's tunnels."""
    fence: str = ""
    """On a head with a mirror or a predecessor, a line that begins with "on" or "off"."""


class Health(msgspec.Struct, frozen=True):
    """Answer of GET /healthz, which shows that the daemon's event loop is responsive."""

    ok: bool


class Readiness(msgspec.Struct, frozen=True):
    """Answer of GET /readyz: whether this node serves current weights, and if not, why."""

    ready: bool
    reasons: list[str] = []


class ObjectRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Body of POST /v1/objects: a signed object, base64."""

    kind: Literal["stream", "revocation"]
    data: Annotated[bytes, msgspec.Meta(min_length=65, max_length=4096)]


class Accepted(msgspec.Struct, frozen=True, kw_only=True):
    """Answer of POST /v1/objects."""

    new: bool
    """False when the node knew it already."""


use_public_paths(__name__)
