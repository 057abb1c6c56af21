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

from .retired import RetiredUplinkMembers

_log: Final = structlog.get_logger(__name__)

_REFUSALS: Final = {
    errno.ENOENT: "it is not available; check the name, or run 'modprobe tcp_{name}'",
    errno.EPERM: "add it to the sysctl net.ipv4.tcp_allowed_congestion_control, or set limits.congestion = 'system'",
}

CUBIC: Final = b"cubic"
BBR: Final = b"bbr"

SHORT_SHARE: Final = 0.2
"""A queue that makes a round trip longer by less than this share is short: it drops nothing."""

LEAST_STRAY: Final = 2
"""Times that packets were lost in a short queue before that is believed: repeats are sent later than the loss was."""

MOST_STRAY: Final = 2
"""Packets that get lost by chance within a tenth of a second. A queue that was full for a moment loses a handful, and
is short again when it is looked at."""

STRAY_SHARE: Final = 4
"""And at least every so manieth loss must have been in one."""

WITNESSES: Final = 2
"""Nodes, wherever they are, on whose lanes it must have been seen before others are told, where so many are sent to:
one may be lying."""

STANDS_ROUNDS: Final = 2.0
"""Round trips after which the other side would have said that it had what was sent again."""

IDLE_BYTES: Final = 1000
"""A lane over which no more has arrived carries probes alone, too few to show the queue that others' chunks make."""

LOSSY_S: Final = 600.0
"""How long a lossy path is taken to be one."""

NEAR_S: Final = 0.005
"""On a shorter round trip either control will do."""

UNSENT_S: Final = 0.02
"""A lane to another place holds so much in the kernel that has not left, as the time it takes: until then a chunk that
the peer has got from elsewhere meanwhile can be taken back. An event loop is seldom later."""

LEAST_UNSENT_BYTES: Final = 200_000
"""And so much at least."""

UNLIMITED: Final = 2**64 - 1
"""As a rate: whatever the path takes."""

_SO_MAX_PACING_RATE: Final = 47  # include/uapi/asm-generic/socket.h; Python has no name for it

_INFO_BYTES: Final = 220
_FIELDS: Final = struct.Struct("=16xI4xI40xII4xI16xI16xQ16xII4xI16xQQ24xI")
"""tcpi_snd_mss, tcpi_unacked, tcpi_rtt, tcpi_rttvar, tcpi_snd_cwnd, tcpi_total_retrans, tcpi_bytes_acked,
tcpi_notsent_bytes, tcpi_min_rtt, tcpi_data_segs_out, tcpi_rwnd_limited, tcpi_sndbuf_limited and tcpi_dsack_dups of
struct tcp_info (linux/tcp.h). Linux has had the last since 4.19, the others since 4.10."""


@dataclass(frozen=True, slots=True)
class Reading:
    """What the kernel says of one connection."""

    rtt_s: float
    least_rtt_s: float
    resent: int
    """Packets sent again so far, less those of which the other side has said that it had them already."""
    acked_bytes: int = 0
    """That the other side has."""
    window_bytes: int = 0
    """That may be on their way at a time."""
    deviation_s: float = 0.0
    """By how much round trips have differed of late; half of the first one while there was no other."""
    is_under_way: bool = False
    """Whether all that was written has left, and the other side has not said that it has all of it."""
    packets: int = 0
    """That have left, and of which the other side has not said that it has them and all before."""
    sent_packets: int = 0
    """With data, that have left so far."""
    limited_s: float = 0.0
    """For how long so far a full socket buffer, here or there, kept it from sending."""

    @property
    def queue_s(self) -> float:
        """How much longer a round trip takes than on the empty path."""
        return self.rtt_s - self.least_rtt_s

    @property
    def queue_is_short(self) -> bool:
        """Whether next to nothing waits on the path: it is not full, and drops nothing."""
        return self.is_longer_by_less(SHORT_SHARE)

    def is_longer_by_less(self, share: float) -> bool:
        """Whether queues make a round trip longer by less than this share of the empty path's."""
        return self.queue_s < share * self.least_rtt_s

    @property
    def queue_was_short(self) -> bool:
        """Whether that was so all the time of late: a burst fills a slow link for a moment, which the mean hides."""
        return self.queue_s + self.deviation_s < SHORT_SHARE * self.least_rtt_s

    @property
    def is_near(self) -> bool:
        """Whether the path is so short that round trips say nothing about queues on it."""
        return self.least_rtt_s < NEAR_S


