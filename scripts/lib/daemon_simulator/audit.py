"""Check each sync, rename, deletion and commit, so that a missing sync or guard shows without a power cut.

The checks take no simulated time and draw no random numbers, so they do not change what a seed does.
"""

from __future__ import annotations

import contextlib
import re
import sqlite3
from collections import UserDict
from collections.abc import Sequence
from functools import cache, lru_cache
from pathlib import Path
from typing import Final

from patchswarm.protocol.errors import ProtocolError
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.manifest import Manifest, MirrorRecord, Route, Transition
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.mirror_index import chunk_path, list_path, open_list
from patchswarm.protocol.wire.serialization import pack
from patchswarm.protocol.wire.signatures import peek
from patchswarm.storage.files import Files

from . import stored, weights
from .disk import Observer
from .formats import converted
from .history import History
from .machine import Machine, Role
from .scenario import STREAM, Kind
from .world import World

_LOG: Final = "catalog.signed"
_CHUNK: Final = re.compile("/chunks/../[0-9a-f]{64}$")
_RELIED_ON: Final = re.compile(r"/(\.patchswarm-(slot|layout|home)|catalog\.signed|keys/[^/]+|pins/\w+/[-0-9]+)$")
"""What nothing could replace if a power cut left it empty."""
_digest: Final = lru_cache(512)(digest)


