"""Persist a watcher's progress, so that a restart neither repeats nor misses a folder.

The intent to publish is recorded first, with the latest version at that time. After a crash, a newer version with the
folder's label shows that the publish succeeded. The state may be lost, or restored from a backup, so the watcher also
compares it with the stream before every publish.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, Literal

import msgspec

from ....storage import lookup
from ...config.home import write_private
from ...errors import HomeError, InUseError
from ...runtime.file_lock import alone

FORMAT: Final = 1
_GONE_KEPT: Final = 256


class Done(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome for a folder, and its files at that time."""

    stamp: str
    outcome: Literal["published", "skipped", "refused"]
    version: int | None = None
    why: str = ""
    files: dict[str, tuple[int, int]] = {}
    """Size and modification time by relative path. Empty in entries of the first release."""
    sample: str = ""
    marker_ns: int = 0
    written_ns: int = 0
    gone: bool = False
    """Whether the folder has disappeared. Its entry is kept in case it returns, as after a remount."""
    epoch: int = 0
    """The epoch of `version`; 0 in entries of older releases."""

    def precedes(self, epoch: int, version: int) -> bool:
        """Return whether a version of the stream is newer than the one that this folder became."""
        return (self.epoch or epoch, self.version or 0) < (epoch, version)


class Intent(msgspec.Struct, frozen=True, kw_only=True):
    """A publish that was begun, and the newest (epoch, version) before it."""

    name: str
    stamp: str
    label: str
    after: tuple[int, int]


class _State(msgspec.Struct, frozen=True, kw_only=True):
    format: int
    stream: str
    directory: str
    done: dict[str, Done] = {}
    intent: Intent | None = None
    latest: str | None = None
    overtaken: dict[str, str] = {}


class WatcherState:
    """The state of one watched directory and stream."""

    def __init__(self, path: Path, state: _State) -> None:
        self._path = path
        self._state = state
        self.opened_mtime_ns = found.st_mtime_ns if (found := lookup.status(path)) else 0
        """When the previous process last wrote the state."""

    @property
    def history(self) -> Mapping[str, Done]:
        """The outcome of each folder, by name."""
        return self._state.done

    @property
    def latest(self) -> str | None:
        """The folder that was published last."""
        return self._state.latest if self._state.latest in self.history else None

    @property
    def last_published(self) -> Done | None:
        """The outcome of the folder that became the newest version."""
        published = (done for done in self.history.values() if done.outcome == "published")
        return max(published, key=lambda done: (done.epoch, done.version or 0), default=None)

    def overtaken_by(self, name: str) -> str | None:
        """Return the later folder that was published while this one was unfinished, if any."""
        later = self._state.overtaken.get(name)
        return later if later == self.latest else None

    def overtake(self, unfinished: Iterable[str], later: str) -> None:
        """Record the earlier folders that were still unfinished when `later` was published. `finish` saves it."""
        self._state = msgspec.structs.replace(self._state, overtaken=dict.fromkeys(unfinished, later))

    def amend(self, entries: Mapping[str, Done]) -> None:
        """Replace entries without ending a publish."""
        if entries:
            self._save(done={**self.history, **entries})

    @property
    def intent(self) -> Intent | None:
        """The publish that was begun and has no recorded outcome, if any."""
        return self._state.intent

    def done(self, name: str, stamp: str) -> Done | None:
        """Return a folder's recorded outcome, or None if it has none or its stamp has changed."""
        found = self._state.done.get(name)
        return found if found is not None and found.stamp == stamp else None

    def begin(self, intent: Intent) -> None:
        """Record that a folder is about to be published."""
        self._save(intent=intent)

    def finish(self, name: str, done: Done) -> None:
        """Record a folder's outcome."""
        others = {other: each for other, each in self.history.items() if other != name}
        intent = None if self.intent is None or self.intent.name == name else self.intent
        self._save(
            done={**others, name: done},
            intent=intent,
            overtaken={other: later for other, later in self._state.overtaken.items() if other != name},
            latest=name if done.outcome == "published" else self.latest,
        )

    def clear(self) -> None:
        """Forget every folder, so that all are published again."""
        self._save(done={}, intent=None, latest=None, overtaken={})

    def keep(self, names: set[str]) -> None:
        """Mark all folders except the given ones as gone, and forget the oldest of them."""
        gone = [name for name in self.history if name not in names]
        forgotten = set(gone[:-_GONE_KEPT])
        kept = {
            name: done if name in names else msgspec.structs.replace(done, gone=True)
            for name, done in self.history.items()
            if name not in forgotten
        }
        if kept != self.history:
            self._save(done=kept)

    def _save(self, **changes: object) -> None:
        self._state = msgspec.structs.replace(self._state, **changes)
        write_private(self._path, msgspec.json.format(msgspec.json.encode(self._state)) + b"\n")


@contextlib.contextmanager
def open_record(folder: Path, stream: str, directory: Path) -> Iterator[WatcherState]:
    """Open the saved state of `directory` and `stream` in `folder`. Raises InUseError if another watcher has it."""
    key = hashlib.sha256(os.fsencode(directory)).hexdigest()[:16]
    path = folder / f"{stream}-{key}.json"

    def unusable(error: OSError) -> HomeError:
        return HomeError(f"{folder}: cannot keep the watcher's state here: {error.strerror}; pass another --state")

    def taken(_: int) -> InUseError:
        return InUseError(f"{directory} is watched for {stream!r} already: stop the other watcher first")

    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise unusable(error) from None
    with alone(path.with_suffix(".lock"), unusable=unusable, taken=taken):
        yield WatcherState(path, _read(path, stream, directory))


def _read(path: Path, stream: str, directory: Path) -> _State:
    fresh = _State(format=FORMAT, stream=stream, directory=os.fsencode(directory).decode(errors="replace"))
    try:
        state = msgspec.json.decode(path.read_bytes(), type=_State)
    except FileNotFoundError:
        return fresh
    except (OSError, msgspec.DecodeError) as error:
        raise HomeError(
            f"{path} cannot be read ({error}): remove it, and finished folders are published again"
        ) from None
    if state.format != FORMAT:
        raise HomeError(
            f"{path} is of format {state.format}, this patchswarm writes {FORMAT}: use the one that wrote it"
        )
    return state
