"""Keep the head's backup and tokens in the Secrets while its daemon runs.

A token goes into the home, then into the backup, and only then into its own Secret. Each write is conditional on the
read that showed this home to be the latest.
"""

from __future__ import annotations

import asyncio
import math
import time
from secrets import token_urlsafe
from typing import Any, Final

import msgspec
import structlog
from prometheus_client import Gauge

from ....protocol.wire.enrollment import decode_token
from ...config.home import Home
from ...config.schema import Config
from ...errors import DaemonError, HomeError
from ...runtime.threads import finish, within
from ..admin import backup
from ..admin.inventory import StateInventory
from ..net.driver import SwarmDriver
from ..net.node_record import GRANTS, VOUCHES
from ..pki.issuers import invite_key_id
from ..service.fleet_service import FleetService
from . import tokens
from .api import MissingSecretError, Secret
from .state import BACKUP, STAMP, STATE, Settings, Stamp, State, require_own

_log: Final = structlog.get_logger(__name__)

POLL_S: Final = 2.0
AUDIT_S: Final = 20.0
"""How often the Secrets are read while nothing changes in the home."""
_WAIT_S: Final = 8.0
_MAX_BYTES: Final = backup.SECRET_BYTES - 1024  # the rest is for the stamp
_REST: Final = 10  # while many hosts join, backups take at most a tenth of a core


class _OutdatedError(HomeError):
    remedy = "restart the head, which then restores that backup"


