"""Make, restore or update the head's home before its daemon starts. A kill at any point only repeats the work."""

from __future__ import annotations

import asyncio
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import structlog

from ....storage import lookup
from ...config import schema
from ...config.home import Home
from ...config.schema import Config, Local, Storage
from ...errors import HomeError, UnreachableError
from ..admin import backup
from ..pki import identity
from ..pki.identity import Identity
from ..pki.term import ReplacedError, stored_term
from .api import Secret, Secrets
from .state import BACKUP, Settings, Stamp, State, archive_in, require_own, token_in

_log: Final = structlog.get_logger(__name__)

RETRY_S: Final = 2.0


async def prepare(home: Home, settings: Settings) -> None:
    """Create or update the home with these settings.

    Only a restore or a first start needs the API server. Raises DaemonError.
    """
    is_whole = home.is_initialised() and not _is_restoring(home)
    found = await _read(settings.secrets, is_needed=not is_whole)
    if home.is_initialised():
        home.check()
        for key in filter(Path.is_file, home.keys.glob("*")):  # a cluster that chooses an fsGroup may apply it again
            if key.stat().st_mode & stat.S_IRWXG:
                key.chmod(0o600)
        for each in found:
            require_own(each, Identity.load(home))
        if found:
            _catch_up(home, found[0], settings.pod)
    elif found[0].data.get(BACKUP):
        own = backup.restore(archive_in(found[0]), home, {"node": {"listen": settings.listen}}, takes_over=True)
        _log.info("restored the head", source=found[0].metadata.name)
        for each in found:
            require_own(each, own)
    elif any(found[0].data.values()) or any(map(token_in, found)):
        names = [each.metadata.name for each in found]
        raise HomeError(
            f"this release has had a cluster, but the head's home is empty and the Secret {names[0]} has no backup",
            remedy=f"bring back the head's claim, or put a backup into that Secret as {BACKUP}; to begin a new cluster "
            f"instead, uninstall the release, and delete its claims and the Secret {names[0]}",
        )
    else:
        identity.init(home, site=settings.site, listen=settings.listen, storage={"baseline": "slot_dir"})
        _log.info("created a new cluster")
    with home.lock():
        _configure(home, settings)


def _is_restoring(home: Home) -> bool:
    """Whether no daemon has run since a restore began. A partial restore would take over and overwrite the backup."""
    term = stored_term(home.root)
    return term.is_new and not term.term


async def _read(secrets: Secrets, *, is_needed: bool) -> list[Secret]:
    """Return the Secrets, beginning with the backup's. Unless they are needed, stop at the first unreadable one."""
    said = ""
    while True:
        found = []
        try:
            for suffix in ("head", "join", "publish"):
                found += [await secrets.read(suffix)]
        except UnreachableError as error:
            if is_needed:
                if said != (said := str(error)):
                    _log.warning("waiting for the Secrets, to make or restore the home", reason=said)
                await asyncio.sleep(RETRY_S)
                continue
        return found


def _catch_up(home: Home, secret: Secret, pod: str) -> None:
    """Restore the backup over an older home and take over, as after the head ran without its volume claim.

    Only a new pod does so. Otherwise, two pods would replace each other at each restart.
    """
    stamp, term, state = Stamp.of(secret), stored_term(home.root), State.load(home)
    if term.replaced_by > stamp.term:
        return  # the head has moved out of this release, which the daemon reports
    if not _is_restoring(home):
        if (stamp.term, stamp.serial) <= (term.term, state.serial):
            return
        if state.pod == pod:
            raise ReplacedError("the head of another pod has taken over", remedy="if that pod is gone, delete this pod")
    elif not secret.data.get(BACKUP):
        return
    backup.restore_over(archive_in(secret), home)
    _log.info("restored the head over an outdated home", source=secret.metadata.name)


def _configure(home: Home, settings: Settings) -> None:
    config, state = Config.load(home), State.load(home)
    changes: dict[str, Mapping[str, object]] = {
        "node": {"site": settings.site, "listen": settings.listen, "advertise": settings.advertise},
        "stream": {settings.stream: {"keep_replica": settings.keep_copy}},
        "local": {"socket": Local().socket},
    }
    if not (config.storage.slot_dir.is_relative_to(home.root) or lookup.is_dir(config.storage.slot_dir)):
        changes["storage"] = {"slot_dir": Storage().slot_dir, "baseline": "slot_dir"}  # 0.4.0 used a host path
    if settings.mirror or state.mirror:
        changes["mirror"] = {"url": settings.mirror, "fence": bool(settings.mirror) and not settings.no_fence}
    state = state.store(home, mirror=settings.mirror or state.mirror)
    schema.change(home, changes)
    state.store(home, mirror=settings.mirror)
