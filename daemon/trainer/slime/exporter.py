"""Export each new version of a stream as a slime weight folder, for engines that use /pull_weights.

    OUT/weight_v000007/       appears atomically, by a rename
    OUT/.patchswarm.json      each folder's version; written before the folder appears
    OUT/.making-...           an unfinished folder, removed at the next start

A folder takes its number from a label of the form `weight_vNNNNNN`, otherwise from the version. It is a delta if it
directly follows the last folder, and that version is still on this host and not in doubt. Otherwise it is a full
checkpoint, as every folder is on a host with one slot.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

import msgspec

from ....protocol.wire.file_digest import FileHasher
from ....protocol.wire.layout import BLOCK_BYTES
from ....storage import lookup
from ...client.client import Client
from ...client.connection import read_json, stream_path
from ...client.lease import Lease
from ...errors import BadInputError, InUseError, reason
from ...ipc.errors import LeaseGoneError, LocalError, UnauthorizedError, UnknownVersionError
from ...ipc.schemas import FileInfo, FileList
from ...runtime.file_lock import alone
from .format import ChecksumName, Encoding, folder_name, number_of
from .reader import THREADS
from .writer import write_delta, write_full

STATE_NAME: Final = ".patchswarm.json"
FORMAT: Final = 1
_MAKING: Final = ".making-"
LEASE_TTL_S: Final = 60.0


class Folder(msgspec.Struct, frozen=True, kw_only=True):
    """One folder, and the version whose weights it leads to. Number 0 is a base that has no folder."""

    number: int
    epoch: int
    version: int
    manifest: str
    full: bool


class _State(msgspec.Struct, frozen=True, kw_only=True):
    format: int
    stream: str
    folders: list[Folder] = []
    socket: str | None = None
    labelled: bool = True
    """Whether the last folder's number came from a label. Labels repeat in each run, unlike version numbers."""


@dataclass(frozen=True)
class _Made:
    """A folder that is written but still hidden, and the lease on its version."""

    folder: Folder
    lease: Lease
    taking_back: contextlib.ExitStack
    """Closing it removes the hidden folder and releases the lease."""


@dataclass(frozen=True)
class Options:
    """How folders are written."""

    encoding: Encoding = "xor"
    checksum: ChecksumName = "xxh3-128"
    full_every: int = 0
    """Write a full folder after this many deltas, then remove all folders before the previous full one. 0: never."""


