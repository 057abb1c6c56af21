"""Choose the version for each start of the engine, and report a failed version to the gateway and the fleet.

The decisions are in `starts`. This module does their I/O: it asks the daemon, reads the files, and waits.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec
import structlog

from ..client.aio_client import AsyncClient, AsyncLease
from ..engines import tensor_names
from ..errors import BadInputError
from ..gateway.core import events
from ..gateway.core.planning import old_files_will_do, only_weights_change, takes_relative
from ..gateway.update.startup_files import StartupFiles
from ..gateway.update.supervised import SupervisedUpdater
from ..gateway.version_policy import Applied, identity
from ..ipc.errors import LocalError, UnknownVersionError
from ..ipc.schemas import Backlog, VersionInfo
from ..runtime.threads import first
from .model_folder import Survey, survey
from .older_copy import OlderCopy
from .other_nodes import OtherNodes
from .patience import require_member
from .starts import Elsewhere, Failure, HostBrokenError, Starts
from .weights import Bars, lease_current, release

_log: Final = structlog.get_logger(__name__)
_POLL_S: Final = 0.25
_OLD_TRIES: Final = 2
"""After this many failed starts on files of an older version, the files are rebuilt to the current one."""
_REFUSAL: Final = re.compile(r"version ([0-9]+) cannot")


def version_of(lease: AsyncLease) -> Applied:
    """Return a leased version's identity, in the form that the admission gate uses."""
    return Applied(lease.info.epoch, lease.version, lease.info.manifest, lease.info.label)


