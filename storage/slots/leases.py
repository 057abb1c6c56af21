"""Store leases, which hold a version's files for a reader until they expire or are voided. They survive a restart.

An expired or voided lease *taints* its slot: the reader may still have the files mapped, so those inodes are never
written again.

An *attached* lease also expires when its reader's connection closes, or does not return after a restart of the daemon.
The catalog marks it by a negative expiry time, which earlier releases read as expired.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Final

from ..catalog.database import Catalog, LeaseRow
from ..errors import LeaseGoneError, LeaseVoidedError, StorageError, UnknownLeaseError

_REMEMBER_S: Final = 24 * 3600.0
"""How long an ended lease is answered with "gone" rather than "unknown"."""
_RETURN_S: Final = 3.0
"""How long the reader of an attached lease has to connect to a restarted daemon."""


class LeaseState(IntEnum):
    """The state of a lease. The numbers are stored in the catalog."""

    HELD = 0
    EXPIRED = 1
    VOIDED = 2


@dataclass(frozen=True, slots=True)
class Held:
    """One lease in a `LeaseBook`."""

    id: str
    epoch: int
    version: int
    manifest: bytes
    expires_at: float
    state: LeaseState
    durable: bool
    on_slot: bool
    """Whether the leased slot still exists."""
    attached: bool = False


class LeaseBook:
    """All leases of one stream. Times are Unix seconds.

    `renew`, `attach`, `detach`, `void` and the queries use only memory, and need no slot lock. The other methods need
    it, and write all unsaved changes to the catalog.
    """

    def __init__(self, stream: str, catalog: Catalog, boot: bytes) -> None:
        self._stream = stream
        self._catalog = catalog
        self._boot = boot
        self._lock = threading.RLock()  # never held while the catalog is written
        self._leases: dict[str, Held] = {}
        rows = catalog.leases(stream)
        self._stored = {row.id for row in rows}
        self._unsaved = {row.id for row in rows if row.boot != boot}  # their readers died with the machine
        self._absent = {row.id for row in rows if row.expires_at < 0}
        """Attached leases whose readers have not connected since the start."""
        self.problem = ""
        """Why the catalog is out of date, if it is."""
        self.save()
        for row in rows:
            if row.boot == boot:
                state = LeaseState(row.state & 3)
                version = row.epoch, row.version, row.manifest
                self._leases[row.id] = Held(
                    row.id, *version, abs(row.expires_at), state, True, row.state < 4, row.expires_at < 0
                )

    def grant(self, epoch: int, version: int, manifest: bytes, expires_at: float, *, durable: bool) -> Held:
        """Create a lease. Unless it is `durable`, it is kept only in memory, which suits the daemon's own reads."""
        held = Held(secrets.token_hex(12), epoch, version, manifest, expires_at, LeaseState.HELD, durable, True)
        with self._changing():
            self._keep(held)
        return held

    def renew(self, id: str, expires_at: float, now: float) -> Held:  # noqa: A002 - the API's own word
        """Extend a lease. Raises UnknownLeaseError; LeaseGoneError when it ran out or was voided."""
        with self._lock:
            held = self.find(id)
            if held.expires_at < now:
                self._keep(replace(held, state=LeaseState.EXPIRED))
                raise _gone(held)
            held = replace(held, expires_at=expires_at)
            self._keep(held)
        return held

    def attach(self, id: str, expires_at: float, now: float) -> None:  # noqa: A002
        """Renew a lease, and tie it to its reader's connection. Raises as `renew` does."""
        with self._lock:
            self._leases[id] = replace(self.find(id), attached=True)
            self.renew(id, expires_at, now)
            self._absent.discard(id)

    def detach(self, id: str, expires_at: float) -> None:  # noqa: A002
        """Let a lease whose reader has gone expire by `expires_at`. This is not saved: the daemon may be stopping."""
        with self._lock:
            if (held := self._leases.get(id)) is not None:
                self._leases[id] = replace(held, expires_at=min(held.expires_at, expires_at))

    def release(self, id: str) -> Held:  # noqa: A002
        """End a lease. Raises UnknownLeaseError; LeaseGoneError when it ran out or was voided."""
        with self._changing():
            held = self.find(id)
            self._drop([id])
        return held

    def expire(self, now: float) -> None:
        """Mark overdue leases as expired, and forget ended ones that are over a day old and whose slot is gone."""
        with self._changing():
            while self._absent:
                self.detach(self._absent.pop(), now + _RETURN_S)
            for held in self._all():
                if held.state is LeaseState.HELD and held.expires_at < now:
                    self._keep(replace(held, state=LeaseState.EXPIRED))
            ended = (held for held in self._all() if held.state is not LeaseState.HELD and not held.on_slot)
            self._drop([held.id for held in ended if held.expires_at < now - _REMEMBER_S])

    def move(self, id: str, epoch: int, version: int, manifest: bytes) -> None:  # noqa: A002
        """Transfer a lease to the new version of its slot, after an in-place update that its holder asked for."""
        with self._changing():
            held = self._leases.get(id)
            if held is not None and held.state is LeaseState.HELD:
                self._keep(replace(held, epoch=epoch, version=version, manifest=manifest))

    def void(self, epoch: int, version: int) -> None:
        """End all leases on a version that must not be read any more. `save` makes that durable."""
        with self._lock:
            for held in self._on(epoch, version):
                if held.state is LeaseState.HELD:
                    self._keep(replace(held, state=LeaseState.VOIDED))

    def slot_gone(self, epoch: int, version: int, *, but: str = "") -> None:
        """Void the leases on a version whose files were unlinked, except the lease with the ID `but`."""
        with self._changing():
            for held in self._on(epoch, version):
                if held.id != but:
                    state = LeaseState.VOIDED if held.state is LeaseState.HELD else held.state
                    self._keep(replace(held, state=state, on_slot=False))

    def orders(self) -> set[tuple[int, int]]:
        """(epoch, version) of every slot that leases refer to."""
        return {(held.epoch, held.version) for held in self._all() if held.on_slot}

    def is_held(self, epoch: int, version: int) -> bool:
        """Whether the version has an active lease."""
        return any(held.state is LeaseState.HELD for held in self._on(epoch, version))

    def holders(self, epoch: int, version: int) -> list[str]:
        """Ids of the leases held on the version."""
        return [held.id for held in self._on(epoch, version) if held.state is LeaseState.HELD]

    def count(self) -> int:
        """Return the number of active leases on all versions."""
        return sum(held.state is LeaseState.HELD for held in self._all())

    def is_tainted(self, epoch: int, version: int) -> bool:
        """Whether a reader that lost its lease may still have the version's files mapped."""
        return any(held.state is not LeaseState.HELD for held in self._on(epoch, version))

    def _on(self, epoch: int, version: int) -> list[Held]:
        return [held for held in self._all() if held.on_slot and (held.epoch, held.version) == (epoch, version)]

    def _all(self) -> list[Held]:
        with self._lock:
            return list(self._leases.values())

    def find(self, id: str) -> Held:  # noqa: A002
        """Return an active lease. Raises UnknownLeaseError, LeaseGoneError."""
        held = self._leases.get(id)
        if held is None:
            raise UnknownLeaseError(f"lease {id[:40]!r} is not known for stream {self._stream}: take a new one")
        if held.state is not LeaseState.HELD:
            raise _gone(held)
        return held

    def taint(self, epoch: int, version: int, manifest: bytes) -> None:
        """Record that an unknown reader may have a version's files mapped."""
        with self._changing():
            self._keep(Held(secrets.token_hex(12), epoch, version, manifest, 0.0, LeaseState.EXPIRED, True, True))

    def clear(self) -> None:
        """Forget every lease."""
        with self._changing():
            self._drop(list(self._leases))

    @contextmanager
    def _changing(self) -> Iterator[None]:
        with self._lock:
            yield
        self.save()

    def _keep(self, held: Held) -> None:
        self._leases[held.id] = held
        if held.durable:
            self._unsaved.add(held.id)

    def _drop(self, ids: list[str]) -> None:
        durable = [id_ for id_ in ids if self._leases.pop(id_).durable]
        self._unsaved.update(durable)
        self._unsaved.difference_update(id_ for id_ in durable if id_ not in self._stored)

    def save(self) -> None:
        """Write changed leases to the catalog. If that fails they stay in memory, and `expire` tries again."""
        try:
            for id_ in list(self._unsaved):
                held = self._leases.get(id_)
                if held is None:
                    self._catalog.drop_leases([id_])
                    self._stored.discard(id_)
                else:
                    state = int(held.state) + (0 if held.on_slot else 4)
                    version = held.epoch, held.version, held.manifest
                    expires_at = -held.expires_at if held.attached else held.expires_at
                    self._catalog.put_lease(LeaseRow(id_, self._stream, *version, expires_at, state, self._boot))
                    self._stored.add(id_)
                with self._lock:
                    if self._leases.get(id_) is held:  # or it was renewed meanwhile
                        self._unsaved.remove(id_)
        except StorageError as error:
            self.problem = f"leases are kept in memory only: {error}"
        else:
            self.problem = ""


def _gone(held: Held) -> LeaseGoneError:
    kind, why = (LeaseVoidedError, "was voided") if held.state is LeaseState.VOIDED else (LeaseGoneError, "expired")
    return kind(f"lease {held.id} on version {held.version} {why}: take a new one and load again")