class Exporter:
    """Writes a stream's versions into `out`. Use it as a context manager, which locks the directory."""

    def __init__(self, client: Client, stream: str, out: Path, options: Options) -> None:
        self._client = client
        self._stream = stream
        self._out = out
        self._options = options
        self._state = _State(format=FORMAT, stream=stream)
        self._stack = contextlib.ExitStack()
        self._held: Lease | None = None
        self._holding = contextlib.ExitStack()
        self._made: _Made | None = None
        self._single_slot = False

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.enter_context(_locked(self._out))
            self._state = self._read_state()
            self._tidy()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._stack:
            if self._made is not None:
                self._made.taking_back.close()
            self._let_go()

    @property
    def last(self) -> Folder | None:
        """The folder that was written last."""
        return self._state.folders[-1] if self._state.folders else None

    def step(self, timeout_s: float) -> Folder | None:
        """Wait for a version newer than the last folder's, write it, and return its folder, or None on a timeout.

        Raises LocalError, DeltaError or StagingError. Partial work is then undone, and the call may be repeated.
        """
        return self.show() if self.make(timeout_s) else None

    def make(self, timeout_s: float) -> bool:
        """Wait for a newer version and write it to a hidden folder. Return False on a timeout.

        Safe to interrupt. Raises the errors of `step`.
        """
        last = self.last
        at_least, epoch = (0, None) if last is None else (last.version + 1, last.epoch)
        found = self._client.wait(self._stream, at_least, timeout_s, epoch=epoch)
        if found is None:
            return False
        self._single_slot = self._client.node().slots == 1
        # A lease on the last version would keep the new one from being rebuilt in the only slot.
        before = None if self._single_slot and found.on_demand else self._hold_last(last)
        with contextlib.ExitStack() as stack:
            lease = stack.enter_context(self._client.lease(self._stream, ttl_s=LEASE_TTL_S, attached=True))
            folder = self._write(lease, before, last)
            stack.callback(shutil.rmtree, self._making(folder.number), ignore_errors=True)
            lease.check()
            if not folder.full:
                self._held_check()
            self._made = _Made(folder, lease, stack.pop_all())
        return True

    def show(self) -> Folder:
        """Rename the folder from `make` into place, and keep its version leased. Must not be interrupted."""
        made, self._made = self._made, None
        assert made is not None, "`make` must be called before `show`"
        with made.taking_back as holding:
            folder = made.folder
            socket = self._client._address.path  # noqa: SLF001
            self._state = msgspec.structs.replace(
                self._state,
                socket=str(socket.absolute()) if socket else None,
                labelled=number_of(made.lease.info.label) is not None,
            )
            self._keep([*self._older_than(folder.number), folder])
            if folder.number:
                self._making(folder.number).rename(self._path(folder.number))
            if folder.full and self._options.full_every:
                self._prune()
            self._let_go()
            if not self._single_slot:  # a lease on the only slot would block its next update
                self._held, self._holding = made.lease, holding.pop_all()
        return folder

    def _write(self, lease: Lease, before: Path | None, last: Folder | None) -> Folder:
        info = lease.info
        labelled = number_of(info.label)
        number = info.version if labelled is None else labelled
        folder = Folder(number=number, epoch=info.epoch, version=info.version, manifest=info.manifest, full=True)
        if number == 0:  # what the engines were started with: they have it, and count from it
            return folder
        making, moves = self._making(number), list[int]()
        shutil.rmtree(making, ignore_errors=True)
        try:
            as_delta = (
                before is not None
                and last is not None
                and number == last.number + 1
                and not self._is_full_due()
                and write_delta(
                    before,
                    lease.path,
                    making,
                    version=number,
                    base_version=last.number,
                    encoding=self._options.encoding,
                    checksum=self._options.checksum,
                    more={"patchswarm_version": str(info.version), "patchswarm_manifest": info.manifest},
                    moves=moves,
                )
            )
            is_unproven = as_delta and last is not None and not self._is_signed(sum(moves), last, folder)
            if is_unproven and not self._is_intact(lease):
                raise LeaseGoneError(  # noqa: TRY301
                    f"version {info.version} is damaged on this host", remedy="run 'patchswarm verify --repair'"
                )
            if is_unproven and self._held is not None and not self._is_intact(self._held):
                shutil.rmtree(making)
                as_delta = False
            if not as_delta:
                write_full(lease.path, making)
        except BaseException:
            shutil.rmtree(making, ignore_errors=True)
            raise
        return msgspec.structs.replace(folder, full=not as_delta)

    def _is_signed(self, move: int, *ends: Folder) -> bool:
        """Return whether the signed sums of two versions differ by `move`. This verifies a delta without hashing."""
        try:
            signed = [self._client.sums(self._stream, end.version) for end in ends]
        except LocalError:  # an older publisher or daemon has none
            return False
        before, after = (sum(int(text, 16) for text in each.sums.values()) for each in signed)
        return (before + move - after) % 2**64 == 0

    def _is_intact(self, lease: Lease) -> bool:
        """Hash files that a delta has read, since a flipped bit would hide or add a change. Damage is reported."""

        def matches(file: FileInfo) -> bool:
            hasher = FileHasher()
            with contextlib.suppress(OSError), (lease.path / file.path).open("rb") as source:
                while piece := source.read(BLOCK_BYTES):
                    hasher.update(piece)
            return file.digest in {"", hasher.hexdigest()}

        lease.check()
        path = stream_path(self._stream, "versions", lease.version, "files")
        with self._client._address.exchange("GET", path, timeout_s=LEASE_TTL_S) as response:  # noqa: SLF001
            files = read_json(response, FileList).files
        with ThreadPoolExecutor(THREADS) as pool:
            if all(pool.map(matches, files)):
                return True
        with contextlib.suppress(LocalError):  # it needs the admin permission
            self._client.verify(self._stream, repair=True)
        return False

    def _older_than(self, number: int) -> list[Folder]:
        """Return the folders numbered below `number`. Remove the rest, which an earlier run has left."""
        for each in self._state.folders:
            if each.number >= number:
                self._remove(each.number)
        return [each for each in self._state.folders if each.number < number]

    def _prune(self) -> None:
        """Remove the folders before the second-newest full one, because no host starts from them."""
        full = [each.number for each in self._state.folders if each.full]
        if len(full) < 2:
            return
        for each in self._state.folders:
            if each.number < full[-2]:
                self._remove(each.number)
        self._keep([each for each in self._state.folders if each.number >= full[-2]])

    def _is_full_due(self) -> bool:
        deltas = 0
        for each in reversed(self._state.folders):
            if each.full:
                break
            deltas += 1
        return bool(self._options.full_every) and deltas >= self._options.full_every

    # -- the version before ----------------------------------------------------------------------------------

    def _hold_last(self, last: Folder | None) -> Path | None:
        """Lease the last folder's version as a delta's base. Return its path, or None if it is gone or in doubt."""
        if last and any(
            each.covers(last.epoch, last.version) for each in self._client.status(self._stream).doubts or ()
        ):
            return None  # the engines may hold other bytes than the repaired slot
        if self._held is None and last is not None:
            with contextlib.ExitStack() as stack:
                try:
                    lease = stack.enter_context(
                        self._client.lease(self._stream, last.version, LEASE_TTL_S, attached=True)
                    )
                except UnknownVersionError:
                    return None
                if lease.info.manifest != last.manifest:
                    return None
                self._held, self._holding = lease, stack.pop_all()
        if self._held is None:
            return None
        try:
            self._held.check()
        except LocalError:
            self._let_go()
            return None
        return self._held.path

    def _held_check(self) -> None:
        """Raise if the lease on the delta's base version has been lost."""
        if self._held is not None:
            self._held.check()

    def _let_go(self) -> None:
        self._held = None
        with contextlib.suppress(LocalError):  # it is of no more use; a lost lease does no harm here
            self._holding.close()

    # -- the folder ------------------------------------------------------------------------------------------

    def _read_state(self) -> _State:
        path = self._out / STATE_NAME
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            foreign = sorted(each.name for each in self._out.iterdir() if number_of(each.name) is not None)
            if foreign:
                raise BadInputError(
                    f"{self._out} holds {foreign[0]} from another writer: use an empty directory"
                ) from None
            return _State(format=FORMAT, stream=self._stream)
        try:
            state = msgspec.json.decode(data or b"{}", type=_State)
        except msgspec.DecodeError:
            raise BadInputError(f"{path} is damaged: remove the folder's contents and start again") from None
        if state.format != FORMAT:
            raise BadInputError(
                f"{path} is of format {state.format}, this patchswarm writes {FORMAT}: give another folder"
            )
        if state.stream != self._stream:
            raise BadInputError(
                f"{self._out} holds folders of stream {state.stream!r}, not of {self._stream!r}: give another folder"
            )
        return state

    def _keep(self, folders: list[Folder]) -> None:
        self._state = msgspec.structs.replace(self._state, folders=folders)
        making = self._out / f"{STATE_NAME}.new"
        with making.open("wb") as file:
            file.write(msgspec.json.encode(self._state))
            file.flush()
            os.fsync(file.fileno())
        making.replace(self._out / STATE_NAME)

    def _tidy(self) -> None:
        """Clean up any partial work that a crash has left."""
        for each in self._out.glob(f"{_MAKING}*"):
            shutil.rmtree(each, ignore_errors=True)
        there = [each for each in self._state.folders if each.number == 0 or lookup.is_dir(self._path(each.number))]
        if there != self._state.folders:
            self._keep(there)

    def _remove(self, number: int) -> None:
        """Remove a folder atomically, so that no host reads a part of it."""
        path = self._path(number)
        if lookup.is_dir(path):
            doomed = self._out / f"{_MAKING}gone-{path.name}"
            path.rename(doomed)
            shutil.rmtree(doomed, ignore_errors=True)

    def _path(self, number: int) -> Path:
        return self._out / folder_name(number)

    def _making(self, number: int) -> Path:
        return self._out / f"{_MAKING}{folder_name(number)}"


