"""Select the TCP congestion control of data connections, and read the kernel's connection statistics.

`limits.congestion` is `system`, an algorithm's name, or `auto`. With `auto`, connections start on CUBIC, because BBR v1
overruns the buffers of a clean path. They switch to BBR when packets are lost without queueing delay, because CUBIC
reads such loss as congestion.
"""

from __future__ import annotations

import contextlib
import errno
import math
import socket
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import structlog

from .....storage import linux

_log: Final = structlog.get_logger(__name__)

_REFUSALS: Final = {
    errno.ENOENT: "it is not available; check the name, or run 'modprobe tcp_{name}'",
    errno.EPERM: "add it to the sysctl net.ipv4.tcp_allowed_congestion_control, or set limits.congestion = 'system'",
}

CUBIC: Final = b"cubic"
BBR: Final = b"bbr"

SHORT_SHARE: Final = 0.2
"""A queue that adds less than this fraction to the round trip is too short to drop packets."""

LEAST_STRAY: Final = 2
"""Stray losses (those with a short queue) needed before a path counts as lossy. One is not enough, because a
retransmission is seen later than its loss, when the queue may have drained."""

MOST_STRAY: Final = 2
"""The most packets lost within 0.1 s that can be chance. A queue that overflows briefly drops more than this, and may
be short again by the next reading."""

STRAY_SHARE: Final = 4
"""At least one in this many losses must be a stray loss."""

WITNESSES: Final = 2
"""A lossy path is reported to other hosts only once stray losses were seen with this many nodes, at any sites, because
one node may be lying. One suffices if it is the only receiver on its path."""

STANDS_ROUNDS: Final = 2.0
"""The round trips within which the receiver would have reported a retransmission as unnecessary."""

IDLE_BYTES: Final = 1000
"""A connection that delivered no more than this carries only probes, too few to measure the queue on the path."""

LOSSY_S: Final = 600.0
"""How long a path stays marked as lossy."""

NEAR_S: Final = 0.005
"""Below this round-trip time, the choice of algorithm does not matter."""

UNSENT_S: Final = 0.02
"""A WAN connection keeps only this much sending time of unsent data in the kernel. Chunks that stay in this process can
still be withdrawn, and the event loop is rarely later than this in refilling the socket."""

LEAST_UNSENT_BYTES: Final = 200_000
"""The lower bound for that amount."""

UNLIMITED: Final = 2**64 - 1
"""The pacing rate that means no limit."""

_SO_MAX_PACING_RATE: Final = 47  # include/uapi/asm-generic/socket.h; Python has no name for it

_ENDED: Final = (7, 8)  # TCP_CLOSE and TCP_CLOSE_WAIT in include/net/tcp_states.h

_INFO_BYTES: Final = 220
_FIELDS: Final = struct.Struct("=BxB13xI4xI40xII4xI16xI16xQ16xII4xIQ8xQQ24xI")
"""tcpi_state, tcpi_retransmits, tcpi_snd_mss, tcpi_unacked, tcpi_rtt, tcpi_rttvar, tcpi_snd_cwnd, tcpi_total_retrans,
tcpi_bytes_acked, tcpi_notsent_bytes, tcpi_min_rtt, tcpi_data_segs_out, tcpi_delivery_rate, tcpi_rwnd_limited,
tcpi_sndbuf_limited and tcpi_dsack_dups of struct tcp_info (linux/tcp.h). Linux has had the last since 4.19, the others
since 4.10."""


@dataclass(frozen=True, slots=True)
class Reading:
    """The kernel's statistics of one TCP connection."""

    rtt_s: float
    least_rtt_s: float
    resent: int
    """Packets retransmitted so far, minus those that the receiver reported as duplicates."""
    acked_bytes: int = 0
    """Bytes that the receiver has acknowledged."""
    window_bytes: int = 0
    """The congestion window."""
    deviation_s: float = 0.0
    """The variation of the round-trip time; half of the first sample until there is a second."""
    is_under_way: bool = False
    """Whether all written data has been sent, but not all of it acknowledged."""
    packets: int = 0
    """Packets sent and not yet cumulatively acknowledged."""
    sent_packets: int = 0
    """Data packets sent so far."""
    limited_s: float = 0.0
    """The total time for which the send buffer or the receive window has limited sending."""
    delivery_rate: int = 0
    """Bytes per second, as last measured while the path was the limit, or higher since."""
    timeouts: int = 0
    """How often in a row the oldest unacknowledged packet has timed out."""
    segment_bytes: int = 0
    has_ended: bool = False
    """Whether the other end has closed or reset the connection."""

    @property
    def queue_s(self) -> float:
        """The queueing delay: the smoothed round-trip time minus the minimum."""
        return self.rtt_s - self.least_rtt_s

    @property
    def queue_is_short(self) -> bool:
        """Whether the queueing delay is so low that the path is not full and drops nothing."""
        return self.is_longer_by_less(SHORT_SHARE)

    def is_longer_by_less(self, share: float) -> bool:
        """Whether the queueing delay is less than this fraction of the minimum round-trip time."""
        return self.queue_s < share * self.least_rtt_s

    @property
    def queue_was_short(self) -> bool:
        """Whether the queue was short throughout. The mean alone hides a burst that briefly fills a slow link."""
        return self.queue_s + self.deviation_s < SHORT_SHARE * self.least_rtt_s

    @property
    def is_near(self) -> bool:
        """Whether the path is so short that round trips say nothing about queues on it."""
        return self.least_rtt_s < NEAR_S