class Uplink(RetiredUplinkMembers):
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
        self._witnesses: dict[bytes, tuple[float, Path]] = {}  # node to when, and where, it was seen last

    @property
    def is_lossy(self) -> bool:
        """Whether some path from here loses packets that no queue explains, as far as was seen or heard of late."""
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
        """What is known of the path to a node at a site; where the site has no name, nothing yet."""
        return Congestion(self, self._paths.setdefault(site, Path(site)) if site else Path(site), node)

    def mark_lossy(self) -> None:
        """Note that a path from here loses packets, seen or heard."""
        self._lossy_until_s = self.clock() + LOSSY_S

    def hear(self, node: bytes, path: Path) -> None:
        """Take a node's word that packets get lost: with one witness more others are told."""
        self.mark_lossy()
        self._witnesses[node] = self.clock(), path

    def witness(self, node: bytes, path: Path) -> None:
        """Note that a lane to a node lost packets in a short queue: when two have, everyone they concern is told."""
        now_s = self.clock()
        self._witnesses[node] = now_s, path
        self._witnesses = {of: seen for of, seen in self._witnesses.items() if now_s - seen[0] < LOSSY_S}
        if self.is_lossy and (len(self._witnesses) >= WITNESSES or len(path.nodes) == 1):
            for _, where in self._witnesses.values():
                self.tell(where)

    def retract_witness(self, node: bytes) -> None:
        """Note that what a lane to a node had lost was only late."""
        self._witnesses.pop(node, None)

    def tell(self, path: Path) -> None:
        """Say that a path loses packets; once while that counts."""
        if not self.has_told(path):
            path.told_until_s = self.clock() + LOSSY_S
            self._found(path.site)

    def has_told(self, path: Path) -> bool:
        """Whether everyone at both ends of a path was told by this host that it loses packets."""
        return self.clock() < path.told_until_s


@dataclass(slots=True)
class Path:
    """What the lanes to one site have shown."""

    site: str
    losses: int = 0
    stray: int = 0  # of these, in a short queue
    nodes: set[bytes] = field(default_factory=set)  # that anything was sent to
    told_until_s: float = -math.inf  # until then everyone there knows


class Congestion:
    """Loss detection and algorithm choice for the data connections to one node."""

    def __init__(self, uplink: Uplink, path: Path, node: bytes) -> None:
        self.uplink = uplink
        self._path = path
        self._node = node
        self._confirmed_at_s = math.inf  # then a loss is told to the node, which was not only late

    def hear(self) -> None:
        """Note that the node says that packets get lost between its site and another."""
        self.uplink.hear(self._node, self._path)

    def hear_stray(self) -> None:
        """Note that the node has lost a packet on the way here, in a short queue."""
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
        """Have a connection that bears loss forget when it last saw the path empty: after a pause it is.

        Ten seconds after that BBR next to stops for a fifth of a second, to see it again: not in the middle of a
        version.
        """
        for control in (CUBIC, BBR):
            self.uplink.select(connection, control)

    def look(self, before: Reading, now: Reading) -> Reading:
        """Take two readings of one connection. Returns the one to hold the next against, a fraction of a second later.

        What is sent again is judged when an answer has come: until then the round trips are those from before the loss.
        """
        path = self._path
        if len(path.nodes) < WITNESSES:
            path.nodes.add(self._node)
        resent = now.resent - before.resent
        is_answered = now.acked_bytes > before.acked_bytes
        if resent < 0:  # it was not lost, but late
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
    """For a connection of which nothing is known, and from which nothing is to be learned for others."""
    return Uplink(lambda _: None).path_to("", b"")


def read(connection: socket.socket) -> Reading | None:
    """Ask the kernel; None where it does not say."""
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES).ljust(_INFO_BYTES, b"\0")
        *fields, there_us, here_us, spurious = _FIELDS.unpack(info)
    except (OSError, ValueError, AttributeError, struct.error):  # uvloop says ValueError of what is closed
        return None
    segment, unacked, rtt_us, var_us, window, resent, acked, unsent, least_us, sent = fields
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
    )


def limit_rate(connection: socket.socket, rate: int) -> None:
    """Have the kernel send no faster than `rate`, bytes per second."""
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, struct.pack("=Q", rate))


def limit_unsent(connection: socket.socket, rate: float) -> None:
    """Have the kernel take no more than leaves soon at `rate`, bytes per second."""
    with contextlib.suppress(OSError, AttributeError):
        unsent = max(int(rate * UNSENT_S), LEAST_UNSENT_BYTES)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, unsent)
