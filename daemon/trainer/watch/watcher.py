"""Watch a trainer's output directory, and publish each finished checkpoint once, oldest first.

A checkpoint is published again only if it is written again, or if the trainer's update call waits for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from ....storage.errors import StorageError
from ...client.aio_client import AsyncClient
from ...client.client import Client
from ...errors import BadInputError
from ...ipc.engine_settings import Declarable
from ...ipc.errors import (
    BadSourceError,
    ConnectionLostError,
    InvalidRequestError,
    LocalError,
    NotRunningError,
    PublishBusyError,
    StorageFailedError,
    UnavailableError,
    UnknownRouteError,
    UnknownStreamError,
)
from ...ipc.formats import Formats
from ...ipc.schemas import ClusterStreams, PublishResult, VersionInfo
from ...ipc.text import check_label
from ...runtime.signals import on_stop
from ...runtime.threads import finish, shielded, within
from .. import staging
from ..errors import StagingError
from ..file_filter import DEFAULT_EXCLUDES
from ..saved import Prepared, SavedCheckpoint
from ..slime.reader import applied
from .awaited import Awaited, most_awaited
from .checkpoint_folders import (
    ACKNOWLEDGED,
    OFFERED,
    Finished,
    FolderState,
    SettleTimer,
    look,
    missing,
    state_of,
    step_of,
    why_nothing_matches,
)
from .folder_history import content_of, is_rewritten, precedes, reason_to_skip, sample, stale_shard
from .watcher_state import Done, Intent, WatcherState, open_record

if TYPE_CHECKING:
    from ..export.reference import Reference
    from ..saved_formats import FolderPublisher

PASSING: Final = (
    NotRunningError,
    ConnectionLostError,
    PublishBusyError,
    UnavailableError,
    StorageFailedError,
    StagingError,
)
"""Errors that are retried at the next poll."""
_ASK_FLEET_S: Final = 1.0
_SLIME_BASE: Final = "weight_v000000"
"""The label that slime and miles ask for at each start. It has no folder, and a resume usually changes its weights."""

What = Literal["watching", "waiting", "retrying", "skipped", "published", "refused", "warning"]


@dataclass(frozen=True, slots=True)
class Event:
    """A watcher's event: `text` is for people, the other fields for programs."""

    event: What
    text: str
    folder: str | None = None
    version: int | None = None
    patch_bytes: int | None = None
    full_bytes: int | None = None


Say = Callable[[Event], None]


@dataclass(frozen=True)
class Options:
    """The options of `patchswarm watch`."""

    directory: Path
    stream: str
    match: str = "*"
    marker: str = "STABLE"
    finished: Finished = "auto"
    settle_s: float = 10.0
    newest_only: bool = False
    label: str = "{name}"
    exclude: Sequence[str] = DEFAULT_EXCLUDES
    poll_s: float = 2.0
    staging: Path | None = None
    """Where files are made for the daemon to read; see `staging.root_of`."""
    dtype: str | None = None
    keep: Sequence[str] = ()
    allow_incomplete: bool = False
    acknowledge: bool = False
    """Answer prime-rl's offer of a step, which is otherwise its orchestrator's job."""
    side_files: Path | None = None
    reference: Reference | None = None
    """The quantized checkpoint whose format each version gets."""
    engine_settings: Declarable | None = None
    fp8_power_of_two: bool = False
    formats: Formats | None = None

    def label_of(self, name: str) -> str:
        """The label of a folder's version. Raises BadInputError for a template that cannot be filled."""
        step = step_of(name)
        try:
            return self.label.format(name=name, step="" if step is None else step)
        except (KeyError, IndexError, ValueError, AttributeError):
            raise BadInputError(f"--label {self.label!r}: use only {{name}} and {{step}}") from None