class Uplink:
    """The congestion state that all data connections of this host share.

    They switch together, since CUBIC starves beside BBR on the host's own link. `found(site)` reports a lossy path, so
    that the hosts at both ends switch too. `strayed(node)` reports a single non-congestion loss to the receiver.
    `setting` is `limits.congestion`.
    """

    def __init__(
        self,
        found: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
        strayed: Callable[[bytes], None] = lambda _: None,
        setting: str = "auto",
    ) -> None:
        self._found = found
        self.strayed = strayed
        self.clock = clock
        self.setting = setting
        self._refused: dict[bytes, str] = {}  # algorithm -> why the kernel refused it
        self._lossy_until_s = -math.inf
        self._paths: dict[str, Path] = {}
        self._witnesses: dict[bytes, tuple[float, Path]] = {}  # node -> time and path of its last stray loss

    @property
    def is_lossy(self) -> bool:
        """Whether any path from this host recently had losses without queueing, as observed or reported."""
        return self.setting == "auto" and self.clock() < self._lossy_until_s

    def select(self, connection: socket.socket, algorithm: bytes) -> None:
        """Set a connection's algorithm. If the kernel refuses, log that once and keep the current one."""
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm)
        except OSError as error:
            if error.errno == errno.EBADF or algorithm in self._refused:  # EBADF: the connection has just closed
                return
            name = algorithm.decode()
            why = _REFUSALS.get(error.errno or 0, str(error)).format(name=name)
            self._refused[algorithm] = f"the kernel refused TCP congestion control '{name}': {why}"
            _log.warning("the kernel refused a TCP congestion control", algorithm=name, reason=why)
        else:
            self._refused.pop(algorithm, None)

    def problems(self) -> list[str]:
        """Return the kernel's refusal of the configured algorithm, or of BBR while a path is lossy."""
        needed = BBR if self.is_lossy else self.setting.encode()
        return [self._refused[needed]] if needed in self._refused else []

    def path_to(self, site: str, node: bytes) -> Congestion:
        """Return the congestion state for a node. The nodes of a named site share their path statistics."""
        return Congestion(self, self._paths.setdefault(site, Path(site)) if site else Path(site), node)

    def mark_lossy(self) -> None:
        """Treat this host's paths as lossy for LOSSY_S."""
        self._lossy_until_s = self.clock() + LOSSY_S

    def hear(self, node: bytes, path: Path) -> None:
        """Accept a node's report of a lossy path, and count the node as a witness."""
        self.mark_lossy()
        self._witnesses[node] = self.clock(), path

    def witness(self, node: bytes, path: Path) -> None:
        """Record a stray loss on a connection to a node. With enough witnesses, report their paths as lossy."""
        now_s = self.clock()
        self._witnesses[node] = now_s, path
        self._witnesses = {of: seen for of, seen in self._witnesses.items() if now_s - seen[0] < LOSSY_S}
        if self.is_lossy and (len(self._witnesses) >= WITNESSES or len(path.nodes) == 1):
            for _, where in self._witnesses.values():
                self.tell(where)

    def retract_witness(self, node: bytes) -> None:
        """Forget a node's stray loss, because the packet turned out to be only late."""
        self._witnesses.pop(node, None)

    def tell(self, path: Path) -> None:
        """Report a path as lossy, at most once per LOSSY_S."""
        if not self.has_told(path):
            path.told_until_s = self.clock() + LOSSY_S
            self._found(path.site)

    def has_told(self, path: Path) -> bool:
        """Whether this host has recently reported a path as lossy to the hosts at both ends."""
        return self.clock() < path.told_until_s


@dataclass(slots=True)
class Path:
    """The loss statistics of all data connections to one site."""

    site: str
    losses: int = 0
    stray: int = 0  # the losses that occurred with a short queue
    nodes: set[bytes] = field(default_factory=set)  # receivers on this path, up to WITNESSES
    told_until_s: float = -math.inf  # when this host's last report expires