def why_not_current(out: Path, number: int) -> str | None:
    """Say why the folder with this number may not hold the current run's weights, or return None if it does.

    slime asks only for the version that it has just written. The folder must therefore be the last one exported, and
    the daemon, if this process can see it, must know of no later version.
    """
    try:  # the state first: an earlier run's folder is removed before the state names its successor
        state = msgspec.json.decode((out / STATE_NAME).read_bytes(), type=_State)
    except FileNotFoundError:
        state = None  # the trainer's own directory, which it empties itself
    except (OSError, msgspec.DecodeError) as error:
        return f"cannot be checked against {STATE_NAME} ({error})"
    if not lookup.is_dir(out / folder_name(number)):
        return "has not been written"
    if state is None or not state.labelled:
        return None
    earlier = "is still from an earlier run or step"
    if not state.folders or state.folders[-1].number != number:
        return earlier
    if state.socket is None or not os.access(Path(state.socket).parent, os.X_OK):
        return None
    try:
        status = Client(state.socket).status(state.stream)
    except UnauthorizedError:
        return None
    except LocalError as error:
        return f"cannot be checked against the daemon ({error.detail})"
    last = state.folders[-1]
    known = [(each.epoch, each.version) for each in (status.head, status.current) if each is not None]
    return earlier if max(known, default=(0, 0)) > (last.epoch, last.version) else None


@contextlib.contextmanager
def _locked(out: Path) -> Iterator[None]:
    def unusable(error: OSError) -> BadInputError:
        return BadInputError(f"{out}: cannot write here: {reason(error)}")

    def taken(_: int) -> InUseError:
        return InUseError(f"{out}: another process writes here; stop it first, or choose another folder")

    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise unusable(error) from None
    with alone(out / f"{STATE_NAME}.lock", unusable=unusable, taken=taken):
        yield
