"""Keep the term that orders the homes of one head, which all have the same keys.

The home that `init` made has term 0. A restored one takes the Unix time of its first start, in microseconds, so that it
outranks the earlier homes even if the mirror has lost their terms. Clocks may be wrong, so during its takeover it
raises its term above any larger one that must have begun before its start. Any other larger term replaces a head
permanently. Clocks decide only which head continues. The claims in the mirror keep version numbers unique whatever the
clocks say.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from ...config.home import TERM, write_private
from ...errors import HomeError, RefusedError, UnreachableError
from ...runtime.threads import finish

_log: Final = structlog.get_logger(__name__)

_MAX_RAISES: Final = 8  # ends the contest of two new homes that each take the other for a predecessor
_SPREAD_US: Final = 1000  # keeps two homes that start together from taking one term
_STARTED_S: Final[ContextVar[float]] = ContextVar("started_s")


class ReplacedError(RefusedError):
    """Another home of this head has taken over."""


class TermFile(msgspec.Struct, frozen=True):
    """What a home stores about its term. No backup holds it."""

    term: int = 0
    is_new: bool = False
    """Whether the restored home has yet to sign, write its term to the mirror or, without one, meet its fleet."""
    takes_over: bool = True
    """Whether the home replaces earlier heads. If not, it acts as a copy of the first home, as up to 0.4.0."""
    replaced_by: int = 0
    fenced_at: tuple[str, ...] = ()
    """The URLs of the mirrors whose head object may claim to cover all version numbers."""
    inherits_fence: bool = False
    """The head that this one has replaced was fenced."""


def begin_term(home: Path, *, takes_over: bool) -> None:
    """Have a restored home take a new term when it starts. With a fence, it takes over in any case."""
    write_private(home / TERM, msgspec.json.encode(TermFile(is_new=True, takes_over=takes_over)))


@contextlib.contextmanager
def starting(started_s: float | None = None) -> Iterator[float]:
    """Date any term that begins in this context from now, before the command has touched a disk.

    A replacement that hangs during its restore would otherwise wake up as the latest, and oust the next one.
    A command that hands over to another process passes on the time that this yields, as that one's `started_s`.
    """
    token = _STARTED_S.set(time.monotonic() if started_s is None else started_s)
    try:
        yield _STARTED_S.get()
    finally:
        _STARTED_S.reset(token)


def stored_term(home: Path) -> TermFile:
    """Read a home's file. Raises HomeError if it is damaged."""
    try:
        return msgspec.json.decode((home / TERM).read_bytes(), type=TermFile)
    except FileNotFoundError:
        return TermFile()
    except (OSError, msgspec.DecodeError) as error:
        raise HomeError(f"{home / TERM}: {error}", remedy="restore a backup into an empty home") from None


def refuse_if_replaced(home: Path) -> None:
    """Raise ReplacedError if a change to this home would reach nobody."""
    if stored_term(home).replaced_by:
        raise Term(home).error()


def began(term: int) -> str:
    """Return the time at which a term began, for messages."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(term // 10**6))


class Term:
    """A home's term. `changed` is called when `number` rises. Raises HomeError if its file is damaged."""

    def __init__(self, home: Path, changed: Callable[[], None] = lambda: None, *, is_fenced: bool = False) -> None:
        self._path = home / TERM
        self._changed: Callable[[], None] = lambda: None
        self.replaced = asyncio.Event()
        self.stored = self._wanted = self._saved = stored_term(home)
        self._due: asyncio.Event | None = None  # while `run` runs
        self._saving = asyncio.Lock()
        self._began_s: float | None = None  # on the monotonic clock, if this process began the term
        self._raises = 0
        if self.stored.replaced_by:
            self.replaced.set()
        elif self.stored.is_new and not self.stored.term:
            self._began_s = _STARTED_S.get(time.monotonic())
            began_unix_s = time.time() - (time.monotonic() - self._began_s)
            self.store(term=_after(int(began_unix_s * 1e6)), takes_over=self.stored.takes_over or is_fenced)
        self._changed = changed

    @property
    def number(self) -> int:
        """The term that this home shows to its peers and the mirror."""
        return self.stored.term if self.stored.takes_over else 0

    def see(self, term: int) -> None:
        """React to the term of another home of this head."""
        if not term or self.replaced.is_set():
            return
        if term <= self._wanted.term:
            self.take_over()
        elif self.stored.is_new and self._raises < _MAX_RAISES and self._is_predecessor(term):
            self._raises += 1
            self.store(term=_after(term), takes_over=True)
        else:
            self.replaced.set()
            self.store(replaced_by=term)

    def _is_predecessor(self, term: int) -> bool:
        """Whether a larger term began before this home's. The clock may have been set since."""
        age_s = time.time() - (term - _SPREAD_US) / 1e6
        if self._began_s is None:
            return age_s < 0
        return age_s < 0 or time.monotonic() - self._began_s < age_s

    def take_over(self) -> None:
        """Stop acting as a copy of the first home."""
        self.store(takes_over=True)

    def require(self) -> None:
        """Raise UnreachableError if this head is replaced, so that the caller tries again and finds the new one."""
        if self.replaced.is_set():
            raise UnreachableError("this head was replaced, and is stopping", remedy="use the new head")

    def error(self) -> ReplacedError:
        """Return the error with which a replaced head ends."""
        return ReplacedError(
            f"this head was replaced by one that started from its backup at {began(self.stored.replaced_by)}",
            remedy=f"its data stays in {self._path.parent}; to move the head back, restore a backup into an empty home",
        )

    def store(self, **changes: Any) -> None:
        """Change fields of `stored`. They hold for this process even if the disk is full.

        While `run` runs, the file is written in a thread, and `number` rises only afterwards: if peers knew a term that
        the file lacks, this head would mistake it for a successor's after a restart.
        """
        self._wanted = msgspec.structs.replace(self._wanted, **changes)
        if self._due is not None:
            self._due.set()
        elif self._wanted != self._saved:
            self._write(self._wanted)
            self._saved = self._wanted
        self._show()

    async def save(self) -> None:
        """Wait until the file has all changes."""
        async with self._saving:
            while (wanted := self._wanted) != self._saved:
                await finish(asyncio.to_thread(self._write, wanted))
                self._saved = wanted
                self._show()

    async def run(self) -> None:
        """Write the changes until cancelled."""
        self._due = due = asyncio.Event()
        try:
            while True:
                await due.wait()
                due.clear()
                await self.save()
        finally:
            await finish(self.save())
            self._due = None

    def _show(self) -> None:
        before, saved = self.number, self._saved
        self.stored = msgspec.structs.replace(self._wanted, term=saved.term, takes_over=saved.takes_over)
        if self.number != before:
            self._changed()

    def _write(self, file: TermFile) -> None:
        try:
            write_private(self._path, msgspec.json.encode(file))
        except (OSError, HomeError) as error:
            _log.error("cannot store this head's term", reason=str(error))


def _after(term: int) -> int:
    return term + 1 + secrets.randbelow(_SPREAD_US)
