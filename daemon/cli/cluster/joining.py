"""Make a home a valid member before `serve`, `route` or `train` starts its daemon."""

from __future__ import annotations

import datetime as dt
import os
import sys
import time
from collections.abc import Callable, Mapping
from typing import Final

import structlog

from ....protocol.errors import ProtocolError
from ....protocol.gossip.membership import verify_membership
from ....protocol.ids import digest
from ....protocol.wire.enrollment import Token, decode_token
from ...config import schema
from ...config.home import Home
from ...errors import BadInputError, HomeError, InUseError, RefusedError, UnreachableError
from ...node.pki.identity import Identity
from ...node.pki.issuers import invite_of
from ...node.pki.known_peers import give_addresses, given_addresses
from ...runtime.home_holder import ElsewhereError
from ...trainer.outage import HEAD_S, RETRY_S, outage_limit_s

_log: Final = structlog.get_logger(__name__)

_TOKEN_ADDRESSES: Final = 4
"""How many of a token's addresses are added. The head comes first, and other issuers must not displace --address."""
_LOCKED_S: Final = 120.0
"""How long another command may take to join with the same home."""
_MARGIN: Final = dt.timedelta(minutes=10)
"""A certificate with less time left than this may expire before the daemon has renewed it."""


def head_limit_s(home: Home) -> float:
    """Return how long joining waits for the head. A first attempt on a new node may have a wrong address."""
    has_run = home.is_initialised() or os.environ.get("SLURM_RESTART_COUNT", "0") != "0"
    return max(outage_limit_s(), HEAD_S) if has_run or os.environ.get(RETRY_S) else HEAD_S


def make_home(home: Home, enroll: Callable[[], object]) -> bool:
    """Make a home with `enroll`, once an issuer answers. Returns False if another command has made it meanwhile."""
    return _repeat(enroll, home.is_initialised, head_limit_s(home), _LOCKED_S)


def refresh(
    home: Home,
    token: str | None,
    addresses: tuple[str, ...],
    *,
    changes: Mapping[str, Mapping[str, object]] | None = None,
    waits: bool = True,
) -> bool:
    """Give a joined home the `addresses` of its head, the token's too, and `changes` to its configuration.

    Returns whether it also needed and got a new certificate. Raises RefusedError for a token of another cluster,
    InUseError if a daemon runs with the old configuration, and DaemonError if the rejoin fails.
    """
    if not os.access(home.keys, os.R_OK | os.W_OK):
        if addresses:
            _log.warning("ignoring --address", remedy=f"run as the owner of {home.root}")
        return False
    own = _own_token(home, token)
    if changes:  # before the rejoin, which may need a new proxy
        _change(home, changes)
    if own:
        known = (*schema.Config.load(home).node.seeds, *given_addresses(home.keys))
        addresses += tuple(each for each in own.addresses[:_TOKEN_ADDRESSES] if each not in known)
    give_addresses(home.keys, addresses)
    if own is None:
        return False
    wait_s = 0.0 if not waits else head_limit_s(home) if is_expiring(home, dt.timedelta(0)) else HEAD_S
    try:
        return _repeat(lambda: _rejoin(home, own), lambda: not is_expiring(home), wait_s, _LOCKED_S / 8)
    except (RefusedError, UnreachableError, InUseError):
        if is_expiring(home, dt.timedelta(0)):
            raise
        return False  # the daemon may still renew it


def adopt_right(home: Home, token: Token) -> None:
    """Rejoin with a publish token if the router joined with a different token.

    A router's right to control generation comes from the invite with which it joined.
    """

    def has_it() -> bool:
        return invite_of(Identity.load(home).membership) == token.invite

    try:
        _repeat(lambda: _rejoin(home, token), has_it, HEAD_S, _LOCKED_S / 8)
    except (RefusedError, UnreachableError, InUseError) as error:  # requests need no right
        _log.warning(
            "could not rejoin with the new token; control calls use the old token's rights until the next start",
            reason=str(error),
        )


def _own_token(home: Home, text: str | None) -> Token | None:
    if text == "-":  # standard input may never end, so it is read only if it is needed
        text = sys.stdin.read(65536) if is_expiring(home) else None
    try:
        token = decode_token(text) if text else None
    except ProtocolError as error:
        if is_expiring(home):
            raise BadInputError(str(error)) from None
        return None  # it is not needed any more
    if token and token.authority != digest(Identity.load(home).ca_der):
        remedy = "choose another --home, or run 'patchswarm leave' first"
        raise RefusedError(f"{home.root} belongs to another cluster than the token", remedy=remedy)
    return token


def _change(home: Home, changes: Mapping[str, Mapping[str, object]]) -> None:
    """Write `changes` to config.toml, tolerating other commands that make the same changes concurrently."""
    wanted = [(section, key, value) for section, values in changes.items() for key, value in values.items()]

    def write() -> None:
        with home.lock():
            schema.change(home, changes)

    def is_written() -> bool:
        config = schema.Config.load(home)
        return all(getattr(getattr(config, section), key) == value for section, key, value in wanted)

    if _repeat(write, is_written, 0.0, _LOCKED_S / 8):
        _log.info("reconfigured", changed=", ".join(f"{section}.{key}" for section, key, _ in wanted))


def is_expiring(home: Home, margin: dt.timedelta = _MARGIN) -> bool:
    """Return whether the certificate or the membership ends within `margin`, and the home cannot issue its own."""
    own, soon = Identity.load(home), dt.datetime.now(dt.UTC) + margin
    if own.issuing is not None and own.issuing.not_after > soon:
        return False
    return own.not_after <= soon or verify_membership(own.membership, own.ca_public_key).not_after <= soon.timestamp()


def _rejoin(home: Home, token: Token) -> None:
    import uvloop

    from ...node.mirror.head_address import AddressReader
    from ...node.pki.enrollment import rejoin
    from ...runtime.signals import with_deferred_signals

    url = schema.Config.load(home).mirror.url
    uvloop.run(with_deferred_signals(rejoin(token, home, AddressReader(lambda: url))))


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