class VersionChoice:
    """Picks and leases the version for each start, and records the outcome.

    Each start calls `lease` and `check`. It then calls `failed`, or else `came_up` and `served`.
    """

    def __init__(
        self,
        starts: Starts,
        client: AsyncClient,
        stream: str,
        updater: SupervisedUpdater,
        copy: OlderCopy,
        tell: Callable[[str, bool], None],
        bars: Bars | None,
        others: OtherNodes,
        has_plugin: Callable[[], bool] = bool,
    ) -> None:
        self.least: VersionInfo | None = None
        """If the leased files are behind, the version that the engine has to reach before it serves."""
        self._has_plugin, self._old_failures = has_plugin, 0
        self._last_served = (0, 0)
        self._starts, self._client, self._stream, self._updater = starts, client, stream, updater
        self._copy, self._tell, self._bars, self._others = copy, tell, bars, others
        self._survey = Survey("", {})
        """The survey of the version that is being started."""
        self._refused: object = None
        """The last refused update that was passed on to `starts`."""
        self._unproven: Applied | None = None
        """The version on which the engine has started, until the engine begins to serve."""
        self._last: tuple[StartupFiles, Survey] | None = None
        """The start-up files and the survey of the last successful start."""

    async def lease(self, holds: contextlib.AsyncExitStack) -> AsyncLease:
        """Lease the version to start on, and add it to `holds`.

        Raises HostBrokenError and the errors of `lease_current`.
        """
        starts, insists = self._starts, False
        if (refused := self._updater.state.model.last_refused) and refused is not self._refused:
            self._refused = refused
            starts.refused(identity(refused[0]), refused[1], time.monotonic())
        while True:
            self.least = None
            lease = await lease_current(
                self._client, self._stream, holds, self._tell, self._bars, self._others, self._old_files
            )
            version, failure = version_of(lease), starts.failure
            if self.least and version.order >= identity(self.least).order:
                self.least = None
            if insists or not (failure and starts.avoids(version, await _fingerprint(lease.path), time.monotonic())):
                return lease
            await release(holds)
            if not starts.blames_host:
                self._report(failure)
            if (hold := self._updater.state.model.hold) is not None:  # no other version would be of use
                if starts.exhausted:
                    raise HostBrokenError
                while self._updater.state.model.hold == hold and time.monotonic() < starts.retry_at_s:
                    await self._updater.gate.wait(starts.retry_at_s - time.monotonic())
                insists = True
                continue
            found = await first(self._older(holds), self._await_unlike(version))
            if found is None:
                await release(holds)
            elif not isinstance(found, str):
                self._report(failure, version_of(found))
                return found
            elif starts.exhausted:
                raise HostBrokenError
            else:
                insists = True
                if version == failure.version and not starts.blames_host:
                    await require_member(self._client)
                    self._tell(f"waiting for a newer version, because {found} and {failure.why}", False)
                    await first(self._await_other(version), asyncio.sleep(starts.retry_at_s - time.monotonic()))

    async def _old_files(self, own: Backlog, is_blocked: bool) -> VersionInfo | None:
        """Return the held version, or the slot's older version if the engine can start on it, or None to rebuild first.

        If the engine has to catch up by deltas before it serves, this sets `least`. Raises LocalError.
        """
        self.least, state, model = None, self._updater.state, self._updater.state.model.view
        await self._updater.context.model.look()
        if model.hold_target:
            return msgspec.structs.replace(model.hold_target, on_demand=True)
        if model.hold is not None:
            if own.end.version > model.hold:
                raise UnknownVersionError(model.hold_problem or f"version {model.hold} is being restored", remedy="")
            return None
        number = self._others.common_files(own.start.version)
        if number is None or not own.end.on_demand or self._starts.failure or self._old_failures >= _OLD_TRIES:
            return None
        backlog = own if number == own.start.version else await self._updater.context.model.backlog(number)
        if backlog is None:
            return None
        if takes_relative(state, has_plugin=await asyncio.to_thread(self._has_plugin)):
            if not old_files_will_do(state, backlog):
                return None
            self.least = backlog.end
        elif not (is_blocked and only_weights_change(backlog)) or identity(backlog.start).order < self._last_served:
            return None  # old files are served only while another reader prevents a rebuild
        return msgspec.structs.replace(backlog.start, on_demand=True)  # some nodes may have to rebuild up to it

    def ended(self, failure: Failure) -> None:
        """Record why an engine ended after it had served.

        If the weights may have diverged, the next start uses rebuilt files, because only a start on those very weights
        can confirm that.
        """
        if failure.suspects_values:
            self._old_failures = _OLD_TRIES

    async def check(self, lease: AsyncLease) -> None:
        """Look at the version that is about to start. Raises BadInputError if it cannot fit, and OSError."""
        self._survey = await asyncio.to_thread(survey, lease.path)
        if self._last and self._updater.state.profile.plugin_problem:  # SGLang would leave a renamed tensor random
            files, last = self._last
            problem = tensor_names.find_problem(self._survey.shapes, last.shapes, {})
            if problem and not await asyncio.to_thread(files.change_in, lease.path):
                raise BadInputError(problem)

    async def failed(self, failure: Failure) -> None:
        """Record a failed start, and report it as a refusal of the version unless it is the host's fault."""
        starts = self._starts
        if self.least and not failure.unrunnable:  # the current version may still work, as after a rollback
            self._old_failures += _OLD_TRIES if failure.certain or failure.hopeless or self._survey.has_nan else 1
            _log.warning(
                "the engine failed to start on the files of an older version", stream=self._stream, reason=failure.why
            )
            return
        failure = replace(failure, fingerprint=self._survey.fingerprint, has_nan=self._survey.has_nan)
        if failure.has_nan:
            failure = replace(failure, why=f"{failure.why}; its weights contain NaN")
        self._updater.gate.dispatch(events.start_ended(failure.why))
        starts.failed(failure, await self._ask_fleet(failure.version), time.monotonic())
        if starts.failure is None or not starts.blames_host:
            self._report(starts.failure)
        if not starts.blames_host:
            _log.error("version refused", stream=self._stream, version=failure.version.version, reason=failure.why)

    def came_up(self, lease: AsyncLease, files: StartupFiles) -> None:
        """Record that the engine has started and the gateway controls it."""
        self._unproven, self._last = version_of(lease), (files, self._survey)
        self._updater.gate.dispatch(events.start_ended())
        if self._starts.failure and self._starts.failure.version.order <= self._unproven.order:
            self._report(None)

    async def served(self, version: Applied) -> None:
        """Record that the engine serves a version."""
        if self._unproven is not None:
            self._starts.started(self._unproven, self._survey.fingerprint, time.monotonic())
            self._unproven = None
        self._starts.served(version)
        self._old_failures, self._last_served = 0, version.order
        if self._starts.failure is None:
            self._report(None)
        await self._copy.keep_only(version.manifest)
        self._others.served = version.manifest

    def _report(self, failure: Failure | None, older: Applied | None = None) -> None:
        """Tell the gateway which versions not to load. None clears the list.

        These are the failed version and all between `older` and it, so that none of them restarts the engine.
        """
        refused = {}
        if failure is not None:
            held = map(identity, self._updater.state.model.view.held)
            between = [each for each in held if older and older.order < each.order < failure.version.order]
            refused = {each.manifest: failure.why for each in (failure.version, *between)}
        self._updater.gate.dispatch(events.starts_failed(refused))

    async def _older(self, holds: contextlib.AsyncExitStack) -> AsyncLease | str:
        """Return the last good version's files, or why there are none."""
        problems = []
        for version in self._starts.fallbacks():
            try:
                return await holds.enter_async_context(
                    self._others.restoring(self._stream, version, self._copy.holding)
                )
            except LocalError as error:
                problems.append(f"version {version.version} is not available ({error.detail})")
        return next(iter(problems), "no older version is known to work")

    async def _await_other(self, seen: Applied) -> None:
        """Wait until the host's current version changes."""
        while True:
            await asyncio.sleep(_POLL_S)
            with contextlib.suppress(LocalError):
                if (current := (await self._client.status(self._stream)).current) and current.manifest != seen.manifest:
                    return

    async def _await_unlike(self, seen: Applied) -> None:
        """Wait for a version whose fingerprint differs from that of the failed one."""
        while True:
            await self._await_other(seen)
            with contextlib.suppress(LocalError):
                async with self._client.lease(self._stream, attached=True) as lease:
                    seen = version_of(lease)
                    if not (
                        self._starts.exhausted or self._starts.is_like_failed(seen, await _fingerprint(lease.path))
                    ):
                        return

    async def _ask_fleet(self, version: Applied) -> Elsewhere:
        try:
            fleet = await self._client.fleet(self._stream)
            known = [identity(each) for each in await self._client.versions(self._stream)]
            own = (await self._client.node()).node
        except LocalError:
            return Elsewhere()
        name = next((each.name for each in fleet.formats if each.stream == self._stream), "")  # others have other files
        hosts = [host for host in fleet.hosts if host.online and host.epoch == version.epoch and host.format == name]
        ready = [each for host in hosts for each in host.gateways if each.ready]
        serving = {each.serving for each in ready if each.serving is not None}
        older = [each for each in known if each.epoch == version.epoch and each.version < version.version]
        refused = {int(found[1]) for host in hosts if host.node != own and (found := _REFUSAL.search(host.problem))}
        # A refusal also counts against later versions until one is served, because hosts do not try every version.
        newest = max(serving, default=-1)
        return Elsewhere(
            served=newest >= version.version,
            started=any((each.serving, each.method) == (version.version, "start") for each in ready),
            refused=version.version in refused or any(newest < number < version.version for number in refused),
            older=next((each for each in older if each.version in serving), None),
            previous=next(iter(older), None),
        )


async def _fingerprint(slot: Path) -> str:
    return (await asyncio.to_thread(survey, slot)).fingerprint
