"""Remove this host from its cluster: stop the daemon, tell the peers, and delete keys, state and weights.

Leaving is not a revocation. Revocations are kept for ever and limited in number, while elastic hosts leave every day.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import shutil
import signal
import socket
import struct
import time
from pathlib import Path
from typing import Final

from ..storage.slots.root import HOME_KEY, MARKER_NAME, home_of
from ..storage.slots.state import STATE_NAME
from .config.schema import Config
from .errors import InUseError, RefusedError
from .home import RESTORED, TOKENS, Home
from .pki.identity import Identity
from .pki.offline_record import announce_left
from .pki.stored import open_catalog, query, stored_gossip

STOP_TIMEOUT_S: Final = 60.0


def check(home: Home, *, force: bool) -> None:
    """Raise RefusedError, unless `force` is set, if leaving would destroy a cluster key or leased weights."""
    home.check()
    own = Identity.load(home)
    if force:
        return
    if own.ca_key or own.publisher_key:
        key = "the CA's key" if own.ca_key else "a publisher key"
        raise RefusedError(f"leaving would delete {key}; run 'patchswarm backup' first, then pass --force")
    leased = query(home, "SELECT DISTINCT stream FROM leases WHERE expires_at > ?", time.time())
    if streams := sorted(stream for (stream,) in leased):
        raise RefusedError(f"a lease is held on {', '.join(streams)}; stop the engine first, or pass --force")


def leave(home: Home, *, force: bool) -> tuple[bytes, bool]:
    """Leave the cluster. Returns the node ID and whether a peer was told. Raises DaemonError or OSError."""
    own, config = Identity.load(home), Config.load(home)
    try:
        with home.lock():
            pass  # no daemon runs here; one on the socket would belong to another home
    except InUseError:
        _stop_daemon(config.local.socket)
    with home.lock():
        check(home, force=force)
        announced = asyncio.run(announce_left(home, own, config))
        _delete_slots(home, own, config.storage.slot_dir)
        # In this order an interrupted run leaves either a home that can leave again or a directory that can join.
        for path in (
            home.chunks,
            home.root / "pins",
            home.root / "watch",
            home.root / "patchswarm.sock",
            *home.root.glob("catalog.*"),
        ):
            _delete(path)
        for name in ("format", "group-token", "keys", "invites", "config.toml", RESTORED, *TOKENS, "lock"):
            _delete(home.root / name)
    return own.node_id, announced


def _stop_daemon(path: Path) -> None:
    """Send SIGTERM to the process that listens on the socket, if any, and wait for it to exit."""
    with socket.socket(socket.AF_UNIX) as connection:
        try:
            connection.connect(str(path))
        except OSError:
            return
        pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    if pid <= 1:  # in another PID namespace, or its exit would end this process too
        raise InUseError("the daemon runs in a container: stop it, then run 'patchswarm leave' on its volumes")
    process = os.pidfd_open(pid)
    try:
        signal.pidfd_send_signal(process, signal.SIGTERM)
        select.select([process], [], [], STOP_TIMEOUT_S)
    finally:
        os.close(process)


def _delete_slots(home: Home, own: Identity, slot_dir: Path) -> None:
    """Delete this home's streams from the slot directory, which may hold other files too."""
    with open_catalog(home) as catalog:
        gossip, home_id = stored_gossip(own, catalog), catalog.get(HOME_KEY)
    if home_id is None or home_of(slot_dir) != home_id:
        return
    for name in (*gossip.streams, *gossip.deleted):
        for path in list((slot_dir / name).glob("*")):
            if path.name.startswith((".building", ".trash-", ".patchswarm")) or (path / STATE_NAME).exists():
                _delete(path)
        with contextlib.suppress(OSError):
            (slot_dir / name).rmdir()
    for name in (".staging", MARKER_NAME):
        _delete(slot_dir / name)
    if slot_dir.parent == home.root:
        with contextlib.suppress(OSError):
            slot_dir.rmdir()


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
