"""Collect a head's state from its home, and merge a later state into a home. Both functions block.

Invites, uses, withdrawals, revocations and the list of pins only grow, so a merge keeps the changes made since the
restore. Grants and witnesses are replaced, unless a command has changed them since.
"""

from __future__ import annotations

import contextlib
from typing import Final

import msgspec

from .....protocol.wire.manifest import Revocation, StreamRecord
from .....protocol.wire.messages import ObjectKind
from .....protocol.wire.signatures import object_digest
from .....storage import lookup
from .....storage.catalog.database import Catalog
from ....config.home import Home
from ...net.node_record import GRANTS, VOUCHES
from ...pki import invites
from ...pki.known_peers import store_peers, stored_peers
from ...sharded.job_order import JobOrder
from .format import Stamp, State
from .pin_list import PINS, PinList
from .progress import Progress

_SETTINGS: Final = (GRANTS, VOUCHES, PINS)
"""The catalog's other keys describe this machine's files, or come back with the streams."""
_MAX_PEERS: Final = 64


def collect(home: Home, catalog: Catalog, revocations: list[bytes], peers: list[str], deletions: list[bytes]) -> State:
    """Return the home's state, including the records from gossip. Raises HomeError, StorageError and OSError."""
    return State(
        invites.files(home.invites),
        {path.name: path.read_bytes() for path in sorted(lookup.glob(home.invites, "*.jobs"))},
        {key: value for key in _SETTINGS if (value := catalog.get(key)) is not None},
        tuple(revocations),
        tuple(dict.fromkeys((*peers, *stored_peers(catalog))))[:_MAX_PEERS],
        tuple(deletions),
    )


def merge(home: Home, catalog: Catalog, stamp: Stamp, state: State) -> None:
    """Add a later state to the home. After a crash, this is repeated. Raises as `collect` does."""
    catalog.put_objects((ObjectKind.REVOCATION, object_digest(each, Revocation), each) for each in state.revocations)
    catalog.put_objects((ObjectKind.STREAM, object_digest(each, StreamRecord), each) for each in state.deletions)
    invites.merge(home.invites, state.invites)
    for name, data in state.jobs.items():
        path = (home.invites / "jobs").with_name(name)
        with contextlib.suppress(msgspec.DecodeError):  # the signed versions still name the last job that made one
            JobOrder.load(path).with_order(msgspec.json.decode(data, type=JobOrder)).save(path)
    progress = Progress.of(catalog)
    for key in sorted({GRANTS, VOUCHES} - progress.kept):
        catalog.put(key, state.settings.get(key, b""))
    catalog.put(PINS, PinList.decode(catalog.get(PINS)).merged(PinList.decode(state.settings.get(PINS))).encode())
    store_peers(catalog, tuple(dict.fromkeys((*state.peers, *stored_peers(catalog)))))
    msgspec.structs.replace(progress, stamp=stamp, found_none=False).store(catalog)
