"""One example of every protocol format, built from fixed inputs; its frozen bytes lie in golden/protocol/.

A format that changes by accident changes these bytes, and the test names it. One that changes on purpose gets a new
domain, magic or version number and a new file: the old one stays, because nodes in the field still write it.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from patchswarm.daemon.ipc import messages as tensor_socket
from patchswarm.daemon.node.tensor_socket import head_link
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire import enrollment
from patchswarm.protocol.wire.control import ControlCall, PauseState, RouterKey, request_digest
from patchswarm.protocol.wire.data_frames import HEADER_BYTES, DataFrameCodec, encode_preamble, preamble_lane
from patchswarm.protocol.wire.encryption import INDEX_ENTRY, ChunkSealer, index_entries
from patchswarm.protocol.wire.framing import FrameDecoder, encode_frame
from patchswarm.protocol.wire.layout import File, Layout, Region, Role, decode_layout
from patchswarm.protocol.wire.manifest import (
    Beacon,
    BlobRef,
    CheckResult,
    Head,
    Header,
    IndexPage,
    IssuedMembership,
    Issuer,
    Locator,
    Manifest,
    ManifestPart,
    Membership,
    MirrorRecord,
    NodeRecord,
    Opening,
    OpeningPart,
    Revocation,
    RosterSite,
    Route,
    StreamRecord,
    Subject,
    Transition,
    TransitionPart,
)
from patchswarm.protocol.wire.messages import (
    BlockHave,
    BlockPiece,
    BlockReject,
    BlockRequest,
    Buckets,
    Bye,
    Cancel,
    Claim,
    Crossing,
    Have,
    Headers,
    Hello,
    Inventory,
    Lane,
    Lossy,
    Message,
    NewChunks,
    Nudge,
    Object,
    ObjectKind,
    Page,
    Piece,
    Ping,
    Pong,
    Pull,
    RangePiece,
    RangeRequest,
    Reach,
    Reaches,
    Reason,
    Reject,
    Relay,
    Renew,
    Renewed,
    Report,
    Request,
    Stray,
    Subscribe,
    Summary,
    Widen,
    decode_message,
    encode_message,
)
from patchswarm.protocol.wire.reports import (
    GatewayReport,
    HostReport,
    StreamReport,
    Subscription,
    TrafficReport,
    UpdateCall,
)
from patchswarm.protocol.wire.reports import Role as HostRole
from patchswarm.protocol.wire.signatures import sign, verify

FOLDER = Path(__file__).parent / "protocol"

CA = Ed25519PrivateKey.from_private_bytes(bytes([1] * 32))
PUBLISHER = Ed25519PrivateKey.from_private_bytes(bytes([2] * 32))
NODE = Ed25519PrivateKey.from_private_bytes(bytes([3] * 32))
ISSUER_KEY = Ed25519PrivateKey.from_private_bytes(bytes([4] * 32))
ATTEMPT = bytes(range(16))
CHUNK_KEY = bytes(range(32))
CONTENTS = b"contents of one chunk"


class Example(NamedTuple):
    """A value, its encoding and what reads it back."""

    value: Any
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


def public(key: Ed25519PrivateKey) -> bytes:
    """Raw 32-byte public key."""
    return key.public_key().public_bytes_raw()


def signed(value: Any, key: Ed25519PrivateKey) -> Example:
    """Example of a signed object."""
    return Example(value, lambda each: sign(each, key), lambda data: verify(data, type(value), public(key)))


def message(value: Message) -> Example:
    """Example of a message, in its frame."""
    return Example(
        value,
        lambda each: encode_frame(encode_message(each)),
        lambda data: decode_message(*FrameDecoder().feed(data)),
    )


def to_head(value: tensor_socket.Message) -> Example:
    """Example of a message between a trainer node and its head, in its frame."""
    return Example(value, tensor_socket.frame, lambda data: msgspec.msgpack.decode(data[4:], type=type(value)))


def token(value: enrollment.Token) -> Example:
    return Example(
        value, lambda each: enrollment.encode_token(each).encode(), lambda data: enrollment.decode_token(data.decode())
    )


def joining(value: enrollment.JoinMessage) -> Example:
    """Example of a message of the joining exchange, in its frame."""
    return Example(
        value,
        lambda each: encode_frame(enrollment.encode_join(each)),
        lambda data: enrollment.decode_join(*FrameDecoder().feed(data)),
    )


def lane_headers(chunks: list[tuple[bytes, int]]) -> bytes:
    """What the dialler of a lane sends before each of these chunks."""
    codec = DataFrameCodec(CHUNK_KEY, dialler=True)
    return b"".join(codec.header(name, size) for name, size in chunks)


def read_lane_headers(data: bytes) -> list[tuple[bytes, int]]:
    """The chunks that the acceptor of a lane is told of."""
    codec = DataFrameCodec(CHUNK_KEY, dialler=False)
    return [codec.open_header(data[at : at + HEADER_BYTES]) for at in range(0, len(data), HEADER_BYTES)]


def named(text: str) -> bytes:
    """A digest that can be told apart in a dump."""
    return digest(text.encode())


LAYOUT = Layout(
    (
        File("config.json", (Region(Role.BLOB, Kind.BYTES, 612),)),
        File("empty", ()),
        File(
            "shards/model.safetensors",
            (
                Region(Role.HEADER, Kind.BYTES, 168),
                Region(Role.TENSOR, Kind.BF16, 1536, "layer.weight", "BF16", (2, 384)),
                Region(Role.TENSOR, Kind.F32, 4, "scale", "F32", ()),
                Region(Role.TENSOR, Kind.BYTES, 0, "none", "F6_E2M3", (0, 4)),
                Region(Role.GAP, Kind.BYTES, 5),
            ),
        ),
    )
)
LAYOUT_BLOB = BlobRef(LAYOUT.root(), len(LAYOUT.encode()), CHUNK_KEY, ((named("layout chunk"), 170),))
DIGESTS_BLOB = BlobRef(named("digests"), 64, CHUNK_KEY[::-1], ((named("digest chunk"), 90),))
INDEX = INDEX_ENTRY.pack(named("chunk 0"), 37) + INDEX_ENTRY.pack(named("chunk 1"), 1_048_592)
INDEX_BLOB = BlobRef(digest(INDEX), len(INDEX), bytes(32), ((named("index chunk"), 100),))

STREAM = StreamRecord("qwen3-8b-run17", 1, public(PUBLISHER))
MEMBERSHIP = Membership(public(NODE), 1_900_000_000)
ISSUER = Issuer(public(ISSUER_KEY), 1_950_000_000)
ISSUED_MEMBERSHIP = IssuedMembership(public(NODE), 1_900_000_000, sign(ISSUER, CA))
SUBSCRIPTION = Subscription(named("observer"), 7, ("qwen",))
SERVED = StreamReport(
    "qwen", HostRole.ROLLOUT, (1, 42), (GatewayReport("http://gpu-1:8000", (1, 41), "", "delta", 90),)
)
REPORT = HostReport(named("observer"), 7, named("host"), bytes(16), 9, "gpu-1", (SERVED,))
BEACON = Beacon("qwen3-8b-run17", 1, 42, named("manifest 42"), 1_800_000_000)
REVOCATION = Revocation(digest(public(NODE)), 1_800_000_000, b"")
OPENING = Opening(
    stream="qwen3-8b-run17",
    epoch=1,
    version=42,
    source=named("manifest 41"),
    attempt=ATTEMPT,
    size=LAYOUT.size,
    parts=(OpeningPart(node=public(NODE), key=CHUNK_KEY, first=0, layout=LAYOUT_BLOB),),
    roster=(RosterSite("eu-west/b", 1000, (named("node b"), named("node c"))), RosterSite("", 0, ())),
)
MANIFEST = Manifest(
    stream="qwen3-8b-run17",
    epoch=1,
    version=42,
    parent=named("manifest 41"),
    attempt=ATTEMPT,
    label="step 4200",
    size=LAYOUT.size,
    parts=(ManifestPart(layout=LAYOUT.root(), digests=named("digests")),),
)
TRANSITION = Transition(
    stream="qwen3-8b-run17",
    epoch=1,
    version=42,
    kind=Route.STEP,
    source=named("manifest 41"),
    target=named("manifest 42"),
    attempt=ATTEMPT,
    parts=(
        TransitionPart(
            node=public(NODE),
            key=CHUNK_KEY,
            first=0,
            count=2,
            size=1_048_629,
            layout=LAYOUT_BLOB,
            digests=DIGESTS_BLOB,
            index=INDEX_BLOB,
        ),
    ),
)
HEADER = Header(Subject.MANIFEST, "qwen3-8b-run17", 1, 42, named("manifest 42"))
RECORD = NodeRecord(
    node_key=public(NODE),
    incarnation=ATTEMPT[::-1],
    serial=7,
    site="us-east/a",
    addresses=("192.0.2.1:7700", "[2001:db8::1]:7700"),
    heads=(Head("qwen3-8b-run17", 1, 42, named("manifest 42")),),
    membership=sign(MEMBERSHIP, CA),
)
ROUTER_KEY = RouterKey(digest(public(NODE)), public(PUBLISHER), 7)
MIRROR = MirrorRecord("qwen3-8b-run17", 1, 2, ATTEMPT, CHUNK_KEY)
POSSESSION = enrollment.Possession(bytes(32), named("authority"), public(CA), bytes(8), public(NODE))
LOCATOR = Locator("s3://bucket/fleet", CHUNK_KEY)
TOKEN = enrollment.Token(named("authority"), public(CA), bytes(range(8)), CHUNK_KEY, ("192.0.2.1:7700",))
PAGE = IndexPage("qwen3-8b-run17", ATTEMPT, 0, 0, INDEX)

EXAMPLES: dict[str, Example] = {
    "frame": Example([b"hello", b"!"], lambda each: b"".join(map(encode_frame, each)), FrameDecoder().feed),
    "layout": Example(LAYOUT, Layout.encode, decode_layout),
    "index": Example(
        [(named("chunk 0"), 37), (named("chunk 1"), 1_048_592)],
        lambda each: b"".join(INDEX_ENTRY.pack(*entry) for entry in each),
        index_entries,
    ),
    "chunk-sealed": Example(
        CONTENTS,
        lambda each: ChunkSealer(OPENING, 0).seal(5, each),
        lambda data: ChunkSealer(TRANSITION, 0).open(5, data),
    ),
    "signed-stream": signed(STREAM, CA),
    "signed-membership": signed(MEMBERSHIP, CA),
    "signed-issuer": signed(ISSUER, CA),
    "signed-issued-membership": signed(ISSUED_MEMBERSHIP, ISSUER_KEY),
    "signed-beacon": signed(BEACON, PUBLISHER),
    "signed-revocation": signed(REVOCATION, CA),
    "signed-node": signed(RECORD, NODE),
    "signed-node-vouches": signed(
        replace(RECORD, checks=(CheckResult(bytes(16), failed=True),), vouches=(CheckResult(bytes(range(16)), b"\5"),)),
        NODE,
    ),
    "signed-node-cannot-store": signed(replace(RECORD, cannot_store=("qwen",)), NODE),
    "signed-node-term-in-doubt": signed(replace(RECORD, term_in_doubt=True), NODE),
    "signed-node-grants": signed(replace(RECORD, controllers=(named("node"),)), NODE),
    "signed-node-on-demand": signed(replace(RECORD, on_demand=True), NODE),
    "signed-node-term": signed(
        replace(RECORD, term=1_800_000_000_000_001, locator=LOCATOR, unconfirmed=True, survived=(named("head"),)), NODE
    ),
    "signed-report-calls": signed(replace(REPORT, calls=(UpdateCall("qwen", "step_2", (1, 4)),)), NODE),
    "signed-report-traffic": signed(
        replace(REPORT, traffic=TrafficReport((600_000, 4_000_000), (250_000, 1_500_000), ((bytes(8), 150_000),))), NODE
    ),
    "signed-router-key": signed(ROUTER_KEY, NODE),
    "signed-control-call": signed(
        ControlCall(sign(ROUTER_KEY, NODE), named("host"), request_digest("POST", "/pause", b"{}"), ATTEMPT), PUBLISHER
    ),
    "signed-pause-state": signed(
        PauseState(sign(ROUTER_KEY, NODE), "qwen", "retract", 1_800_000_000_000, 1_800_000_000_250, (1, 7)), PUBLISHER
    ),
    "signed-opening": signed(OPENING, PUBLISHER),
    "signed-page": signed(PAGE, PUBLISHER),
    "signed-manifest": signed(MANIFEST, PUBLISHER),
    "signed-transition": signed(TRANSITION, PUBLISHER),
    "signed-transition-leaf-sum": signed(replace(TRANSITION, leaf_sum=named("sum")[:16]), PUBLISHER),
    "signed-header": signed(HEADER, PUBLISHER),
    "signed-mirror": signed(MIRROR, PUBLISHER),
    "signed-mirror-url": signed(replace(MIRROR, url="s3://weights/fleet", salt=7), PUBLISHER),
    "signed-mirror-fenced": signed(replace(MIRROR, url="s3://weights/fleet", is_fenced=True), PUBLISHER),
    "signed-possession": signed(POSSESSION, NODE),
    "grant": signed(enrollment.Grant(bytes(range(8)), named("secret"), 1_800_000_000, 100, b""), CA),
    "issuer-proof": signed(enrollment.IssuerProof(named("node"), b""), CA),
    "lane-preamble": Example(ATTEMPT, lambda each: encode_preamble(each, CHUNK_KEY), preamble_lane),
    "lane-headers": Example([(named("chunk 0"), 37), (named("chunk 1"), 1_048_592)], lane_headers, read_lane_headers),
    "signed-node-trainers": signed(replace(RECORD, trainers=((named("node b"), "qwen"),)), NODE),
    "signed-transition-job": signed(replace(TRANSITION, job=2), PUBLISHER),
    "head-enter": to_head(head_link.Enter("qwen", "cluster/7/1", 2)),
    "head-entered": to_head(head_link.Entered(named("manifest"), named("layout"), 2)),
    "head-entered-running": to_head(head_link.Entered(named("manifest"), named("layout"), 2, bytes(16), True)),
    "head-entered-reports": to_head(head_link.Entered(named("manifest"), named("layout"), 2, bytes(16), False, True)),
    "head-enter-reports": to_head(head_link.Enter("qwen", "", 0, report_bytes=5_000_000)),
    "head-received": to_head(head_link.Received()),
    "head-frozen": to_head(head_link.Frozen(True)),
    "head-begin": to_head(tensor_socket.Begin(b"layout", "step 1", [named("node b")], 9)),
    "head-granted": to_head(tensor_socket.Granted(b"grant", [b"record"], snapshot_due=False, job=2)),
    "head-commit": to_head(tensor_socket.Commit([(b"receipt", b"report")])),
    "head-stranded": to_head(tensor_socket.Stranded(9)),
    "token-publish": token(replace(TOKEN, publish=("qwen", "eu"))),
    "token-locator": token(replace(TOKEN, locator=LOCATOR)),
    "token": token(TOKEN),
    "join-authority": joining(enrollment.Authority(b"a certificate, DER", bytes(32))),
    "join-enrol": joining(enrollment.Enrol(bytes(range(8)), CHUNK_KEY, sign(POSSESSION, NODE))),
    "join-welcome": joining(enrollment.Welcome(b"a certificate, DER", sign(MEMBERSHIP, CA), ("192.0.2.1:7700",))),
    "join-introduction": joining(enrollment.Introduction(ObjectKind.STREAM, sign(STREAM, CA))),
    "join-refusal": joining(enrollment.Refusal(enrollment.Reason.EXPIRED)),
    "join-refusal-revoked": joining(enrollment.Refusal(enrollment.Reason.REVOKED)),
    "join-refusal-unavailable": joining(enrollment.Refusal(enrollment.Reason.UNAVAILABLE)),
    "message-hello": message(Hello(1, sign(RECORD, NODE))),
    "message-ping": message(Ping(1_234_567)),
    "message-pong": message(Pong(1_234_567)),
    "message-bye": message(Bye("stopping")),
    "message-lane": message(Lane(ATTEMPT, CHUNK_KEY)),
    "message-widen": message(Widen()),
    "message-lossy": message(Lossy()),
    "message-subscribe": message(Subscribe(sign(SUBSCRIPTION, PUBLISHER))),
    "message-report": message(Report(sign(REPORT, PUBLISHER))),
    "message-stray": message(Stray()),
    "message-nudge": message(Nudge()),
    "message-renew": message(Renew()),
    "message-renewed": message(Renewed(b"certificate in DER", sign(MEMBERSHIP, CA))),
    "message-summary": message(Summary(named("all"))),
    "message-buckets": message(Buckets(bytes(255 * 8) + named("bucket")[:8])),
    "message-inventory": message(Inventory(255, (named("a"), named("b")))),
    "message-headers": message(Headers((sign(HEADER, PUBLISHER),))),
    "message-pull": message(Pull((named("a"), named("b")))),
    "message-object": message(Object(ObjectKind.MANIFEST, sign(MANIFEST, PUBLISHER))),
    "message-page": message(Page(sign(PAGE, PUBLISHER))),
    "message-new-chunks": message(NewChunks(ATTEMPT, 257, INDEX)),
    "message-reaches": message(Reaches(Reach.SITE)),
    "message-relay": message(Relay(ATTEMPT)),
    "message-have": message(Have(ATTEMPT, ((0, 0), (2, 300), (2**31, 2**31 + 2)))),
    "message-request": message(Request(9, named("chunk 0"))),
    "message-reject": message(Reject(9, Reason.BUSY, (named("node b"),))),
    "message-cancel": message(Cancel(9)),
    "message-piece": message(Piece(9, 32, 37, b"piece")),
    "message-claim": message(Claim(ATTEMPT, 2, ((4, 7),))),
    "message-crossing": message(Crossing(ATTEMPT, 7, named("node b"))),
    "message-block-request": message(BlockRequest(9, digest(b"manifest"), 1234)),
    "message-block-reject": message(BlockReject(9, Reason.MISSING)),
    "message-range-request": message(RangeRequest(9, bytes(range(32)), 3, ((48, 4096), (8192, 4 << 20)))),
    "message-range-piece": message(RangePiece(9, 48, b"piece")),
    "message-block-have": message(
        BlockHave("policy", bytes(range(32)), 900, ((0, 3), (70, 70)), ((4, 9),), True, True)
    ),
    "message-block-piece": message(BlockPiece(9, 48, 4096, b"piece")),
}
