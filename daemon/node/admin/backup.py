"""Back up and restore what peers cannot replace: keys, configuration, signed records and watcher state.

A backup is a gzipped tar archive with paths relative to the home. It is not encrypted.
"""

from __future__ import annotations

import datetime as dt
import gzip
import io
import os
import tarfile
import time
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from cryptography import x509

from ....protocol.wire.manifest import Header
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import peek
from ....storage import lookup
from ....storage.catalog.database import Mark
from ....storage.catalog.signed_log import FORGOTTEN, SETTING, decode_log, encode_log
from ....storage.catalog.withdrawals import Withdrawals
from ....storage.files import Files
from ....storage.slots.disk.root import HOME_KEY
from ...config import schema
from ...config.home import FORMAT, RESTORED, RESTORED_TEXT, TOKENS, Home, write_private
from ...config.schema import Config
from ...config.sizing import is_on_volume
from ...errors import BadInputError, HomeError, reason
from ..mirror.state import roster
from ..mirror.state.progress import Progress
from ..pki import invites
from ..pki.identity import Identity, load_for_start, write_token
from ..pki.known_peers import store_peers
from ..pki.stored import open_catalog, read_gossip, stored_gossip
from ..pki.term import begin_term, stored_term
from ..publish.context import note_signed
from ..publish.restore_guard import Backup
from .inventory import StateInventory, is_saved
from .relocation import relocated

MAX_BYTES: Final = 1 << 30
SECRET_BYTES: Final = 1 << 20
_PEERS: Final = "peers.json"
"""The addresses of each other node, which the signed log does not hold."""
_MAX_PEERS: Final = 256
_SMALL_ROSTER: Final = 2000  # 78 kB; the mirror has all members
_SMALL_USES: Final = 6000  # 220 kB
_LOG: Final = "catalog.signed"
_OF_VERSIONS: Final = (ObjectKind.HEADER, ObjectKind.OPENING, ObjectKind.MANIFEST, ObjectKind.TRANSITION)
_OF_SLOTS: Final = (HOME_KEY.encode(), b"doubts/", b"findings/")
_REQUIRED: Final = ("format", "config.toml", "keys/node.key", "keys/node.crt", "keys/ca.crt", "keys/membership")


class Archive(NamedTuple):
    """The files of a backup, and the Unix time at which it was made."""

    files: dict[str, bytes]
    made_at: int

    def is_of(self, own: Identity) -> bool:
        """Return whether this is the backup of that node. Raises ValueError."""
        return x509.load_pem_x509_certificate(self.files["keys/node.crt"]).public_key() == own.certificate.public_key()


def create(home: Home, *, small: bool = False) -> bytes:
    """Return the backup of a home, whose daemon may be running. Raises HomeError if the home is damaged.

    A `small` backup has only each stream's latest manifest and the most recent members. If it is still large, it also
    lists only the most recent users of each token.
    """
    home.check()
    own = Identity.load(home)
    withdrawn = _withdrawn(home)  # before the log is read, which may gain their deletions meanwhile
    # A watcher's state is read first, so that it names no version that the signed log lacks.
    files = {str(path.relative_to(home.root)): path.read_bytes() for path in StateInventory(home.root, None).saved()}
    peers = [each for node, each in read_gossip(own, home).nodes.items() if node != own.node_id and not each.unlisted]
    files[_PEERS] = msgspec.json.encode([each.addresses for each in sorted(peers, key=lambda each: each.stopped)])
    if withdrawn and _LOG in files:
        files[_LOG] = encode_log(each for each in decode_log(files[_LOG]) if each.name not in withdrawn)
    if small and _LOG in files:
        files[_LOG] = _without_history(files[_LOG])
    if small and roster.PATH in files:
        files[roster.PATH] = roster.encode(roster.decode(files[roster.PATH]), _SMALL_ROSTER)
    data = _packed(files)
    if small and len(data) > SECRET_BYTES * 3 // 4:
        shorter = {f"invites/{name}": each for name, each in invites.abridged(home.invites, _SMALL_USES).items()}
        return _packed({name: shorter.get(name, each) for name, each in files.items()})
    return data