class Keeper:
    """Saves the head's state in the chart's Secrets. `run` is its task."""

    def __init__(
        self, home: Home, settings: Settings, config: Config, driver: SwarmDriver, hosts: FleetService
    ) -> None:
        self._home, self._secrets, self._settings, self._config = home, settings.secrets, settings, config
        self._driver, self._gossip, self._hosts = driver, driver.view.records, hosts
        self._state = State.load(home)
        self._lock = asyncio.Lock()
        self._saved: object = None
        self._written: Secret | None = None
        self._audit_s, self._backup_s = -math.inf, 0.0
        self._problem = ""
        self.gauge = Gauge("patchswarm_secrets_failing", "Whether the backup or tokens are unsaved", registry=None)
        self.gauge.set_function(lambda: bool(self._problem))

    def problems(self) -> list[str]:
        """Say why the Secrets are out of date."""
        return [self._problem] if self._problem else []

    async def run(self) -> None:
        """Save each change until cancelled, and then once more."""
        try:
            while True:
                await self.sync()
                rest_s, self._backup_s = _REST * self._backup_s, 0.0
                await asyncio.sleep(max(POLL_S, rest_s))
        except asyncio.CancelledError:
            if self._driver.fence.signed_here:  # a new serial exposes each snapshot of the claim from before
                self._saved = None
            await within(_WAIT_S, self.sync(audit=True))  # the upgrade that ends this pod may have blanked the Secrets
            raise

    async def sync(self, *, audit: bool = False) -> None:
        """Bring the Secrets up to date, or report why not. Raises HomeError if the daemon must start again."""
        async with self._lock:
            try:
                if audit or self._problem or time.monotonic() >= self._audit_s or await self._summary() != self._saved:
                    await self._sync()
                    self._audit_s = time.monotonic() + AUDIT_S
            except _OutdatedError:
                raise
            except Exception as error:  # the run must go on without its backup
                before, self._problem = self._problem, f"the head's backup or tokens are not saved: {error}"
                if before != self._problem:
                    _log.error("the head's backup or tokens are not saved; will retry", reason=str(error))
            else:
                self._problem = ""

    async def _sync(self) -> None:
        head, found = await self._read("head"), dict[str, Secret]()
        await self._require_latest(head)
        failure: DaemonError | None = None
        for suffix in ("join", "publish"):
            try:
                found[suffix] = await self._read(suffix)
            except MissingSecretError as error:
                failure = error
        try:
            await self._renew_tokens(found["join"].data.get("group-token", b"") if "join" in found else b"")
        except DaemonError as error:
            failure, found = error, {}
        await self._save(head)
        values = {
            "join": {"token": self._state.join_token.encode(), "group-token": self._state.group_token.encode()},
            "publish": {"token": self._state.publish_token.encode()},
        }
        for suffix, secret in found.items():
            await self._secrets.write(secret, values[suffix])
        if failure:
            raise failure
        await self._vouch()

    async def _read(self, suffix: str) -> Secret:
        if (secret := await self._secrets.read(suffix)) != self._written:
            await asyncio.to_thread(require_own, secret, self._driver.identity)
        return secret

    async def _require_latest(self, secret: Secret) -> None:
        stamp, term = Stamp.of(secret), self._driver.term
        term.see(stamp.term)
        await term.save()
        term.require()
        if not stamp.serial:  # it may have been blanked under a successor, which the mirror would know
            await self._driver.fence.glance()
        if (stamp.term, stamp.serial) > (term.stored.term, self._state.serial):
            raise _OutdatedError(f"{self._home.root} is older than the backup in the Secret {secret.metadata.name}")

    async def _store(self, **changes: Any) -> None:
        self._state = await finish(asyncio.to_thread(self._state.store, self._home, **changes))

    async def _renew_tokens(self, group_token: bytes) -> None:
        state, head = self._state, (self._home, self._driver.identity, self._config, self._gossip.members)
        await self._store(join_token=await asyncio.to_thread(tokens.renewed, state.join_token, *head))
        await self._store(
            publish_token=await asyncio.to_thread(tokens.renewed, state.publish_token, *head, self._settings.stream),
            group_token=group_token.decode(errors="replace") or state.group_token or token_urlsafe(32),
        )
        if self._state != state:
            self._driver.state_barrier.changed.set()

    async def _vouch(self) -> None:
        hosts, granted = self._hosts, self._state.witnesses
        witness, present = invite_key_id(decode_token(self._state.join_token).invite).hex(), hosts.vouches().witnesses
        if not self._settings.trust_hosts:
            for each in set(granted).intersection(present):
                await hosts.set_witness(each, granted=False)
            await self._store(witnesses=())
        elif witness not in present:
            await self._store(witnesses=tuple(sorted({*granted, witness})))
            await hosts.set_witness(witness, granted=True)

    # -- the backup -----------------------------------------------------------------------------------------

    async def _summary(self) -> object:
        """Return a value that changes when a new backup is due. A new version does not change it."""

        def stored() -> object:
            paths = StateInventory(self._home.root, None).saved()
            stats = {path: path.stat() for path in paths if path.name not in (STATE, "catalog.signed")}
            files = {path: (each.st_mtime_ns, each.st_size) for path, each in stats.items()}
            return files, self._driver.catalog.get(GRANTS), self._driver.catalog.get(VOUCHES)

        gossip, state = self._gossip, self._state
        records = gossip.members.revoked, dict(gossip.streams), dict(gossip.deleted), len(gossip.nodes)
        texts = state.join_token, state.publish_token, state.group_token
        return records, texts, self._driver.term.stored.term, await asyncio.to_thread(stored)

    async def _save(self, secret: Secret) -> None:
        if (summary := await self._summary()) == self._saved and secret == self._written:
            return
        await self._store(serial=max(Stamp.of(secret).serial, self._state.serial) + 1, pod=self._settings.pod)
        await self._driver.persist()
        data = await asyncio.to_thread(self._backup)
        if len(data) > _MAX_BYTES:
            raise HomeError(
                f"the head's backup has {len(data)} bytes, which are too many for a Secret",
                remedy="save it with 'patchswarm backup' instead",
            )
        stamp = Stamp(self._driver.term.stored.term, self._state.serial)
        self._written = await self._secrets.write(secret, {BACKUP: data, STAMP: msgspec.json.encode(stamp)})
        self._saved = summary
        _log.info("saved the head's backup", into=secret.metadata.name, size_bytes=len(data))

    def _backup(self) -> bytes:
        began_s = time.thread_time()
        data = backup.create(self._home, small=True)
        self._backup_s = time.thread_time() - began_s
        return data
