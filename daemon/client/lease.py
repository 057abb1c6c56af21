"""Hold a lease on a version's directory and renew it in the background."""

from __future__ import annotations

import select
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self, TypeVar

from ..errors import BadInputError
from ..ipc.errors import LeaseGoneError, LocalError, UnknownLeaseError, UnknownRouteError
from ..ipc.schemas import LeaseInfo
from . import calls
from .calls import ApiCall
from .connection import DaemonAddress

RENEWALS_PER_TTL: Final = 3
"""How many times a lease is renewed per TTL, so that a failed renewal can be retried before it expires."""
REATTACH_S: Final = 0.2

T = TypeVar("T")


class Hold:
    """The client's state of a lease: the daemon's latest response, and whether the lease is lost."""

    def __init__(self) -> None:
        self._info: LeaseInfo | None = None
        self._lost: LocalError | None = None
        self._good_until_s = 0.0

    @property
    def info(self) -> LeaseInfo:
        """The daemon's latest description of the lease."""
        if self._info is None:
            raise BadInputError("the lease has not been taken: use it in a 'with' or 'async with' statement")
        return self._info

    @property
    def path(self) -> Path:
        """The checkpoint's directory. Do not write to it, and keep no mapping of its files after leaving."""
        return Path(self.info.path)

    @property
    def version(self) -> int:
        """The version held."""
        return self.info.version

    @property
    def proven(self) -> bool:
        """Whether the whole digest table has confirmed the slot; may become true while the lease is held."""
        return self.info.proven

    def _took(self, info: LeaseInfo, asked_s: float, ttl_s: float) -> None:
        """Record a grant or renewal that was requested at the monotonic time `asked_s`."""
        self._info = info
        self._good_until_s = asked_s + ttl_s

    def _is_lost(self, error: LocalError) -> bool:
        """Record a failed renewal, and return whether the lease is lost. An outage loses it only once it expires."""
        if isinstance(error, LeaseGoneError | UnknownLeaseError) or time.monotonic() >= self._good_until_s:
            self._lost = error
        return self._lost is not None

    def check(self) -> None:
        """Raise the error of the failed renewal, such as LeaseGoneError or UnknownLeaseError, if the lease is lost."""
        if self._lost is not None:
            raise self._lost


class Lease(Hold):
    """A hold on one version's directory, from entering the context to leaving it.

    Leaving raises LeaseGoneError (or UnknownLeaseError after a restart of the daemon) when the hold was lost on the
    way: the slot may have been withdrawn, so what was read from it must not be used. When the daemon cannot be asked,
    leaving raises NotRunningError. An exception that is already under way is not replaced.
    """

    def __init__(
        self,
        address: DaemonAddress,
        stream: str,
        version: int | None,
        ttl_s: float,
        timeout_s: float,
        group: Sequence[str] = (),
        *,
        attached: bool = False,
    ) -> None:
        super().__init__()
        self._address = address
        self._wanted = calls.lease(stream, version, ttl_s, group)
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._leave = threading.Event()
        self._renewer = threading.Thread(target=self._renew_until_left, name="patchswarm-lease", daemon=True)
        self._left = threading.Event()
        self._attached = attached

    def __enter__(self) -> Self:
        info = self._ask(self._wanted)
        self._took(info, time.monotonic(), self._ttl_s)  # its time does not run during a rebuild
        self._renewer.start()
        if self._attached:
            threading.Thread(target=self._attach_until_left, name="patchswarm-attach", daemon=True).start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._leave.set()
        self._renewer.join()
        try:
            self.check()
            self._ask(calls.release(self.info))
        except LocalError:
            if error is None:
                raise
        finally:
            self._left.set()

    def _attach_until_left(self) -> None:
        ask = calls.attach(self.info, self._ttl_s)
        while not self._left.is_set():
            try:
                with self._address.exchange(ask.method, ask.path, body=ask.body, timeout_s=self._timeout_s) as response:
                    closed = select.poll()
                    closed.register(response, select.POLLIN)
                    while not (self._left.wait(REATTACH_S) or closed.poll(0)):
                        pass
            except (LeaseGoneError, UnknownLeaseError, UnknownRouteError):  # the last: an earlier release
                return
            except LocalError:
                self._left.wait(REATTACH_S)

    def _renew_until_left(self) -> None:
        while not self._leave.wait(self._ttl_s / RENEWALS_PER_TTL):
            asked_s = time.monotonic()
            try:
                self._took(self._ask(calls.renew(self.info, self._ttl_s)), asked_s, self._ttl_s)
            except LocalError as error:
                if self._is_lost(error):
                    return

    def _ask(self, ask: ApiCall[T]) -> T:
        return ask.ask(self._address, self._timeout_s)
