"""Sign revocations, and store them while the daemon is stopped."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from ....protocol.wire.manifest import Revocation, StreamRecord
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import Signable, object_digest, sign
from ...config.home import Home
from .identity import Identity
from .stored import open_catalog, read_gossip

_KINDS: Final[dict[str, tuple[ObjectKind, type[Signable]]]] = {
    "stream": (ObjectKind.STREAM, StreamRecord),
    "revocation": (ObjectKind.REVOCATION, Revocation),
}


def revocation(own: Identity, key_id: bytes, ca_dir: Path | None) -> bytes:
    """The signed revocation of a node or of an issuing key. Raises RefusedError where no key may sign one."""
    if ca_dir is not None or own.issuing is None:
        return sign(Revocation(key_id, int(time.time()), b""), own.authority_key(ca_dir))
    return sign(Revocation(key_id, int(time.time()), own.issuing.record), own.issuing.key)


def known_nodes(home: Home) -> list[bytes]:
    """Ids of the nodes that the catalog knows."""
    return list(read_gossip(Identity.load(home), home).nodes)


def keep(home: Home, kind: str, data: bytes) -> None:
    """Put a signed object into the catalog of a home whose daemon does not run."""
    number, struct = _KINDS[kind]
    with open_catalog(home) as catalog:
        catalog.put_objects([(number, object_digest(data, struct), data)])