class MirrorObjects(UserDict[str, bytes]):
    """The store's objects. The newest version in the index must be whole, and never go back."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self.records: list[MirrorRecord] = []
        self.version = 0
        self.is_damaged = False
        self._world = world
        self._listed: list[Transition] = []

    def chunk(self, name: bytes, _size: int) -> bytes | None:
        """Return a chunk, if it is intact."""
        data = self.get(chunk_path(self.records[-1], name)) if self.records else None
        return data if data and _digest(data) == name else None

    @property
    def is_whole(self) -> bool:
        """Whether the index and the chunks give `version`."""
        has_index = any(list_path(each) in self for each in self.records)
        return has_index and stored.gives(self.version, self._listed, self.chunk, lambda _: False)

    def __setitem__(self, path: str, data: bytes) -> None:
        self.data[path] = data
        if records := [each for each in self.records if list_path(each) == path]:
            self._listed = []
            self.records.sort(key=records.__contains__)  # a restored head may have drawn a second prefix
            for record in records:
                with contextlib.suppress(ProtocolError):
                    self._listed = stored.patches_in(open_list(data, record))
            self.version = max([self.version, *(each.version for each in self._listed if each.kind is not Route.BASE)])
            self._check("a new index")
            self._world.outcome.counts["checked: the mirror has what its index lists"] += 1

    def __delitem__(self, path: str) -> None:
        del self.data[path]
        self._check("a deletion")

    def _check(self, cause: str) -> None:
        if self.version and not (self.is_damaged or self.is_whole):
            self._world.fail("mirror", f"after {cause}, the mirror does not give version {self.version}")


class Audit:
    """The auditors of a fleet's machines."""

    def __init__(self, world: World, history: History) -> None:
        self.world, self.history, self.mirror = world, history, MirrorObjects(world)
        self.of: dict[Machine, Auditor] = {}
        self.head_has_copy = world.scenario.kind is Kind.SINGLE
        """If so, a host that rebuilds at each step relies on it. A rollback can give one to any head."""
        self.signed: set[bytes] = set()
        """The publish IDs of the patches that any signed log has had."""
        self._destroyed: dict[bytes, bytes] = {}
        """The chunks that destroyed trainer nodes had synced. The head may still sign a part that they had reported."""
        self._manifests: dict[tuple[str, int], tuple[bytes, object]] = {}  # by stream and version, with the signer
        world.on_signature += [self._check_number] * bool(world.scenario.formats)

    def watch(self, machine: Machine) -> Machine:
        """Audit a new machine, and return it."""
        self.of[machine] = machine.disk.observer = machine.ram.observer = Auditor(self, machine)
        return machine

    def forget(self, machine: Machine) -> None:
        """Stop auditing a machine that is about to be destroyed."""
        auditor = self.of.pop(machine)
        for path in machine.home.glob("chunks/??/[0-9a-f]*") if machine.role is Role.TRAINER else ():
            if data := auditor.chunk(name := bytes.fromhex(path.name), 0):
                self._destroyed[name] = data

    def acknowledged(self, head: Machine, version: int) -> None:
        """Check that a version's record is durable on the head, and its bytes too unless trainer nodes have them."""
        for stream in (streams := self.history.streams_of(version)):
            if all(each.version != version for each in self.of[head].patches(stream)):
                self.world.fail("durable", f"version {version} was acknowledged before {head} had synced its record")
        if self.world.scenario.kind is Kind.SINGLE and STREAM in streams:
            self.of[head].owe(version)

    def is_stored(self, stream: str, manifest: bytes) -> bool:
        """Return whether a node has shown a manifest, or has synced a patch to it."""
        targets = (patch.target for each in self.of.values() for patch in each.patches(stream))
        return manifest.hex() in self.history.manifests.values() or manifest in targets

    def _check_number(self, record: object) -> None:
        """Compare the weights of a new signature with those that its number has in the other formats.

        `History.check_label` ties a label to the bytes. A signature that died with its process, unstored, is void.
        """
        if not isinstance(record, Manifest):
            return
        world, history, version, signer = self.world, self.history, record.version, self.world.scheduler.process.host
        labels = history.labels.setdefault(version, {})
        for stream, label in labels.items():
            name, first = self._manifests[stream, version]
            if stream == record.stream or weights.are_equal(history.weights[label], history.weights[record.label]):
                continue
            if self.is_stored(stream, name) or (world.scenario.is_fenced and first is not signer):
                world.fail("number", f"version {version} is {label} in {stream}, and another step in {record.stream}")
        is_later = record.label in labels.values()
        labels[record.stream] = record.label
        history.named[record.label].add(record.stream)  # the head chooses those of a rollback
        self._manifests[record.stream, version] = digest(record.domain + pack(record)), signer
        if is_later:
            world.count("checked: a step gets its number in another format", f"{record.stream}, version {version}")
            world.between_formats("the head signs")

    def check_signed(self, patch: Transition) -> None:
        """Check that the chunks of a patch are durable when its record first is."""
        if patch.attempt not in self.signed and not any(each.is_damaged for each in self.of.values()):
            find = self._chunks_without("")
            if not stored.is_whole(patch, lambda name, size: find(name, size) or self._destroyed.get(name)):
                self.world.fail("durable", f"a patch to version {patch.version} was signed with unsynced chunks")
            self.world.outcome.counts["checked: a signed patch is synced"] += 1

    def check_deletion(self, path: str) -> None:
        """Check that the fleet can give what it owes, if anything, without a chunk that is about to be deleted."""
        auditors, owed = self._of_main_stream(), self.history.owed
        if owed and not _give(auditors, owed, self._chunks_without(path)) and self.fleet_gives(owed):
            self.world.fail("durable", f"{path} is deleted, and version {owed} cannot be made without it")

    def fleet_gives(self, version: int) -> bool:
        """Return whether the mirror and what all machines have synced give this version or a later one."""
        return _give(self._of_main_stream(), version, self._chunks_without(""))

    def is_stranded(self, host: Machine, machines: Sequence[Machine], patches: list[Transition]) -> bool:
        """Return whether a host needs chunks for the latest version that these machines and the mirror lack."""

        def find(name: bytes, size: int) -> bytes | None:
            paths = (Path(self.of[each].path_of(name)) for each in machines)
            return stored.intact_chunk(name, paths) or self.mirror.chunk(name, size)

        patches = [each for each in patches if each.stream == host.stream]
        version, latest = self.of[host].mark, self.history.latest_in(host.stream)
        held = {each.target for each in patches if each.version == version}
        return 0 < version < latest and not stored.gives(latest, patches, cache(find), held.__contains__)

    def _of_main_stream(self) -> list[Auditor]:
        return [auditor for machine, auditor in self.of.items() if machine.stream == STREAM]

    def _chunks_without(self, path: str) -> stored.Chunks:
        def find(name: bytes, size: int) -> bytes | None:
            found = (each.chunk(name, size) for each in self.of.values() if each.path_of(name) != path)
            return next(filter(None, found), None) or self.mirror.chunk(name, size)

        return find