class Watcher:
    """Polls a directory and publishes. `client` and `leases` reach the same daemon, and `say` gets each event."""

    def __init__(
        self,
        options: Options,
        client: AsyncClient,
        leases: Client,
        record: WatcherState,
        say: Say,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        check_label(options.label_of("step_1"))  # fail early on a bad template
        self._options = options
        self._client = client
        self._leases = leases
        self._formats = _publisher_of_formats(options, leases)
        self._record = record
        self._say = say
        self._clock = clock
        self._timer = SettleTimer(options.finished, options.settle_s)
        self._said: dict[str, str] = {}
        self._unfinished: list[FolderState] = []
        self._misnamed: set[str] = set()
        self._is_starting = True
        self._asked_s = -math.inf
        self._refused: Path | None = None
        """The folder that the waiting update call names, if publishing it again has failed."""

    async def run(self, stop: asyncio.Event) -> None:
        """Watch until `stop` is set or the task is cancelled. Cancelling abandons a running publish."""
        while not stop.is_set():
            if await self.step():
                continue
            await within(self._options.poll_s, stop.wait())

    async def step(self) -> bool:
        """Poll once and publish at most one folder. Return whether to poll again at once.

        Raises errors that a retry cannot fix, such as a missing right to publish.
        """
        try:
            seen = await asyncio.to_thread(self._look)
            hint = (
                None
                if seen
                else await asyncio.to_thread(why_nothing_matches, self._options.directory, self._options.match)
            )
        except OSError as error:
            self._say_once("", "retrying", f"cannot access {error.filename}: {error.strerror}; trying again")
            return False
        if hint:
            self._say_once("", "waiting", hint)
        seen = [folder for folder in seen if self._is_named_well(folder)]
        self._forget_vanished(seen)
        try:
            if self._is_starting and not await self._start():
                return False
            now, self._unfinished = self._clock(), []
            ready = [folder for folder in seen if await self._is_ready(folder, now)]
            if not ready:
                return await self._answer_call(seen)
            if await self._caught_up() is None:
                return False
            versions = await self._versions()
            if await self._pass_published(ready, versions) or (self._options.newest_only and self._skip_older(ready)):
                return True
            await self._publish(ready[0], versions)
        except PASSING as error:
            self._say_once("", "retrying", f"{error}; trying again")
            return False
        self._said.pop("", None)
        return True

    # -- comparing the state with the stream -----------------------------------------------------------------

    async def _caught_up(self) -> ClusterStreams | None:
        """Return the cluster's streams, or None while a restored head may not know their latest versions."""
        try:
            cluster = await asyncio.to_thread(self._leases.cluster_streams)
        except UnknownRouteError:  # this daemon can neither delete a stream nor be restored
            return ClusterStreams(streams=[], outdated_nodes=[])
        if cluster.catching_up:
            text = "waiting for a peer: this head was restored from a backup and may not know the latest version"
            self._say_once("", "waiting", text)
        return None if cluster.catching_up else cluster

    async def _start(self) -> bool:
        """Reset the state if the stream was deleted since the last publish. Return False if this must be called again.

        This runs only at start-up. Otherwise a running watcher would undo every deletion at once.
        """
        if (last := self._record.last_published) is not None:
            if (cluster := await self._caught_up()) is None:
                return False
            deletion = cluster.deletions.get(self._options.stream, 0)
            if last.epoch < deletion and (last.epoch or all(v.version != last.version for v in await self._versions())):
                self._record.clear()
                text = f"stream {self._options.stream} was deleted, so every finished folder is published again"
                self._say(Event("warning", f"warning: {text}"))
        self._is_starting = False
        return True

    def _unrecorded(self, folder: FolderState, versions: Sequence[VersionInfo]) -> list[VersionInfo]:
        """Return the versions that have a folder's label and are newer than the last publish in the saved state."""
        label, last = self._options.label_of(folder.name), self._record.last_published
        return [v for v in versions if v.label == label and (last is None or last.precedes(v.epoch, v.version))]

    async def _pass_published(self, ready: list[FolderState], versions: Sequence[VersionInfo]) -> bool:
        """Skip folders that are published already but missing from the saved state. Return whether any was skipped.

        Publishing those folders again would take the fleet back through old steps. A label does not prove much,
        because another run may use the same names. So the newest such folder is compared byte for byte, and is
        published if it differs. Either way it supersedes the folders before it.
        """
        labelled = [each for each in ready if self._unrecorded(each, versions) and not each.delta]
        if not labelled:
            return False
        newest = labelled[-1]
        older = ready[: ready.index(newest)]
        candidates = self._unrecorded(newest, versions)
        content = await self._content(newest) if any(each.content for each in candidates) else None
        same = next((each for each in candidates if each.content == content), None)
        for folder in older:
            self._skip(folder, f"the stream already has a version with the label of a newer folder, {newest.name}")
        if same is not None:
            self._note_published_before(newest, same)
        return bool(older) or same is not None

    async def _content(self, folder: FolderState) -> str | None:
        try:
            async with self._in_thread(self._prepared(folder, copy=False)) as prepared:
                return await asyncio.to_thread(content_of, prepared.path)
        except (BadSourceError, BadInputError, StorageError, OSError):  # the publish says what is wrong
            return None

    # -- resumed runs -----------------------------------------------------------------------------------------

    async def _awaited(self) -> Awaited | None:
        if self._clock() < self._asked_s + _ASK_FLEET_S:
            return None
        self._asked_s, awaited = self._clock(), None
        with contextlib.suppress(LocalError):  # the stream is new, or the daemon is down or of the first release
            awaited = most_awaited(await self._client.fleet(self._options.stream))
        if awaited and awaited.path == self._refused:
            return None
        self._refused = None
        return awaited

    async def _answer_call(self, seen: list[FolderState]) -> bool:
        """Publish the earlier step for which an update call waits, if any. Return whether to poll again at once."""
        if (awaited := await self._awaited()) is None:
            return False
        label, options = awaited.path.name, self._options
        folder = next((each for each in reversed(seen) if options.label_of(each.name) == label), None)
        waits = f"an update call waits for {awaited.path}"
        if folder is None and label == _SLIME_BASE:
            remedy = f"publish the trainer's --hf-checkpoint with --label {label}"
            self._say_once("", "waiting", f"{waits}, but does not say which weights those are; {remedy}")
        if folder is None or not await asyncio.to_thread(self._is_unchanged, folder):
            return False
        if not awaited.has_majority:
            remedy = f"if the trainer has resumed, publish those weights with --label {label}"
            self._say_once("", "waiting", f"{waits} at only {awaited.hosts} of {awaited.total} hosts; {remedy}")
        elif not await asyncio.to_thread(awaited.is_in, options.directory):
            self._say_once("", "waiting", f"{waits}, which is not in {options.directory}")
        elif await self._caught_up() and (versions := await self._versions()) and versions[0].label != label:
            try:
                await self._publish_again(folder, label, versions)
            except PASSING:
                raise
            except (LocalError, BadInputError) as error:
                self._refused = awaited.path
                self._say(Event("refused", f"{waits}, which cannot be published again: {error}", label))
            return True
        return False

    def _is_unchanged(self, folder: FolderState) -> bool:
        """Check whether a handled folder is unchanged. The call may be for weights that were written since the poll."""
        now = state_of(folder.path, self._options.marker, self._options.exclude)
        done = self._record.history.get(folder.name)
        return bool(now and done and done.outcome != "refused" and not is_rewritten(now, done, latest=False))

    async def _publish_again(self, folder: FolderState, label: str, versions: Sequence[VersionInfo]) -> None:
        """Republish a folder. A delta applies only to its predecessor, so roll back to its version instead."""
        if not folder.delta:
            result, source = await self._send(folder, label), folder.name
        elif earlier := next((each for each in versions if each.label == label), None):
            result = await self._client.rollback(self._options.stream, earlier.version, label=label)
            source = f"version {earlier.version}"
        else:
            raise BadInputError("no version has its label", remedy=f"publish those weights with --label {label}")
        self._record.finish(folder.name, _done(folder, outcome="published", epoch=result.epoch, version=result.version))
        self._say(Event("warning", f"warning: the trainer has asked for {label}, so the fleet returns to {source}"))
        self._say_published(folder.name, result)

    # -- selecting ------------------------------------------------------------------------------------------

    def _look(self) -> list[FolderState]:
        options = self._options
        seen = look(options.directory, options.match, options.marker, options.exclude)
        amended = {}
        for folder in seen:
            if options.acknowledge and OFFERED in folder.files and ACKNOWLEDGED not in folder.files:
                (folder.path / ACKNOWLEDGED).touch()
            done = self._record.history.get(folder.name)
            unlisted = done is not None and done.outcome != "refused" and not done.files  # by the first release
            if done and unlisted and (done.stamp == folder.stamp or folder.written_ns <= self._record.opened_mtime_ns):
                amended[folder.name] = _done(folder, outcome=done.outcome, version=done.version, why=done.why)
            elif done and done.gone and folder.weights and folder.weights.items() <= done.files.items():
                amended[folder.name] = msgspec.structs.replace(done, gone=False)  # it is back, not written again
        self._record.amend(amended)
        return seen

    def _is_named_well(self, folder: FolderState) -> bool:
        """Return whether a folder's name can be recorded and gives a valid label. Report it once if not."""
        name = os.fsencode(folder.name).decode(errors="backslashreplace")
        try:
            folder.name.encode()
            check_label(self._options.label_of(folder.name))
        except (UnicodeError, InvalidRequestError) as error:
            why = "its name is not valid UTF-8; rename it" if isinstance(error, UnicodeError) else error
            if name not in self._misnamed:
                self._misnamed.add(name)
                self._say(Event("refused", f"refused {name}: {why}", name))
            return False
        return True

    async def _is_ready(self, folder: FolderState, now: float) -> bool:
        """Return whether a folder holds a finished checkpoint that is due to be published."""
        record, lack = self._record, None
        if record.done(folder.name, folder.stamp) is not None:
            return False
        done = record.history.get(folder.name)
        if done is not None and done.outcome != "refused":
            if not is_rewritten(folder, done, latest=record.latest == folder.name):
                return False
            if folder.marker_ns in (
                0,
                done.marker_ns,
            ):  # a marker left by the previous save says nothing about this one
                folder, lack = replace(folder, marked=False), stale_shard(folder, done)
        if not self._timer.is_finished(folder, now):
            self._unfinished.append(folder)
            return False
        lack = f"{lack} is still from the previous save" if lack else await asyncio.to_thread(self._missing, folder)
        if lack is not None and not self._options.allow_incomplete:
            self._unfinished.append(folder)
            self._say_once(folder.name, "waiting", f"waiting for {folder.name}: {lack}")
            return False
        if not folder.delta and (later := record.overtaken_by(folder.name)):
            self._skip(folder, f"a newer folder, {later}, was published before this one was finished")
            return False
        if why := await asyncio.to_thread(reason_to_skip, folder, record.history, record.latest):
            self._skip(folder, why)
        return why is None

    def _missing(self, folder: FolderState) -> str | None:
        """Run the completeness check on the files that would be published."""
        if not folder.weights:
            return "it has no weight file"
        try:
            with self._saved(folder).prepared() as prepared:
                return missing(prepared.path, needs_index=self._options.finished == "auto" and not folder.marked)
        except (BadSourceError, BadInputError) as error:
            return str(error)

    def _skip_older(self, ready: list[FolderState]) -> bool:
        """Skip the folders before the newest full checkpoint. The deltas after it build on it, so all are kept."""
        whole = [number for number, folder in enumerate(ready) if not folder.delta]
        if not whole or whole[-1] == 0:
            return False
        newest = ready[whole[-1]]
        for folder in ready[: whole[-1]]:
            self._skip(folder, f"a newer folder, {newest.name}, is ready")
        return True

    def _skip(self, folder: FolderState, why: str) -> None:
        self._record.finish(folder.name, _done(folder, outcome="skipped", why=why))
        self._say(Event("skipped", f"skipped {folder.name}: {why}", folder.name))

    def _forget_vanished(self, seen: list[FolderState]) -> None:
        names = {folder.name for folder in seen}
        self._record.keep(names)
        self._timer.forget(names)
        self._said = {name: text for name, text in self._said.items() if name in names or not name}

    # -- publishing ------------------------------------------------------------------------------------------

    async def _publish(self, folder: FolderState, versions: Sequence[VersionInfo]) -> None:
        label = self._options.label_of(folder.name)
        if folder.delta and versions and versions[0].path is None and not self._unrecorded(folder, versions):
            raise UnavailableError(  # a restored head is still fetching it
                f"{folder.name} builds on version {versions[0].version}, which this node does not hold yet", remedy=""
            )
        begun = self._record.intent
        if begun is not None and begun.name == folder.name and begun.stamp in (folder.stamp, folder.content_stamp):
            for version in versions:  # the watcher or the daemon died before the result was recorded
                if version.label == begun.label and (version.epoch, version.version) > begun.after:
                    self._note_published_before(folder, version)
                    return
        else:
            after = (versions[0].epoch, versions[0].version) if versions else (0, 0)
            self._record.begin(Intent(name=folder.name, stamp=folder.content_stamp, label=label, after=after))
        try:
            result = await self._send(folder, label)
        except (BadSourceError, BadInputError) as error:
            if folder.delta and (known := self._unrecorded(folder, versions)):  # the stream has moved past its base
                self._note_published_before(folder, known[0])
                return
            self._record.finish(folder.name, Done(stamp=folder.stamp, outcome="refused", why=str(error)))
            self._say(Event("refused", f"refused {folder.name}: {error}", folder.name))
            return
        if reference := self._options.reference:
            reference.scaling.settle()
        self._note_published(folder, result)

    def _saved(self, folder: FolderState) -> SavedCheckpoint:
        options = self._options
        return SavedCheckpoint(
            folder.path, self._leases, options.stream, options.staging, options.exclude, side_files=options.side_files
        )

    async def _send(self, folder: FolderState, label: str, *, copy: bool = False) -> PublishResult:
        stream, allow = self._options.stream, self._options.allow_incomplete
        if self._formats and not folder.delta:
            stop = threading.Event()
            return await finish(asyncio.to_thread(self._send_formats, self._formats, folder, label, stop), stop.set)
        try:
            async with self._in_thread(self._prepared(folder, copy=copy)) as prepared:
                result = await self._client.publish(
                    prepared.path,
                    stream=stream,
                    label=label,
                    allow_incomplete=allow,
                    engine_settings=self._options.engine_settings,
                )
        except BadSourceError as error:
            if not self._saved(folder).needs_copy(error):
                raise
            if copy:
                raise StagingError(f"the daemon cannot read the staging directory: {error.detail}") from None
            return await self._send(folder, label, copy=True)
        return prepared.finish(result)

    def _send_formats(
        self, publisher: FolderPublisher, folder: FolderState, label: str, stop: threading.Event
    ) -> PublishResult:
        def check(_progress: object) -> None:
            if stop.is_set():  # this closes the connection, and the daemon abandons the version
                raise asyncio.CancelledError

        options = self._options
        passed = {"dtype": options.dtype, "keep": options.keep, "allow_incomplete": options.allow_incomplete}
        with self._saved(folder).prepared() as prepared:  # which adds the side files
            return publisher.send(prepared.path, label=label, exclude=(), progress=check, **passed)

    @contextlib.contextmanager
    def _prepared(self, folder: FolderState, *, copy: bool) -> Iterator[Prepared]:
        options = self._options
        if folder.delta and (options.reference or self._formats):
            raise BadInputError("a slime delta cannot be quantized", remedy="have the trainer write whole checkpoints")
        if folder.delta:
            with applied(
                folder.path, self._leases, options.stream, staging.root_of(self._leases, options.staging)
            ) as path:
                yield Prepared(path)
        else:
            saved = self._saved(folder).quantized_like(options.reference, power_of_two=options.fp8_power_of_two)
            if self._formats and (own := self._formats.standing()[0]):
                saved = self._formats.in_format(saved, own)
            with saved.with_dtype(options.dtype, options.keep).prepared(copy=copy) as prepared:
                yield prepared

    @staticmethod
    @contextlib.asynccontextmanager
    async def _in_thread(making: AbstractContextManager[Prepared]) -> AsyncIterator[Prepared]:
        entering = asyncio.ensure_future(asyncio.to_thread(making.__enter__))
        try:
            prepared = await shielded(entering)
        except asyncio.CancelledError:
            with contextlib.suppress(Exception):  # the cancellation is what counts now
                await entering
                await asyncio.to_thread(making.__exit__, None, None, None)
            raise
        try:
            yield prepared
        finally:
            await asyncio.to_thread(making.__exit__, None, None, None)

    async def _versions(self) -> list[VersionInfo]:
        """List the versions, newest first.

        Those of the newest folder are omitted while any format lacks that folder.
        """
        own, is_whole = await asyncio.to_thread(self._formats.standing) if self._formats else (None, True)
        try:
            versions = await self._client.versions(own.stream if own else self._options.stream)
        except UnknownStreamError:
            return []
        return versions if is_whole else [*itertools.dropwhile(lambda each: each.label == versions[0].label, versions)]

    def _record_published(self, folder: FolderState, version: VersionInfo | PublishResult) -> None:
        self._record.overtake((each.name for each in self._unfinished if precedes(each, folder)), folder.name)
        self._record.finish(
            folder.name, _done(folder, outcome="published", epoch=version.epoch, version=version.version)
        )

    def _note_published_before(self, folder: FolderState, version: VersionInfo) -> None:
        self._record_published(folder, version)
        text = f"{folder.name} was published before, as version {version.version}"
        self._say(Event("published", text, folder.name, version.version))

    def _note_published(self, folder: FolderState, result: PublishResult) -> None:
        self._record_published(folder, result)
        self._say_published(folder.name, result)

    def _say_published(self, name: str, result: PublishResult) -> None:
        patch, full = result.patch_bytes, result.full_bytes
        text = f"published {name} as version {result.version}: {patch / 1e6:.3f} MB of {full / 1e6:.3f} MB"
        self._say(Event("published", text, name, result.version, patch, full))
        for warning in result.warnings:
            self._say(Event("warning", f"warning: {warning}", name, result.version))

    def _say_once(self, about: str, event: What, text: str) -> None:
        """Report a lasting condition only when it changes."""
        if self._said.get(about) != text:
            self._said[about] = text
            self._say(Event(event, text, about or None))


def _publisher_of_formats(options: Options, client: Client) -> FolderPublisher | None:
    if options.formats is None:
        return None
    from ..saved_formats import FolderPublisher  # imports numpy

    arguments = options.stream, client, options.staging, options.formats, options.engine_settings
    return FolderPublisher(*arguments, power_of_two=options.fp8_power_of_two)


def _done(folder: FolderState, **outcome: Any) -> Done:
    return Done(
        stamp=folder.stamp,
        files={path: seen for path, seen in folder.files.items() if path.isprintable()},
        sample=sample(folder),
        marker_ns=folder.marker_ns,
        written_ns=folder.written_ns,
        **outcome,
    )


def run(settings: Options, socket: Path, state: Path, say: Say) -> None:
    """Watch until SIGTERM or SIGINT, saving progress in the folder `state`; `say` gets each event."""
    asyncio.run(_watch(settings, socket, state, say))


async def _watch(settings: Options, socket: Path, state: Path, say: Say) -> None:
    stop = asyncio.Event()
    watching: asyncio.Task[None] | None = None

    def end() -> None:
        stop.set()
        if watching is not None:
            watching.cancel()

    on_stop(end)
    with open_record(state, settings.stream, settings.directory) as record:
        async with AsyncClient(socket) as client:
            watcher = Watcher(settings, client, Client(socket), record, say)
            say(Event("watching", f"watching {settings.directory} for stream {settings.stream}"))
            watching = asyncio.ensure_future(watcher.run(stop))
            try:
                await watching
            except asyncio.CancelledError:
                if not stop.is_set():
                    raise
