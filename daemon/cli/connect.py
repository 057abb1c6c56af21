"""Find the daemon that a command talks to. This needs no write access to the home."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from ..client.daemon_address import find_daemon, find_home
from ..config.home import Home
from ..errors import DaemonError, Exit, HomeError
from ..runtime import home_holder

if TYPE_CHECKING:
    from ..client.client import Client
    from ..config.schema import Config

_ASKED_HOME: Final = "patchswarm.asked_home"


def config_of(home: Home) -> Config:
    """Return the home's configuration, or the defaults if this user may not read it. Raises HomeError."""
    from ..config.schema import Config

    home.check(write=False)
    if home.config.exists() and not os.access(home.config, os.R_OK):
        return Config.parse("", home)
    return Config.load(home)


def home_of(home: Home, socket: Path | None) -> Home:
    """Return the home whose daemon a command talks to, which may be that of `train`. Raises BadInputError."""
    return home if socket else Home(find_home(home.root))


def socket_of(home: Home, socket: Path | None) -> Path:
    """Return `socket`, or the home's socket if it is None. Raises HomeError."""
    if socket is None:
        home = home_of(home, socket)
        config_of(home)  # a command says what is wrong with its home, instead of trying the default socket
        if ctx := click.get_current_context(silent=True):
            ctx.meta[_ASKED_HOME] = home.root
    return Path(find_daemon(socket, home=home.root))


def cause_of(error: DaemonError, ctx: click.Context) -> DaemonError:
    """Return an error that says this head was replaced if that is why its daemon is gone, and otherwise `error`."""
    if error.exit is Exit.NOT_RUNNING and _ASKED_HOME in ctx.meta:
        from ..node.pki.term import ReplacedError, refuse_if_replaced

        try:
            with contextlib.suppress(HomeError):  # another user may not read the term
                refuse_if_replaced(ctx.meta[_ASKED_HOME])
        except ReplacedError as replaced:
            return replaced
    return error


def require_here(home: Home, socket: Path | None) -> None:
    """Raise ElsewhereError if a command would wait for a daemon that runs on another machine."""
    root = Path(find_daemon(socket)).parent if socket else home.root
    if home_holder.other_machine(root):
        from ..client.probe import ask

        path = Path(find_daemon(socket, home=home.root))
        if ask(path, "healthz"):  # a sandbox may have a kernel of its own, and still reach the socket
            home_holder.refuse_if_elsewhere(root)


def client_of(home: Home, socket: Path | None) -> Client:
    """Return a client for the daemon on `socket`, or on the home's socket. Raises HomeError."""
    from ..client.client import Client

    return Client(socket_of(home, socket))
