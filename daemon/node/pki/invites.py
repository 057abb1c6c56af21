"""Store invites as one file each, so that `invite` works beside a running daemon.

`ID.json` holds the secret's hash, never the secret. A use is durable before the certificate is sent, and a retry with
the same key costs none. `ID.uses` lists the nodes that gossip shows to have used the invite, at any issuer.
`ID.publish` names a stream that they may publish until the invite is withdrawn, even after it has expired.
"""

from __future__ import annotations

import contextlib
import fcntl
import hmac
import os
import secrets
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import msgspec

from ....protocol.ids import digest
from ....protocol.wire.enrollment import Grant, Reason
from ....storage import lookup
from ...config.home import sync_folder, write_private
from ...errors import HomeError, reason

_KEEP_S = 7 * 86400.0  # a dead invite is kept so long, to tell "expired" from "unknown"
_KEEP_USES_S = 366 * 86400.0  # for an invite whose expiry this node never saw
_SUFFIXES = (".withdrawn", ".uses", ".publish", ".json")  # the last makes an invite usable


class Invite(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One invite, as its file says. Ids and digests are in hex."""

    id: str
    secret_digest: str
    created_s: float
    """Unix time, as is `expires_s`."""
    expires_s: float
    uses_left: int
    spent_by: tuple[str, ...] = ()
    """Ids of the nodes that joined with it."""


class InviteRefusedError(Exception):
    """The invite does not let this node in."""

    def __init__(self, reason: Reason) -> None:
        super().__init__(reason.name.lower())
        self.reason = reason


def create(folder: Path, *, ttl_s: float, uses: int, now_s: float, publish: str = "") -> tuple[bytes, bytes]:
    """A new invite's id (8 bytes) and secret (32 bytes)."""
    invite, secret = secrets.token_bytes(8), secrets.token_bytes(32)
    with _lock(folder):
        for old in _all(folder):
            if now_s > old.expires_s + _KEEP_S and not publishes(folder, old.id):
                _path(folder, old.id).unlink(missing_ok=True)
                _path(folder, old.id).with_suffix(".uses").unlink(missing_ok=True)
        for path in folder.glob("*.uses"):
            if now_s > path.stat().st_mtime + _KEEP_USES_S and not lookup.exists(path.with_suffix(".json")):
                path.unlink()
        if publish:
            write_private(_path(folder, invite.hex()).with_suffix(".publish"), publish.encode(), inherit_owner=True)
        _write(
            folder,
            Invite(
                id=invite.hex(),
                secret_digest=digest(secret).hex(),
                created_s=now_s,
                expires_s=now_s + ttl_s,
                uses_left=uses,
            ),
        )
    return invite, secret


def adopt(folder: Path, grant: Grant, *, now_s: float) -> None:
    """Store the invite of a verified grant, unless it is known already or was withdrawn here."""
    with _lock(folder):
        path = _path(folder, grant.invite.hex())
        if not lookup.exists(path) and not lookup.exists(path.with_suffix(".withdrawn")):
            _write(folder, Invite(grant.invite.hex(), grant.secret_digest.hex(), now_s, grant.not_after, grant.uses))


def record_uses(folder: Path, invite: bytes, nodes: Iterable[bytes]) -> None:
    """Count nodes that enrolled with an invite, which this node need not know yet."""
    with _lock(folder):
        path = _path(folder, invite.hex())
        held, known = _read(path), _uses(path)
        if new := {node.hex() for node in nodes} - known - set(held.spent_by if held else ()):
            write_private(path.with_suffix(".uses"), "\n".join(sorted(known | new)).encode(), inherit_owner=True)


def redeem(folder: Path, invite: bytes, secret: bytes, node_id: bytes, *, now_s: float) -> None:
    """Spend one use of an invite for a node; durable on return. Raises InviteRefusedError."""
    with _lock(folder):
        held = _read(_path(folder, invite.hex()))
        expected = bytes.fromhex(held.secret_digest) if held else bytes(32)
        if not hmac.compare_digest(expected, digest(secret)) or held is None:
            raise InviteRefusedError(Reason.UNKNOWN)
        if now_s >= held.expires_s:
            raise InviteRefusedError(Reason.EXPIRED)
        if node_id.hex() in held.spent_by:
            return
        if held.uses_left < 1:
            raise InviteRefusedError(Reason.USED)
        _write(
            folder,
            msgspec.structs.replace(held, uses_left=held.uses_left - 1, spent_by=(*held.spent_by, node_id.hex())),
        )


def refund(folder: Path, invite_id: str, nodes: set[str]) -> None:
    """Take back the uses of nodes that were never sent their certificates."""
    with _lock(folder):
        if held := find(folder, invite_id):
            kept = tuple(node for node in held.spent_by if node not in nodes)
            uses_left = held.uses_left + len(held.spent_by) - len(kept)
            _write(folder, msgspec.structs.replace(held, uses_left=uses_left, spent_by=kept))


def find(folder: Path, invite_id: str) -> Invite | None:
    """Return an invite, unless it is unknown or withdrawn. Raises HomeError."""
    return _read(_path(folder, invite_id))


def files(folder: Path) -> dict[str, bytes]:
    """Return the files of all invites by name, as `merge` takes them. Raises HomeError and OSError."""
    with _lock(folder):
        paths = sorted(path for path in folder.iterdir() if path.suffix in _SUFFIXES and path.stem.isalnum())
        return {path.name: path.read_bytes() for path in paths}


def abridged(folder: Path, most_nodes: int) -> dict[str, bytes]:
    """Return replacements for some `files`, which name only the last nodes of the newest invites. Raises HomeError.

    The remaining uses do not increase. A node that is left out is counted again, and regains its rights, when gossip
    shows it.
    """
    found = {path.name: b"" for path in lookup.glob(folder, "*.withdrawn")}
    for each in sorted(_all(folder), key=lambda each: (publishes(folder, each.id), each.created_s), reverse=True):
        kept = each.spent_by[max(0, len(each.spent_by) - most_nodes // 2) :]
        most_nodes -= len(kept)
        found[f"{each.id}.json"] = msgspec.json.encode(msgspec.structs.replace(each, spent_by=kept))
    return found | {f"{Path(name).stem}.uses": b"" for name in found}


def merge(folder: Path, others: Mapping[str, bytes]) -> None:
    """Add the invites, uses and withdrawals that another home of this node knew. Raises HomeError and OSError."""
    with _lock(folder):
        for invite_id in sorted(filter(str.isalnum, {name.partition(".")[0] for name in others})):
            path = _path(folder, invite_id)
            found = {suffix: others[invite_id + suffix] for suffix in _SUFFIXES if invite_id + suffix in others}
            uses = set(found.pop(".uses", b"").decode("ascii", "replace").split())
            try:
                if ".json" in found and lookup.exists(path):
                    uses.update(msgspec.json.decode(found[".json"], type=Invite).spent_by)
            except msgspec.DecodeError:  # its uses are unknown
                found[".withdrawn"] = b""
            if not uses <= (known := _uses(path)):
                write_private(path.with_suffix(".uses"), "\n".join(sorted(known | uses)).encode())
            if ".withdrawn" in found or lookup.exists(path.with_suffix(".withdrawn")):
                found.pop(".json", None)
                path.unlink(missing_ok=True)
            for suffix, data in found.items():
                if not lookup.exists(path.with_suffix(suffix)):
                    write_private(path.with_suffix(suffix), data)


def listing(folder: Path) -> list[Invite]:
    """All invites, oldest first."""
    return sorted(_all(folder), key=lambda invite: invite.created_s)


def usable(folder: Path, *, now_s: float) -> list[bytes]:
    """Return the IDs of the invites that are not withdrawn here, spent, expired or damaged."""
    found = []
    for path in sorted(lookup.glob(folder, "*.json")):
        with contextlib.suppress(HomeError, ValueError):
            if (held := _read(path)) and held.uses_left and now_s < held.expires_s:
                found.append(bytes.fromhex(held.id))
    return found


def publishes(folder: Path, invite_id: str) -> bool:
    """Return whether an invite carries the right to publish."""
    return lookup.exists(_path(folder, invite_id).with_suffix(".publish"))


def for_publishing(folder: Path) -> list[tuple[str, Invite]]:
    """Return the invites that carry the right to publish, oldest first, each after its stream. Raises HomeError."""
    try:
        found = ((path, _read(path.with_suffix(".json"))) for path in lookup.glob(folder, "*.publish"))
        rights = [(path.read_text("ascii", "replace"), invite) for path, invite in found if invite]
        return sorted(rights, key=lambda each: each[1].created_s)
    except OSError as error:
        raise HomeError(f"{error.filename}: cannot read it: {reason(error)}") from None


def withdraw(folder: Path, invite_id: str) -> bool:
    """Withdraw an invite on this node; return whether it existed."""
    with _lock(folder):
        path = _path(folder, invite_id)
        if not invite_id.isalnum() or not lookup.exists(path):
            return False
        path.replace(path.with_suffix(".withdrawn"))
        sync_folder(folder)
        return True


@contextlib.contextmanager
def _lock(folder: Path) -> Iterator[None]:
    """Lock the invites against concurrent changes by the daemon's threads and the command line."""
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise HomeError(f"{folder}: cannot open it: {reason(error)}") from None
    try:
        fcntl.flock(handle, fcntl.LOCK_EX)
        yield
    finally:
        os.close(handle)


def _path(folder: Path, invite_id: str) -> Path:
    return folder / f"{invite_id}.json"


def _all(folder: Path) -> list[Invite]:
    return [invite for path in lookup.glob(folder, "*.json") if (invite := _read(path))]


def _read(path: Path) -> Invite | None:
    try:
        held = msgspec.json.decode(path.read_bytes(), type=Invite)
        elsewhere = sorted(_uses(path) - set(held.spent_by))
        uses_left = max(0, held.uses_left - len(elsewhere))
        return msgspec.structs.replace(held, uses_left=uses_left, spent_by=(*held.spent_by, *elsewhere))
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise HomeError(f"{path}: cannot read this invite: {error}; delete it") from None


def _uses(path: Path) -> set[str]:
    try:
        return set(path.with_suffix(".uses").read_text(encoding="ascii", errors="replace").split())
    except FileNotFoundError:
        return set()


def _write(folder: Path, invite: Invite) -> None:
    write_private(_path(folder, invite.id), msgspec.json.encode(invite), inherit_owner=True)
