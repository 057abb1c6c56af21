"""Store the local daemon's reports about a stream: its versions, its files and this engine's hold."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from ...ipc.schemas import HoldInfo, StreamStatus, VersionInfo
from ..version_policy import Applied, Order

# A rebuild within these limits on its steps and its patches writes change logs, and so gives an absolute delta.
_LOGGED_STEPS: Final = 64
_LOGGED_SHARE: Final = 0.02
_MIN_LOGGED_BYTES: Final = 2 << 20


@dataclass(eq=False)
class HostView:
    """One stream on this host. Its follower fills it in."""

    holder: str = ""
    """The name under which the daemon stores this engine's hold."""
    initial_hold: int | None = None
    """The hold with which the gateway was started.

    It replaces a stored hold only if it differs from the previous start's.
    """
    status: StreamStatus | None = None
    failure: str = "the daemon has not been contacted yet"
    """Why `status` is missing or old, or ""."""
    since_s: float = 0.0
    """When `current` last changed."""
    known: list[VersionInfo] = field(default_factory=list)
    held: list[VersionInfo] = field(default_factory=list)
    """The known versions that can be leased. A lease on one without a path has its files rebuilt."""
    ahead: VersionInfo | None = None
    """A version whose delta is ready, although it may not be committed yet."""
    hold_target: VersionInfo | None = None
    """The version that `hold` names, once this host has it."""
    hold_problem: str = ""
    is_apart: bool = False
    """Whether the engine is held, or has yet to catch up after a hold."""
    format: str = ""
    """The format of the newest version, or "" if the stream has no formats."""
    main_stream: str = ""
    """The main stream, if this stream holds one of its other formats. Otherwise ""."""
    absence: str = ""
    """Why this format's stream does not exist although its main stream does, with the remedy, or ""."""
    _last_stop = "", 0  # the manifest where `logged_stop` last ended, and how many steps were pending then

    def is_news(self, status: StreamStatus) -> bool:
        """Return whether the versions have to be listed again."""
        return self.status is None or bool(self.failure) or _seen(status) != _seen(self.status)

    def observe(self, status: StreamStatus, known: list[VersionInfo] | None, now_s: float) -> None:
        """Store the daemon's status and, if it has changed, the list of versions."""
        before, self.status, self.failure, self.absence = self.current, status, "", ""
        if status.head:  # a daemon that has lost its records changes nothing in the engine
            self.format, self.main_stream = status.head.format, status.head.main_stream
        if self.current != before:
            self.since_s = now_s
        if known is None:
            return
        self.known, self.held, self.hold_target = known, [each for each in known if each.path or each.on_demand], None
        if self.is_hold_stored:
            self.hold_target, self.hold_problem = (own.target, own.problem) if (own := self._stored) else (None, "")
        if self.hold is not None or not self.is_hold_stored:
            self.is_apart, self.ahead = True, None
        if target := self.hold_target:
            found = self.find((target.epoch, target.version)) or target
            self.hold_target = msgspec.structs.replace(
                found, engine_settings=target.engine_settings, format=target.format
            )
            for versions in self.known, self.held:
                if all(each.manifest != target.manifest for each in versions):
                    versions.append(target)

    @property
    def _stored(self) -> HoldInfo | None:
        return next((each for each in self.status.holds if each.name == self.holder), None) if self.status else None

    @property
    def is_hold_stored(self) -> bool:
        """Whether the daemon's record was made under the same `initial_hold`."""
        return self.initial_hold == (self._stored and self._stored.initial)

    @property
    def hold(self) -> int | None:
        """The version at which the engine is held. The initial hold counts even before the daemon has answered."""
        return self._stored.version if self._stored and self.is_hold_stored else self.initial_hold

    @property
    def head(self) -> Order | None:
        """The newest version that the fleet has announced."""
        head = self.status.head if self.status else None
        return None if head is None else (head.epoch, head.version)

    def format_of(self, manifest: str) -> str:
        """Return a version's format. The daemon does not list it for an old pinned version, but a hold records it."""
        versions = filter(None, (self.hold_target, *self.known))
        return next((each.format for each in versions if each.manifest == manifest), self.format)

    def is_below(self, order: Order, floor: Order) -> bool:
        """Return whether a version is older than a router's floor, which may have the epoch of another format."""
        return order[1] < floor[1] if self.format else order < floor

    @property
    def current(self) -> Order | None:
        """The newest version that is committed on this host."""
        current = self.status.current if self.status else None
        return None if current is None else (current.epoch, current.version)

    @property
    def on_demand(self) -> bool:
        """Whether this host rebuilds the stream's files only for a reader. Its deltas are then relative.

        Every host does so for a held engine, since its slot is at another version.
        """
        return self.is_apart or (self.status is not None and self.status.files is not None)

    @property
    def limits_deltas(self) -> bool:
        """Whether this host rebuilds on demand, and refuses a delta above its limit."""
        return bool(self.status and self.status.files and self.status.files.max_delta_bytes)

    def logged_stop(self, applied: Applied, version: VersionInfo) -> VersionInfo:
        """Return how far the files can be rebuilt on the way to `version`, and still give an absolute delta.

        Each stop costs a pass over the model, so this returns `version` if the last stop did not reduce the engine's
        lag.
        """
        files = self.status.files if self.status else None
        if files is None or files.version is None or applied.epoch != version.epoch:
            return version
        if applied.version < files.version < version.version:  # an earlier attempt or another reader has moved them
            return self.find((applied.epoch, files.version)) or version
        if files.version != applied.version or not files.pending_bytes:
            return version
        if self._last_stop[0] == applied.manifest and files.pending_steps >= self._last_stop[1]:
            return version
        limit_bytes = max(_LOGGED_SHARE * version.size_bytes, _MIN_LOGGED_BYTES)
        count = min(int(files.pending_steps * limit_bytes / files.pending_bytes), _LOGGED_STEPS)
        way = [each for each in self.held if each.epoch == applied.epoch]
        way = sorted(
            (each for each in way if applied.version < each.version < version.version), key=lambda e: e.version
        )
        if not 0 < count <= len(way):
            return version
        self._last_stop = way[count - 1].manifest, files.pending_steps
        return way[count - 1]

    def find(self, order: Order) -> VersionInfo | None:
        """Return the held version with this (epoch, version)."""
        return next((each for each in self.held if (each.epoch, each.version) == order), None)

    def on_its_way(self) -> dict[str, Any] | None:
        """Return the version that is being fetched, with its progress."""
        status = self.status
        if status is None or status.head is None or self.head == self.current:
            return None
        progress = None if status.progress is None else msgspec.to_builtins(status.progress)
        return {"version": status.head.version, "state": str(status.state), "progress": progress}


def _seen(status: StreamStatus) -> tuple[object, ...]:
    current, head = status.current, status.head
    return (
        status.state,
        status.doubts,
        status.holds,
        status.files and status.files.version,
        None if current is None else (current.epoch, current.version, current.manifest, current.path, current.proven),
        None if head is None else (head.epoch, head.version, head.manifest, head.engine_settings),
    )