class Congestion:
    """Loss detection and algorithm choice for the data connections to one node."""

    def __init__(self, uplink: Uplink, path: Path, node: bytes) -> None:
        self.uplink = uplink
        self.passes_large = False
        """Whether the node has acknowledged a full segment on any data connection."""
        self._path = path
        self._node = node
        self._confirmed_at_s = math.inf  # when a stray loss is confirmed and reported to the node

    def hear(self) -> None:
        """Handle the node's report of a lossy path between its site and another."""
        self.uplink.hear(self._node, self._path)

    def hear_stray(self) -> None:
        """Handle the node's report of a stray loss on its way here."""
        self._lost(is_stray=True)

    def choose(self, connection: socket.socket) -> bool:
        """Set the algorithm of a connection. Returns whether `auto` chose the one for lossy paths."""
        lossy = self.uplink.is_lossy
        if self.uplink.setting == "auto":
            self.uplink.select(connection, BBR if lossy else CUBIC)
        elif self.uplink.setting != "system":
            self.uplink.select(connection, self.uplink.setting.encode())
        return lossy

    def restart_bbr(self, connection: socket.socket) -> None:
        """Reset BBR on a connection that has been idle, so that it measures the minimum round trip afresh.

        BBR nearly stops for 0.2 s once that measurement is ten seconds old, which should not happen in mid-patch.
        """
        for control in (CUBIC, BBR):
            self.uplink.select(connection, control)

    def look(self, before: Reading, now: Reading) -> Reading:
        """Compare two readings of a connection and record any loss. Returns the baseline for the next call.

        A retransmission is judged only after an acknowledgment. Until then, the round-trip times predate the loss.
        """
        path = self._path
        if len(path.nodes) < WITNESSES:
            path.nodes.add(self._node)
        resent = now.resent - before.resent
        is_answered = now.acked_bytes > before.acked_bytes
        if resent < 0:  # the packet was late, not lost
            path.stray = max(path.stray + resent, 0)
            path.losses = max(path.losses + resent, path.stray)
            self.uplink.retract_witness(self._node)
            self._confirmed_at_s = math.inf
        if self.uplink.clock() >= self._confirmed_at_s:
            self._confirmed_at_s = math.inf
            self.uplink.strayed(self._node)
        if resent <= 0 or now.is_near:
            return now
        if now.packets and not is_answered:
            return before
        was_short = before.queue_was_short and now.acked_bytes - before.acked_bytes > IDLE_BYTES
        is_stray = was_short and now.queue_was_short and resent <= MOST_STRAY
        if is_stray and not self.uplink.has_told(path):
            self._confirmed_at_s = self.uplink.clock() + STANDS_ROUNDS * now.rtt_s
        self._lost(is_stray=is_stray)
        return now

    def _lost(self, *, is_stray: bool) -> None:
        path = self._path
        path.losses += 1
        path.stray += is_stray
        if path.stray >= max(LEAST_STRAY, path.losses / STRAY_SHARE):
            self.uplink.mark_lossy()
            path.losses = path.stray = 0
        if is_stray:
            self.uplink.witness(self._node, path)


def unshared() -> Congestion:
    """Return a congestion state that is shared with no other connection."""
    return Uplink(lambda _: None).path_to("", b"")


def read(connection: socket.socket) -> Reading | None:
    """Return a connection's TCP statistics, or None if they are unavailable."""
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES).ljust(_INFO_BYTES, b"\0")
        *fields, delivery_rate, there_us, here_us, spurious = _FIELDS.unpack(info)
    except (OSError, ValueError, AttributeError, struct.error):  # uvloop raises ValueError for a closed socket
        return None
    state, timeouts, segment, unacked, rtt_us, var_us, window, resent, acked, unsent, least_us, sent = fields
    return Reading(
        rtt_us / 1e6,
        least_us / 1e6,
        resent - spurious,
        acked,
        window * segment,
        var_us / 1e6,
        is_under_way=unacked > 0 and not unsent,
        packets=unacked,
        sent_packets=sent,
        limited_s=(there_us + here_us) / 1e6,
        delivery_rate=delivery_rate,
        timeouts=timeouts,
        segment_bytes=segment,
        has_ended=state in _ENDED,
    )


def limit_rate(connection: socket.socket, rate: int) -> None:
    """Set the kernel's pacing rate, in bytes per second."""
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, struct.pack("=Q", rate))


def limit_unsent(connection: socket.socket, rate: float) -> None:
    """Limit the unsent data in the kernel to UNSENT_S at `rate` bytes per second."""
    with contextlib.suppress(OSError, AttributeError):
        unsent = max(int(rate * UNSENT_S), LEAST_UNSENT_BYTES)
        connection.setsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, unsent)
