"""Remove this host from its cluster: stop the daemon, tell the peers, and delete keys, state and weights.

Leaving is not a revocation. Revocations are kept for ever and limited in number, while elastic hosts leave every day.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.reports import Order
from ....storage import linux, lookup
from ....storage.ram_folder import RamFolder
from ....storage.slots.disk.root import HOME_KEY, home_of
from ...client.client import Client
from ...config.home import Home
from ...config.schema import Config
from ...errors import InUseError, RefusedError
from ...ipc.errors import LocalError
from ...ipc.messages import socket_path
from ...runtime.peer_credentials import peer_credentials
from ...runtime.socket_path import connect_unix
from ..net.offline_record import announce_left
from ..pki.identity import Identity
from ..pki.stored import open_catalog, query, read_gossip, stored_gossip
from .copies import Copies
from .inventory import StateInventory, delete

STOP_TIMEOUT_S: Final = 60.0


def check(home: Home, *, force: bool) -> None:
    """Raise RefusedError, unless `force` is set, if leaving would destroy a cluster key or weights that are needed."""
    home.check()
    own = Identity.load(home)
    if not force:
        config = Config.load(home)
        _check(home, own, config, _mirrored(own, config))


def leave(home: Home, *, force: bool) -> tuple[bytes, bool]:
    """Leave the cluster. Returns the node ID and whether a peer was told. Raises DaemonError or OSError."""
    own, config = Identity.load(home), Config.load(home)
    mirrored = {} if force else _mirrored(own, config)
    check(home, force=force)
    try:
        with home.lock():
            pass  # no daemon runs here; one on the socket would belong to another home
    except InUseError:
        _stop_daemon(config.local.socket)
    with home.lock():
        # A lease or a version may have arrived meanwhile. And only now does no other leaving node count on this one.
        try:
            if not force:
                _check(home, own, config, mirrored)
        except RefusedError as error:
            raise RefusedError(f"the daemon has stopped and must be started again: {error}") from None
        announced = asyncio.run(announce_left(home, own, config))
        _delete_state(home, own, config)
    return own.node_id, announced


def _check(home: Home, own: Identity, config: Config, mirrored: Mapping[str, Order | None]) -> None:
    if own.ca_key or own.publisher_key:
        key = "the CA's key" if own.ca_key else "a publisher key"
        raise RefusedError(f"leaving would delete {key}; run 'patchswarm backup' first, then pass --force")
    leased = query(home, "SELECT DISTINCT stream FROM leases WHERE expires_at > ?", time.time())
    if streams := sorted(stream for (stream,) in leased):
        raise RefusedError(f"a lease is held on {', '.join(streams)}; stop the engine first, or pass --force")
    gossip = read_gossip(own, home, ObjectKind.HEADER, ObjectKind.MANIFEST, ObjectKind.TRANSITION)
    marks = {row[0]: row[1:] for row in query(home, "SELECT stream, epoch, version FROM marks")}
    copies = Copies(gossip, own.node_id, StateInventory(home.root, config.storage.slot_dir), marks)
    shares = lookup.glob(home.root, "shares/*/")  # a power cut loses records
    shared = {each.name for each in shares} - gossip.deleted.keys()
    known = {each: mirrored.get(each) for each in sorted({*gossip.streams, *shared})}
    if cause := asyncio.run(copies.unconfirmed(own, config.node, known)):
        raise RefusedError(f"{cause}, or pass --force")


def _mirrored(own: Identity, config: Config) -> dict[str, Order | None]:
    """Ask this home's daemon, if it is running, for each stream's newest version in the mirror."""
    client = Client(config.local.socket)
    with contextlib.suppress(LocalError):
        if client.node().node == own.node_id.hex():
            return {each.stream: each.mirrored for each in client.cluster_streams().streams}
    return {}


def _stop_daemon(path: Path) -> None:
    """Send SIGTERM to the process that listens on the socket, if any, and wait for it to exit."""
    with socket.socket(socket.AF_UNIX) as connection:
        try:
            connect_unix(connection, path)
        except OSError:
            return
        pid, _, _ = peer_credentials(connection)
    if pid <= 1:  # in another PID namespace, or its exit would end this process too
        raise InUseError("the daemon runs in a container: stop it, then run 'patchswarm leave' on its volumes")
    process = linux.pidfd_open(pid)
    try:
        linux.pidfd_send_signal(process, signal.SIGTERM)
        ended = select.poll()
        ended.register(process, select.POLLIN)
        ended.poll(1000 * STOP_TIMEOUT_S)
    finally:
        os.close(process)


def _delete_state(home: Home, own: Identity, config: Config) -> None:
    """Delete all of the node's state. The home and the slot directory may hold other files too, which stay."""
    slot_dir = config.storage.slot_dir
    with open_catalog(home) as catalog:
        gossip, home_id = stored_gossip(own, catalog), catalog.get(HOME_KEY)
    is_ours, streams = home_id is not None and home_of(slot_dir) == home_id, {*gossip.streams, *gossip.deleted}
    if config.local.socket.parent == home.root:
        delete((config.local.socket, socket_path(config.local.socket)))
    delete(StateInventory(home.root, slot_dir if is_ours else None).everything(streams))
    emptied = [slot_dir / stream for stream in streams] if is_ours else []
    emptied += [folder for folder in (slot_dir, *slot_dir.parents) if home.root in folder.parents]
    for folder in emptied:
        with contextlib.suppress(OSError):
            RamFolder(folder).free()
            folder.rmdir()
