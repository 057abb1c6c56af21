"""Decide which daemon acts as the node when several run from copies of one home.

Peers keep a node's newest record, and refuse any daemon that did not sign it. A daemon that meets a newer record of
another incarnation signs a still newer one. If that incarnation does the same, it is alive. The one that started later
then stands by: it signs only older records, so its dials are refused, and each refusal brings it the other's latest
record. The other signs one every few seconds. When they stop coming, the one that stands by takes over.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final, Protocol

import structlog

from ....protocol.gossip.membership import REFRESH_S
from ....protocol.swarm.effects import Rival

_log: Final = structlog.get_logger(__name__)

BEAT_S: Final = 3.0
GONE_S: Final = 15.0
_REMEDY: Final = "delete its home, and join again there with a token from 'patchswarm invite'"
_FIX_THIS: Final = f"stop this daemon, {_REMEDY}"
_FIX_OTHER: Final = f"stop the other daemon, {_REMEDY}"


class OwnRecord(Protocol):
    """The parts of this node's signed record that a renewal or a copy changes."""

    membership: bytes
    started_ms: int
    incarnation: bytes
    behind: int | None

    def supersede(self, serial: int) -> None:
        """Make all future records newer than the one with this serial."""


class Copies:
    """Resolves conflicts between daemons with this node's keys.

    `say_record` signs the node record again, and `disconnect` closes all control connections.
    """

    def __init__(self, record: OwnRecord, say_record: Callable[[], None], disconnect: Callable[[], None]) -> None:
        self._record, self._say_record, self._disconnect = record, say_record, disconnect
        self._rivals: set[bytes] = set()
        self._has_standby = False
        self._replaced = b""
        self._gone_at_s = 0.0
        self.is_copied = False
        """Whether another daemon has run with this node's keys. Neither may publish, as versions could conflict."""

    @property
    def stands_by(self) -> bool:
        """Whether this daemon stands by, because another one acts as the node."""
        return self._record.behind is not None

    @property
    def refresh_s(self) -> float:
        """How often the record is signed again."""
        return BEAT_S if self._has_standby else REFRESH_S

    def hear(self, rival: Rival, *, is_newest: bool) -> None:
        """React to another incarnation's record, which need not be its newest if that daemon has dialed this one."""
        record = self._record
        if record.behind is not None and rival.serial < record.behind:
            return  # a third copy that also stands by: the two would wait for each other for ever
        is_alive = not rival.stopped and (rival.incarnation in self._rivals or self.stands_by)
        is_senior = (rival.started_ms, rival.incarnation) < (record.started_ms, record.incarnation)
        if not (self._rivals or self.is_copied):
            _log.warning("peers hold a newer record for this node ID: was its home restored, or copied?")
        self._rivals.add(rival.incarnation)
        if is_alive and (is_senior or self.stands_by):
            self._stand_by(rival)
            return
        if is_alive and not self.is_copied:
            self.is_copied = True
            _log.error("another daemon runs from a copy of this home, and stands by", remedy=_FIX_OTHER)
        self._has_standby |= is_alive
        if self.stands_by:
            self._take_over(rival.serial)
        elif is_newest:
            record.supersede(rival.serial)
            self._say_record()

    def outrank(self, rival: Rival) -> None:
        """Supersede the record of a head that this one has replaced, for releases up to 0.4.0, which know no terms.

        Such peers follow the higher serial. Such a head stands by for a senior daemon that keeps signing.
        """
        record = self._record
        self._has_standby |= not rival.stopped and rival.incarnation == self._replaced
        self._replaced, record.behind = rival.incarnation, None
        if rival.started_ms > 1:
            record.started_ms = min(record.started_ms, rival.started_ms - 1)
        record.supersede(rival.serial)
        self._say_record()

    def tick(self) -> None:
        """Take over from a daemon that has signed nothing for too long. Call about once a second."""
        if self._record.behind is not None and time.monotonic() > self._gone_at_s:
            self._take_over(self._record.behind)

    def problems(self) -> Iterator[str]:
        """Say what is wrong, and how to fix it."""
        copied = "another daemon runs with this node's keys, from a copy of its home: neither publishes"
        if self.stands_by:
            yield f"{copied}, and this one gets no weights or requests while the other runs; {_FIX_THIS}"
        elif self.is_copied:
            yield f"{copied}, and this one serves; {_FIX_OTHER}; then restart this one"
        elif self._rivals:
            yield (
                "peers hold a newer record for this node than its home does: the home was restored from a backup, "
                "or the clock went back; the node must fetch its newer signed records from peers"
            )

    def _stand_by(self, rival: Rival) -> None:
        if not self.stands_by:
            _log.error(
                "this daemon runs from a copy of another daemon's home, and gets no weights or requests while "
                "that daemon runs",
                remedy=_FIX_THIS,
            )
        self.is_copied, self._has_standby, self._record.behind = True, False, rival.serial
        # A daemon of an earlier release gives no starting time, and signs at its usual pace.
        self._gone_at_s = time.monotonic() + GONE_S + (0 if rival.started_ms else REFRESH_S)
        self._disconnect()
        self._say_record()

    def _take_over(self, serial: int) -> None:
        """Act as the node in place of a silent daemon, and reset this daemon's start time.

        If the other daemon is alive after all, it is then the senior one. Its records are superseded only until it
        learns of this daemon.
        """
        _log.warning("the other daemon with this node's keys is gone, so this one takes over")
        self._rivals.clear()
        self._record.behind, self._record.started_ms = None, int(time.time() * 1000)
        self._record.supersede(serial)
        self._say_record()
