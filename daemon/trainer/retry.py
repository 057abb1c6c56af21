"""Publish a trainer's weights exactly once and durably, even if the head restarts or is replaced meanwhile."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Final, Literal, TypeVar

import msgspec

from ..client.client import Client
from ..ipc import messages
from ..ipc.errors import (
    BarrierTimeoutError,
    ConnectionLostError,
    InvalidRequestError,
    PublishBusyError,
    UnknownRouteError,
    UnknownStreamError,
    VersionNotRisingError,
)
from ..ipc.fleet import BarrierResult, unfit_hosts
from ..ipc.schemas import PublishResult, StreamState, StreamStatus, VersionInfo, position
from .outage import TRANSIENT, Outage, Patience
from .transport.channel import Channel, NoChannelError

COPY_S: Final = 600.0
"""The longest wait for a version to reach a second machine, without outages."""
_LOST_S: Final = 10.0
"""After an outage, a version counts as lost if there is no sign of it, or of its transfer, for this long."""
_QUIET_S: Final = 30.0
"""A wait for a copy is logged if it takes longer than this."""
_POLL_S: Final = 0.5
_REPEATED: Final = "after an outage of the head, this repeats the weights of version "

T = TypeVar("T")

_log: Final = logging.getLogger("patchswarm")


def retrying(call: Callable[[], T], retry_s: float) -> T:
    """Return `call()`, repeating it for up to `retry_s` after its first transient failure."""
    return Outage("the daemon", retry_s).retry(call, lambda error: isinstance(error, TRANSIENT))


def publish_once(
    client: Client, stream: str, label: str, publish: Callable[[int | None], PublishResult], retry_s: float
) -> PublishResult:
    """Run `Attempts.publish` for a caller that has published nothing yet."""
    return Attempts(Patience(client, retry_s), stream, None).publish(label, publish)


def first_number(result: PublishResult) -> int:
    """Return the first number that a publish gave its weights. A host may yet serve a version that seemed lost.

    The number is read from the warnings, because ranks of different releases exchange results, which therefore cannot
    gain a field.
    """
    earlier = (int(each.removeprefix(_REPEATED)) for each in result.warnings if each.startswith(_REPEATED))
    return min(earlier, default=result.version)


def repeating(version: int) -> str:
    """Return the warning that a publish repeats the weights of `version`. `first_number` parses it."""
    return f"{_REPEATED}{version}"


class Attempts:
    """The attempts at one publish. `last` is the trainer's previous version, which a restored head may not know."""

    def __init__(self, patience: Patience, stream: str, last: PublishResult | None) -> None:
        self.warnings: list[str] = []
        self._patience = patience
        self._client = patience.client
        self._stream = stream
        self._failures = patience.failures
        self._used = (last.epoch, last.version) if last else None
        self._taken = 0
        """The highest version number that the head has refused.

        A head skips numbers that its predecessor may have signed.
        """
        self._doubt: tuple[int, int] | None = None
        """The latest version before an attempt that got no answer."""
        self._seen: tuple[object, int | None] = None, None
        """The head's `progress` and `awaited_bytes` at the last poll."""

    def publish(self, label: str, send: Callable[[int | None], PublishResult], *, base: bool = False) -> PublishResult:
        """Call `send(version)` until it has made a version that is not lost. None asks for the next version number.

        The daemon may commit and die before it answers, so a new version with this label counts as success after a lost
        connection. A repeat names its version, and therefore fails if the first attempt commits in the meantime.
        """

        def attempt() -> PublishResult:
            versions = _versions(self._client, self._stream)
            for each in versions:
                if self._doubt and each.label == label and (each.epoch, each.version) > self._doubt:
                    return _recovered(each)
            try:
                return self._numbered(send, versions)
            except ConnectionLostError:
                self._doubt = self._doubt or max(_newest(versions), self._used or (0, 0))
                raise

        if self._patience.limit_s <= 0:
            return send(None)
        while True:
            result = self._patience.call(attempt)
            if base or not self.is_lost(result):
                return msgspec.structs.replace(result, warnings=[*result.warnings, *self.warnings])

    def numbered(self, send: Callable[[int | None], T]) -> T:
        """Call `send(version)` once, with a number that this trainer has not used. Raises PublishBusyError if taken."""
        if self._patience.limit_s <= 0 or self._used is None:
            return send(None)
        return self._numbered(send, _versions(self._client, self._stream))

    def _numbered(self, send: Callable[[int | None], T], versions: list[VersionInfo]) -> T:
        known = _newest(versions)
        newest = max(known, self._used or known)
        number = max(newest[1], self._taken) + 1 if self._doubt or newest > known else None
        try:
            return send(number)
        except VersionNotRisingError as error:
            self._taken = error.context.get("newest", 0)
            raise PublishBusyError(error.detail) from error

    def is_lost(self, result: PublishResult) -> bool:
        """Wait until a version no longer depends on the head. Return True if it was destroyed with the head first.

        The trainer can republish these weights only now. If it went on, it would wait for rollouts that no host can
        make.
        """
        patience, name = self._patience, f"version {result.version} of {self._stream}"
        if patience.limit_s <= 0:
            return False
        waited_s = missing_s = 0.0
        while waited_s < COPY_S:
            failures, began_s = patience.failures, time.monotonic()
            if (fate := patience.call(lambda: self._fate(result))) == "settled":
                return False
            if fate == "missing" and failures == patience.failures and missing_s >= _LOST_S:
                _log.warning("%s was lost with the head: publishing again", name)
                self.warnings.append(repeating(result.version))
                self._used, self._doubt, self._failures = (result.epoch, result.version), None, patience.failures
                return True
            time.sleep(max(0.0, began_s + _POLL_S - time.monotonic()))
            took_s = time.monotonic() - began_s if failures == patience.failures else _POLL_S
            missing_s = missing_s + took_s if fate == "missing" and failures == patience.failures else 0.0
            if waited_s < _QUIET_S <= waited_s + took_s:
                _log.warning("waiting up to %g s for %s to reach a host, so that it can outlive the head", COPY_S, name)
            waited_s += took_s
        _log.warning("%s has reached no host within %g s: going on without a copy", name, COPY_S)
        patience.overdue[self._stream, result.epoch] = result.version
        return False

    def _fate(self, result: PublishResult) -> Literal["settled", "spreading", "arriving", "missing"]:
        """Classify a published version. It is "settled" once it would survive the head, or if waiting cannot help.

        After an outage it may be "missing" on this node, or "arriving" if it has come closer since the last call.
        """
        had_outage, version, is_arriving = self._patience.failures != self._failures, result.version, False
        try:
            status = self._client.status(self._stream)
        except UnknownStreamError:
            status = None
        if status and not status.publisher:
            if (kept := self._kept_here(result)).is_kept:
                return "settled"
            is_missing, is_arriving = had_outage, kept.is_arriving
        elif not self._patience.awaits_copy:
            return "settled"
        elif status and status.durability:
            if (status.durability.after_one_loss or 0) >= version:
                return "settled"
            is_missing = had_outage and (status.durability.available or 0) < version
            is_arriving = is_missing and self._head_advances(status, status.durability.awaited_bytes, version)
        else:
            is_missing = had_outage and not (status and status.head)
        if is_missing:
            self._patience.require_caught_up()
        try:
            self._await_host(version, 0)
        except UnknownRouteError:  # a daemon of the first release has no barrier
            return "settled"
        except BarrierTimeoutError as error:
            hosts = (barrier := msgspec.convert(error.context, BarrierResult)).stragglers
            if not any((each.serving or 0) >= version for each in hosts):  # a delta can precede the commit
                if is_missing:
                    return "arriving" if is_arriving else "missing"
                healthy = (max(each.committed or 0, each.serving or 0) for each in hosts if not each.problem)
                if max(healthy, default=-1) >= self._patience.overdue.get((self._stream, result.epoch), 0):
                    return "settled" if self._reaches_a_host(version) else "spreading"
                if stuck := next(iter(unfit_hosts(barrier).values()), ""):
                    _log.warning("going on without a copy of version %d, because %s reports a problem", version, stuck)
        return "settled"

    def _head_advances(self, status: StreamStatus, awaited_bytes: int | None, version: int) -> bool:
        """Return whether the head is committing a version, or has verified or downloaded more of the data for it."""
        before, self._seen = self._seen, (position(progress := status.progress), awaited_bytes)
        if status.state is StreamState.PUBLISHING and status.current and status.current.version >= version:
            return True
        is_verifying = progress is not None and progress.stage == "verify" and progress.version >= version
        is_offered = awaited_bytes is not None and status.head is not None and status.head.version >= version
        return (is_verifying or is_offered) and self._seen != before

    def _reaches_a_host(self, version: int) -> bool:
        try:
            self._await_host(version, _POLL_S)
        except BarrierTimeoutError:
            return False
        return True

    def _await_host(self, version: int, timeout_s: float) -> None:
        """Wait until a host has committed a version. Another format does not count. Raises BarrierTimeoutError."""
        wait = partial(self._client.wait_fleet, self._stream, version, hosts=1, until="committed", timeout_s=timeout_s)
        try:
            wait(alone=True)
        except InvalidRequestError:  # a daemon up to 0.5.0 knows no formats
            wait()

    def _kept_here(self, result: PublishResult) -> messages.Kept:
        """Ask a node with a publish token whether it keeps the version.

        A node that cannot tell counts as keeping it.
        """
        try:
            with Channel(self._client.socket, self._stream, COPY_S, job=messages.NO_JOB) as channel:
                ask = messages.Keep(bytes.fromhex(result.manifest), _POLL_S)
                return channel.call(ask, messages.Kept) if channel.welcome.can_keep else messages.Kept(is_kept=True)
        except NoChannelError:
            if self._patience.answers():
                return messages.Kept(is_kept=True)
            raise


def _newest(versions: list[VersionInfo]) -> tuple[int, int]:
    return max(((each.epoch, each.version) for each in versions), default=(0, 0))


def _versions(client: Client, stream: str) -> list[VersionInfo]:
    try:
        return client.versions(stream)
    except UnknownStreamError:
        return []


def _recovered(info: VersionInfo) -> PublishResult:
    return PublishResult(
        stream=info.stream,
        epoch=info.epoch,
        version=info.version,
        label=info.label,
        manifest=info.manifest,
        changed_fraction=0.0,
        changed_elements=0,
        full_bytes=info.size_bytes,
        patch_bytes=0,
        ratio=0.0,
        chunks=0,
        seconds={},
        engine_settings=info.engine_settings,
        warnings=[f"the connection broke after version {info.version} was committed: its patch statistics are unknown"],
    )
