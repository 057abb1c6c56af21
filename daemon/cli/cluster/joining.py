"""Make a home a valid member before `serve`, `route` or `train` starts its daemon."""

from __future__ import annotations

import datetime as dt
import os
import sys
import time
from collections.abc import Callable
from typing import Final

import structlog

from ....protocol.errors import ProtocolError
from ....protocol.gossip.membership import verify_membership
from ....protocol.ids import digest
from ....protocol.wire.enrollment import decode_token
from ...config.home import Home
from ...errors import BadInputError, HomeError, InUseError, RefusedError, UnreachableError
from ...pki.identity import Identity
from ...pki.known_peers import give_addresses
from ...runtime.home_holder import ElsewhereError

_log: Final = structlog.get_logger(__name__)

_LOCKED_S: Final = 120.0
"""How long another command may take to join with the same home."""
_MARGIN: Final = dt.timedelta(minutes=10)
"""A certificate with less time left may end before the daemon has renewed it."""


def make_home(home: Home, enroll: Callable[[], object], wait_s: float = 0.0) -> bool:
    """Make a home with `enroll`. Returns False if another command has made it meanwhile.

    An issuer that cannot be reached is tried again for `wait_s`.
    """
    return _repeat(enroll, home.is_initialised, wait_s, _LOCKED_S)


def refresh(home: Home, token: str | None, addresses: tuple[str, ...], wait_s: float = 0.0) -> bool:
    """Give a joined home the `addresses` of its head, and a new certificate if it needs one. Returns whether it did.

    Raises RefusedError for a token of another cluster, and DaemonError if the rejoin fails.
    """
    if not os.access(home.keys, os.R_OK | os.W_OK):
        if addresses:
            _log.warning("ignoring --address", remedy=f"run as the owner of {home.root}")
        return False
    if token == "-":  # noqa: S105 -- standard input, which may never end, so it is read only if it is needed
        token = sys.stdin.read(65536) if is_expiring(home) else None
    try:
        if token and decode_token(token).authority != digest(Identity.load(home).ca_der):
            remedy = "choose another --home, or run 'patchswarm leave' first"
            raise RefusedError(f"{home.root} belongs to another cluster than the token", remedy=remedy)
    except ProtocolError as error:
        if is_expiring(home):  # otherwise the token is not needed any more
            raise BadInputError(str(error)) from None
    give_addresses(home.keys, addresses)
    if not token:
        return False
    try:
        return _repeat(lambda: _rejoin(home, token), lambda: not is_expiring(home), wait_s, _LOCKED_S / 8)
    except (RefusedError, UnreachableError, InUseError):
        if is_expiring(home, dt.timedelta(0)):
            raise
        return False  # the daemon may still renew it


def is_expiring(home: Home, margin: dt.timedelta = _MARGIN) -> bool:
    """Return whether the certificate or the membership ends within `margin`, and the home cannot issue its own."""
    own, soon = Identity.load(home), dt.datetime.now(dt.UTC) + margin
    if own.issuing is not None and own.issuing.not_after > soon:
        return False
    return own.not_after <= soon or verify_membership(own.membership, own.ca_public_key).not_after <= soon.timestamp()


def _rejoin(home: Home, token: str) -> None:
    import uvloop

    from ...config.schema import Config
    from ...mirror.head_address import AddressReader
    from ...pki.enrollment import rejoin
    from ...runtime.signals import with_deferred_signals

    url = Config.load(home).mirror.url
    uvloop.run(with_deferred_signals(rejoin(decode_token(token), home, AddressReader(lambda: url))))


def _repeat(attempt: Callable[[], object], is_done: Callable[[], bool], wait_s: float, locked_s: float) -> bool:
    began_s, said = time.monotonic(), ""
    while not is_done():
        try:
            attempt()
        except ElsewhereError:
            raise
        except (InUseError, HomeError) as error:
            if not (is_done() or (isinstance(error, InUseError) and time.monotonic() < began_s + locked_s)):
                raise
            time.sleep(0.2)
        except UnreachableError as error:
            if time.monotonic() >= began_s + wait_s:
                raise
            if said != (said := str(error)):
                _log.warning("waiting for the head", reason=said, limit_s=wait_s)
            time.sleep(1)
        else:
            return True
    return False
