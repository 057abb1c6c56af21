"""Wait out an outage of the local daemon, the head or a router. All hooks and `Publisher` use this module."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import socket
import time
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Final, TypeVar

from ..client import fleet_log
from ..client.client import Client
from ..config.units import parse_duration_s
from ..errors import BadInputError
from ..ipc.errors import (
    BarrierTimeoutError,
    ConnectionLostError,
    InvalidRequestError,
    LeaseGoneError,
    LocalError,
    NotRunningError,
    PublishBusyError,
    UnavailableError,
    UnknownLeaseError,
    UnknownRouteError,
    UnknownStreamError,
    VersionNotReadyError,
)
from ..ipc.fleet import BarrierResult, Until
from ..ipc.job import retrying_for
from ..ipc.schemas import VersionInfo
from ..runtime import home_holder
from ..runtime.progress import note_progress
from ..runtime.socket_path import connect_unix

T = TypeVar("T")

RETRY_S: Final = "PATCHSWARM_RETRY_S"
TRANSIENT: Final = (NotRunningError, ConnectionLostError, UnavailableError, PublishBusyError)
PAUSE_S: Final = 0.5
HEAD_S: Final = 60.0
"""How long the head may take to answer, which is enough for it to restart."""
_HOOK_RETRY_S: Final = 1800.0
_REMIND_S: Final = 60.0
_POLL_S: Final = 10.0

_OVERDUE: Final[dict[str, dict[tuple[str, int], int]]] = {}
_REACHED: Final[set[str]] = set()
"""The addresses at which a daemon has answered this process. A program may make a new `Publisher` at each step."""
_log: Final = logging.getLogger("patchswarm")


def seconds_in(variable: str, default_s: float) -> float:
    """Return the duration in an environment variable, such as "90" or "2h". Raises BadInputError."""
    text = os.environ.get(variable) or str(default_s)
    with contextlib.suppress(ValueError):
        if float(text) >= 0:
            return float(text)
    try:
        return parse_duration_s(text)
    except ValueError as error:
        raise BadInputError(f"{variable}: {error}", remedy="correct the variable") from None


def outage_limit_s() -> float:
    """Return how long a hook waits out an outage: $PATCHSWARM_RETRY_S, or 30 minutes. Raises BadInputError."""
    return seconds_in(RETRY_S, _HOOK_RETRY_S)


class Outage:
    """Times and logs the wait for `awaited`, from the first failure until `end`. Concurrent calls may share it."""

    def __init__(self, awaited: str, limit_s: float) -> None:
        self.limit_s = limit_s
        self._awaited = awaited
        self._began_s: float | None = None
        self._logged_s = -math.inf

    def allows_retry(self, failure: object) -> bool:
        """Note a failure, and return whether the limit leaves time for another attempt."""
        now_s = time.monotonic()
        began_s = self._began_s = now_s if self._began_s is None else self._began_s
        if (left_s := began_s - now_s + self.limit_s) <= 0:
            if self.limit_s > 0 and self._logged_s < math.inf:
                self._logged_s = math.inf
                _log.error("gave up waiting for %s after %g s (see %s)", self._awaited, self.limit_s, RETRY_S)
            return False
        if now_s >= self._logged_s + _REMIND_S:
            self._logged_s = now_s
            _log.warning("waiting up to %.0f s for %s: %s", left_s, self._awaited, failure)
        return True

    def end(self) -> None:
        """Note a success."""
        began_s, self._began_s, self._logged_s = self._began_s, None, -math.inf
        if began_s is not None:
            _log.warning("%s is back after %.0f s", self._awaited, time.monotonic() - began_s)

    def retry(self, call: Callable[[], T], is_transient: Callable[[Exception], bool]) -> T:
        """Return `call()`, repeating it after transient errors. At the limit, raise the last one."""
        while True:
            note_progress()  # the wait has a limit of its own
            try:
                result = call()
            except Exception as error:
                if not (is_transient(error) and self.allows_retry(error)):
                    raise
            else:
                self.end()
                return result
            time.sleep(PAUSE_S)


class Patience:
    """How a trainer waits for its daemon, and through that for the head.

    A `retry_s` of None means $PATCHSWARM_RETRY_S, or else 0. Only an explicit value also waits for a daemon's first
    start.

    Attributes:
        awaits_copy: Whether a publish on the head lasts until another machine has the version.
        failures: How many calls have failed in an outage.
    """

    def __init__(self, client: Client, retry_s: float | None = None) -> None:
        self.client = client
        self.is_given = retry_s is not None
        self.limit_s = seconds_in(RETRY_S, 0.0) if retry_s is None else retry_s
        self.awaits_copy = False
        self.failures = 0

    @property
    def overdue(self) -> dict[tuple[str, int], int]:
        """By stream and epoch, the last version that no host copied in time. Hosts that lack it are not waited for.

        The process shares it, because some hooks make a publisher for each step.
        """
        return _OVERDUE.setdefault(self._address, {})

    def use_hook_default(self) -> None:
        """Wait for `outage_limit_s` unless `retry_s` was given, and note whether a daemon listens now."""
        if not self.is_given:
            self.limit_s = self.limit_s or outage_limit_s()
            if self.client.socket:  # a request would hold up a hook's constructor while the daemon is busy
                with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
                    probe.settimeout(PAUSE_S)
                    connect_unix(probe, self.client.socket)
                    _REACHED.add(self._address)
            elif self._address not in _REACHED:
                self.answers()

    def outage(self) -> Outage:
        """Return the timer for one call."""
        return Outage("the daemon or the head", self.limit_s)

    def answers(self) -> bool:
        """Return whether the daemon answers now."""
        with contextlib.suppress(LocalError):
            self.client.node()
            _REACHED.add(self._address)
            return True
        return False

    def expects_daemon(self) -> bool:
        """Return whether a daemon has answered at this address before, or has recently run in this socket's home."""
        if self._address in _REACHED:
            return True
        home = self.client.socket.parent if self.client.socket else None
        with contextlib.suppress(OSError):
            if home and (home / "catalog.sqlite").exists() and home_holder.other_machine(home) in {"", os.uname()[1]}:
                holder = home_holder.read(home)  # an orderly stop deletes it, which dates the folder
                return time.time() - (holder.touched_s if holder else home.stat().st_mtime) < self.limit_s
        return False

    def call(self, ask: Callable[[], T]) -> T:
        """Return the result of a call to the daemon that may be repeated. At the limit, raise its last error."""

        def attempt() -> T:
            try:
                with retrying_for(self.limit_s):
                    return ask()
            except UnknownStreamError:
                self.require_caught_up()
                raise

        def is_transient(error: Exception) -> bool:
            if not isinstance(error, TRANSIENT):
                return False
            self.failures += 1
            return self.is_given or not isinstance(error, NotRunningError) or self.expects_daemon()

        if self.limit_s <= 0:
            return ask()
        if self._address not in _REACHED:
            self.answers()
        result = self.outage().retry(attempt, is_transient)
        if self._address not in _REACHED:
            self.answers()
        return result

    def read(self, use: Callable[[], T]) -> T:
        """Like `call`, for a function that leases a version. A restart ends the lease, and may delay the next one."""

        def attempt() -> T:
            try:
                return use()
            except (LeaseGoneError, UnknownLeaseError, VersionNotReadyError) as error:
                if self.limit_s <= 0 or (isinstance(error, VersionNotReadyError) and self.failures == before):
                    raise
                raise UnavailableError(error.detail) from error

        before = self.failures
        return self.call(attempt)

    def require_caught_up(self) -> None:
        """Raise UnavailableError if a restored head is still catching up, and this trainer waits out outages."""
        with contextlib.suppress(UnknownRouteError):  # an earlier release does not say
            if self.limit_s > 0 and self.client.cluster_streams().catching_up:
                raise UnavailableError(
                    "the head was restored from a backup, and has not learned the latest version yet",
                    remedy="see 'patchswarm status'",
                )

    def wait(self, stream: str, at_least: int, timeout_s: float, epoch: int | None = None) -> VersionInfo | None:
        """Call `Client.wait`. An outage does not count towards the timeout."""
        polls = (
            partial(self.client.wait, stream, at_least, poll_s, epoch=epoch) for poll_s in _polls(timeout_s, _POLL_S)
        )
        return next(filter(None, map(self.call, polls)), None)

    def wait_fleet(
        self,
        stream: str,
        version: int | None,
        hosts: int | str,
        until: Until,
        timeout_s: float | None,
        between_polls: Callable[[BarrierTimeoutError], None] = lambda _: None,
    ) -> BarrierResult:
        """Call `Client.wait_fleet`. An outage does not count towards the timeout."""

        def poll(version: int | None, timeout_s: float | None) -> BarrierResult:
            wait = partial(self.client.wait_fleet, stream, version, until=until, timeout_s=timeout_s)
            try:
                return wait(hosts=hosts)
            except InvalidRequestError as error:
                if str(hosts).strip().lower() != "most" or "not a number of hosts" not in str(error):
                    raise
            _warn_of_old_quorum()
            return wait(hosts="90%")

        if version is None:
            self.call(self.require_caught_up)
        timeout = None
        for poll_s in _polls(timeout_s, fleet_log.POLL_S):
            if timeout:
                between_polls(timeout)
            try:
                return self.call(partial(poll, version, timeout_s=poll_s))
            except BarrierTimeoutError as error:
                timeout, version = error, error.context.get("version", version)
        assert timeout is not None
        raise timeout

    @property
    def _address(self) -> str:
        return str(self.client._address)  # noqa: SLF001


@cache
def _warn_of_old_quorum() -> None:
    _log.warning("waiting for 90% of the hosts, because the daemon is too old for hosts='most'; upgrade it")


def _polls(timeout_s: float | None, poll_s: float) -> Iterator[float]:
    """Split a timeout into polls. A poll that an outage interrupts starts again."""
    left_s = math.inf if timeout_s is None else timeout_s
    while left_s > poll_s:
        yield poll_s
        left_s -= poll_s
    yield left_s