def _packed(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode, entry.mtime = len(data), 0o600, int(time.time())
            archive.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


def _withdrawn(home: Home) -> set[bytes]:
    """Return a failed publish's records that were withdrawn, but stayed in the log because the disk was full."""
    entries = decode_log(log.read_bytes()) if lookup.exists(log := home.root / _LOG) else []
    return Withdrawals(log, Files()).among(each.name for each in entries if each.what != SETTING)


def _without_history(log: bytes) -> bytes:
    live = [each for each in {each.key: each for each in decode_log(log)}.values() if each.what != FORGOTTEN]
    manifests = {each.name for each in live if each.what == ObjectKind.MANIFEST}
    headers = [(peek(each.data, Header), each.name) for each in live if each.what == ObjectKind.HEADER]
    headers.sort(key=lambda each: (each[0].epoch, each[0].version))
    latest = {header.stream: (name, header.digest) for header, name in headers if header.digest in manifests}
    kept = {name for names in latest.values() for name in names}
    return encode_log(each for each in live if each.what not in _OF_VERSIONS or each.name in kept)


def omitted(home: Home) -> list[Path]:
    """List what a restored node would lack: pins, and the secret files that config.toml names outside a backup."""
    config, inventory = Config.load(home), StateInventory(home.root, None)
    local, gateway = config.local, config.gateway
    secrets = [local.token_file, local.publish_token_file, local.admin_token_file, gateway.group_token_file]
    secrets += map(Path, filter(None, (gateway.engine_key_file, gateway.token_file, gateway.tls_cert, gateway.tls_key)))
    saved, streams = inventory.saved(), read_gossip(Identity.load(home), home).streams
    is_fenced = config.mirror.is_fenced(inherited=stored_term(home.root).inherits_fence) and config.mirror.url
    pins = [] if is_fenced and Identity.load(home).publisher_key else inventory.irreplaceable(sorted(streams))
    return [path for path in secrets if lookup.exists(path) and path not in saved] + pins


def ensure_restored(source: Path, home: Home, changes: Mapping[str, Mapping[str, object]]) -> str:
    """Restore a backup unless the home exists, apply `changes`, and return what to tell the operator, if anything.

    Raises DaemonError as `restore` does, and for the home of another node. A home needs no backup to start.
    """
    if not home.is_initialised():
        own = restore(source, home, changes, takes_over=True)
        addresses = ", ".join(Config.load(home).node.addresses) or "no address"
        return f"node {own.node_id.hex()} restored in {home.root}; it advertises {addresses}"
    home.check()
    warning = ""
    try:
        is_own = read(source).is_of(Identity.load(home))
    except (BadInputError, ValueError) as error:
        if os.path.lexists(source):
            warning = f"warning: the backup would not restore this node: {error}"
    else:
        if not is_own:
            raise HomeError(
                f"{home.root}: this home belongs to a different node than the backup in {source}; choose another --home"
            )
    if any(changes.values()):
        with home.lock():
            schema.change(home, changes)
    return warning


def restore(
    source: Path | Archive, home: Home, changes: Mapping[str, Mapping[str, object]], *, takes_over: bool = False
) -> Identity:
    """Create a home from a backup, with `changes` ({section: {key: value}}) applied to its configuration.

    A head that `takes_over` replaces the earlier heads even without a fence. A restore that was killed can be repeated.
    Raises DaemonError if the archive is invalid or the directory is in use, and then leaves no files.
    """
    archive = source if isinstance(source, Archive) else read(source)
    now = dt.datetime.now(dt.UTC)
    with home.making():
        # First, so that the next attempt may delete what this one leaves.
        write_private(home.root / RESTORED, RESTORED_TEXT)
        write_token(home.root / TOKENS[0])  # archives made by hand may have none
        _write_files(home, archive.files)
        given = changes.get("node", {})
        moved = {} if "listen" in given else relocated(Config.load(home).node)
        schema.change(home, {**changes, "node": {**moved, **given}})
        if Config.load(home).storage.baseline == "auto" and is_on_volume(home.root):
            schema.change(home, {"storage": {"baseline": "slot_dir"}})
        own = Identity.load(home)
        if own.issuing is None:
            own.check_valid(now)
        if own.publisher_key is not None:
            begin_term(home.root, takes_over=takes_over)
        _fill_catalog(home, own, archive)
    return load_for_start(home, now)


def restore_over(archive: Archive, home: Home) -> None:
    """Restore a head's backup into an older home of it, which keeps its weights and takes over. Raises DaemonError."""
    saved = decode_log(archive.files.get(_LOG, b""))
    saved = [each for each in saved if not (each.what == SETTING and each.name.startswith(_OF_SLOTS))]
    with home.lock():
        # After a power cut, only the log has the home's last records.
        own = decode_log(log.read_bytes()) if lookup.exists(log := home.root / _LOG) else []
        write_private(home.root / RESTORED, RESTORED_TEXT)
        begin_term(home.root, takes_over=True)
        known = invites.files(home.invites)
        _write_files(home, archive.files | {_LOG: encode_log(own + saved)})
        invites.merge(home.invites, known)  # a withdrawal on either side holds
        _fill_catalog(home, Identity.load(home), archive)


def _write_files(home: Home, files: Mapping[str, bytes]) -> None:
    for name, data in files.items():
        if name not in ("format", _PEERS):
            (home.root / name).parent.mkdir(mode=0o700, exist_ok=True)
            write_private(home.root / name, data)


def _fill_catalog(home: Home, own: Identity, archive: Archive) -> None:
    peers = msgspec.json.decode(archive.files.get(_PEERS, b"[]"), type=list[list[str]])
    with open_catalog(home) as catalog:  # opening fills it from the signed log
        store_peers(catalog, tuple(address for each in peers for address in each)[:_MAX_PEERS])
        # Without these marks, the head would take its own versions for those of a stolen key.
        gossip = stored_gossip(own, catalog, ObjectKind.HEADER)
        publisher = own.publisher_key and own.publisher_key.public_key().public_bytes_raw()
        known = {}
        for stream, record in gossip.streams.items():
            if record.publisher == publisher and (latest := gossip.head_header(stream)):
                note_signed(catalog, stream, Mark(latest.epoch, latest.version, latest.digest))
                known[stream] = latest.epoch, latest.version
        Backup(archive.made_at, known, len(peers)).store(catalog)
        Progress(Progress.of(catalog).stamp, frozenset(path.stem for path in home.invites.iterdir())).store(catalog)


def read(source: Path | str, content: bytes | None = None) -> Archive:
    """Read a backup from a file, or from the `content` that `source` describes. Raises BadInputError."""
    files, made_at = {}, 0
    try:
        with gzip.open(source if content is None else io.BytesIO(content)) as compressed:
            data = compressed.read(MAX_BYTES + 1)  # reading to the end verifies the checksum
        if len(data) > MAX_BYTES:
            raise BadInputError(f"{source}: too large for a backup; give a file from 'patchswarm backup'")
        with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as archive:
            for entry in archive:
                name = entry.name.removeprefix("./")
                if entry.isfile() and not entry.issparse() and (name == _PEERS or is_saved(name)):
                    files[name] = data[entry.offset_data : entry.offset_data + entry.size]
                    made_at = max(made_at, int(min(time.time(), entry.mtime)))
                elif not entry.isdir():
                    raise BadInputError(f"{source}: unexpected entry {name!r}; give a file from 'patchswarm backup'")
    except (gzip.BadGzipFile, tarfile.TarError, EOFError, zlib.error):
        raise BadInputError(f"{source}: damaged, or not a backup; give a file from 'patchswarm backup'") from None
    except OSError as error:
        raise BadInputError(f"{source}: cannot read it: {reason(error)}") from None
    if missing := [name for name in _REQUIRED if name not in files]:
        raise BadInputError(f"{source}: the backup has no {missing[0]}; use another one")
    if files["format"].strip() != f"patchswarm home {FORMAT}".encode():
        raise BadInputError(f"{source}: the backup has another home format; use the patchswarm release that wrote it")
    return Archive(files, made_at)