class Auditor(Observer):
    """One machine's disk must give the version `owed` at every moment, unless a drill has damaged it."""

    def __init__(self, audit: Audit, machine: Machine) -> None:
        self.owed, self.is_damaged = 0, False
        self.signs_late = False
        """Whether it is a head that was replaced while it stalled. Trainer nodes may have dropped its last patch."""
        self.relies_on_others = False
        """Whether it is a head that had no room for its baseline, and gave up its chain while others had synced it."""
        self._audit, self._world, self._machine = audit, audit.world, machine
        self._log = stored.SignedLog()
        self.mark = 0
        """The newest version that the machine has committed."""
        self._renamed: dict[object, str] = {}
        """By process and thread, a new name that has yet to be synced."""
        self._used: set[str] = set()
        self._uses_slots = False
        """With `_used`, what the last check has read. A change to anything else needs no check."""

    def owe(self, version: int) -> None:
        """Require this version or a later one from now on."""
        self.owed, self.relies_on_others = version, False
        self._check("its commit")

    def rewind(self, version: int) -> None:
        """Accept that the disk is back at a moment at which it had only this version."""
        self.mark, self._uses_slots, self.owed = 0, True, min(self.owed, version)

    def patches(self, stream: str = "") -> list[Transition]:
        """Return the patches whose records are durable, by default those of the machine's own stream."""
        for kind, data in self._log.update(self._machine.disk.durable(f"{self._machine.home}/{_LOG}") or b""):
            if kind == ObjectKind.MIRROR and (record := peek(data, MirrorRecord)).stream == STREAM:
                self._audit.mirror.records += [record] * (record not in self._audit.mirror.records)
        return stored.patches_in(self._log.records.values(), stream or self._machine.stream)

    def path_of(self, name: bytes) -> str:
        """Return where a chunk belongs."""
        return f"{self._machine.home}/chunks/{name[:1].hex()}/{name.hex()}"

    def chunk(self, name: bytes, _size: int) -> bytes | None:
        """Return a chunk, if it is durable."""
        self._used.add(path := self.path_of(name))
        data = self._machine.disk.durable(path, names=2)
        return data if data and _digest(data) == name else None

    def copies(self) -> set[bytes]:
        """Return the manifests of the slots that a power cut would leave intact."""
        disk, published, self._uses_slots = self._machine.disk, self._audit.history.weights, True
        return {
            state.manifest
            for slot, state in stored.durable_slots(disk, self._slots)
            if stored.survives(disk, slot, state, converted(published[state.label], state.stream))
        }

    def before(self, what: str, path: str, target: str = "") -> None:
        """Check an operation that is about to happen."""
        if what == "sync":
            if self._uses_slots and path.endswith(("-journal", f".undo-{self._machine.stream}", ".safetensors")):
                self._check("a write to its slot")
            return
        self._check_renamed()
        if _CHUNK.search(path) and self._world.scenario.kind is not Kind.SINGLE and self._is_watched:
            self._audit.check_deletion(path)
        if target.endswith(stored.STATE):
            self._check_verified(Path(path))
        if (_RELIED_ON.search(target) or (target and path.endswith(".tmp"))) and self._machine.disk.has(path):
            for each in (Path(path), *Path(path).rglob("*")):
                names = len(each.relative_to(path).parts)
                if each.is_file() and self._machine.disk.durable(str(each), names) != each.read_bytes():
                    self._world.fail("durable", f"{each} is not synced, and is renamed to {target}")
            if "/.patchswarm-backup/" not in path:  # a rollback can be repeated
                self._renamed[self._world.scheduler.process, self._world.scheduler.current] = target

    def after(self, what: str, path: str, target: str = "") -> None:
        """Check what an operation has left."""
        if (target or path).endswith(_LOG) and self._world.scheduler.process.name == "daemon":
            known = {each.attempt for each in stored.patches_in(self._log.records.values(), self._machine.stream)}
            patches = self.patches()
            for patch in patches if self._machine.role is Role.HEAD and what == "sync" else ():
                if patch.attempt not in known and not self.signs_late:
                    self._audit.check_signed(patch)
            self._audit.signed.update(each.attempt for each in patches)
            self._audit.head_has_copy |= any(each.checksums for each in patches)
            if known.difference(each.attempt for each in patches):
                self._check("the deletion of a record")
        elif what == "sync":
            self._renamed = {who: new for who, new in self._renamed.items() if new.rpartition("/")[0] != path}
        elif {path, target} & self._used or (
            self._uses_slots and re.search(rf"/\.undo|/slots/{self._machine.stream}(?!/\.tr)", path)
        ):
            self._check(f"the {what} of {path}")

    def committed(self, database: sqlite3.Connection, *, is_synced: bool) -> None:
        """Check a change of the high-water mark."""
        self._check_renamed()
        machine = self._machine
        (mark,) = database.execute("SELECT version FROM marks WHERE stream = ?", (machine.stream,)).fetchone() or (0,)
        if mark != self.mark and self._is_watched:
            if mark < self.mark:
                self._world.fail("order", f"the mark of {machine} went back from version {self.mark} to {mark}")
            if self.mark and not is_synced:
                self._world.fail("durable", f"{machine} does not sync its mark of version {mark}")
            if self.mark and machine.promises_files and not (self._slots / f"v{mark}").is_dir():
                self._world.fail("order", f"{machine} commits version {mark} before its files")
            if machine.role is Role.HOST:
                self.owe(mark)
        self.mark = mark

    @property
    def _slots(self) -> Path:
        return self._machine.home / "slots" / self._machine.stream

    @property
    def _is_watched(self) -> bool:
        return self._world.scheduler.process.name == "daemon" and not self.is_damaged

    def _check(self, cause: str) -> None:
        machine = self._machine
        if not self.owed or self.is_damaged or self._world.scheduler.process.name == "leave":
            return
        if machine.promises_files and self._audit.head_has_copy:
            return
        self._world.outcome.counts["checked: a committed version is synced"] += 1
        self._used, self._uses_slots = set(), False
        if _give([self], self.owed, self.chunk):
            return
        is_cramped = machine.disk.capacity_bytes < machine.capacity_bytes or self._world.scenario.has_documented_disk
        has_others = len(self._audit.of) > 1 or self._audit.mirror.version >= self.owed
        if not (is_cramped and has_others and self._slots.is_symlink()):
            self._world.fail("durable", f"after {cause}, a power cut would take version {self.owed} from {machine}")
        is_full = machine.disk.capacity_bytes - machine.disk.used_bytes < self._world.scenario.model_bytes
        self.relies_on_others = is_full and self._audit.fleet_gives(self.owed)
        self.owed = 0  # a head without room for its baseline may rely on other copies

    def _check_renamed(self) -> None:
        scheduler = self._world.scheduler
        if path := self._renamed.pop((scheduler.process, scheduler.current), None):
            self._world.fail("durable", f"the rename to {path} was not synced")

    def _check_verified(self, path: Path) -> None:
        state = stored.SlotState.of(path.read_bytes())
        is_trusted = state.is_verified and not state.is_withdrawn and state.boot == Files().boot_id()
        if state.phase == stored.READY and is_trusted and state.stream in (history := self._audit.history).streams:
            found = weights.tensors(weights.read(path.parent))
            is_signed = self._machine.role is Role.HOST or self._audit.is_stored(state.stream, state.manifest)
            check = history.check_weights if is_signed else history.check_label
            check(f"a verified slot of {self._machine}", state.version, state.label, found, state.stream)


def _give(auditors: Sequence[Auditor], version: int, chunks: stored.Chunks) -> bool:
    patches = {patch.attempt: patch for each in auditors for patch in each.patches()}
    copies = cache(Auditor.copies)
    return stored.gives(
        version, list(patches.values()), cache(chunks), lambda name: any(name in copies(each) for each in auditors)
    )
