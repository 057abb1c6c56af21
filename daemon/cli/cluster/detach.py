"""Start a daemon that outlives its terminal, for `patchswarm daemon --detach`."""

from __future__ import annotations

import itertools
import os
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import click

from ...client import probe
from ...config.home import LOG, Home
from ...config.schema import Config
from ...errors import Exit
from ...runtime.peer_credentials import peer_credentials
from ...runtime.socket_path import connect_unix
from ..options import ENVIRONMENT_PREFIX

_POLL_S: Final = 0.1
_QUIET_POLLS: Final = 100


def start(home: Home, bases: Mapping[str, Path], started_s: float) -> None:
    """Start the home's daemon in a session of its own, and return once it answers.

    `started_s` is this command's start on the monotonic clock, from which a restored head dates its term.
    If the daemon ends first, print what it logged and exit with its code. Raises DaemonError for an unusable home.
    """
    home.check()
    address, path = Config.load(home).local.socket, home.root / LOG
    line = [sys.executable, "-P", "-m", "patchswarm.daemon", "daemon", "--home", str(home.root)]
    line += [f"--started-s={started_s}", *(f"--base={stream}={folder}" for stream, folder in bases.items())]
    own = f"{ENVIRONMENT_PREFIX}_DAEMON_"  # these variables are this command's options, which may include --detach
    environment = {name: value for name, value in os.environ.items() if not name.startswith(own)}
    with open(path, "ab", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW, 0o600)) as log:
        earlier_bytes = log.tell()
        child = subprocess.Popen(  # noqa: S603
            line, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
    try:
        for polls in itertools.count(1):
            if (code := child.poll()) is not None or _answers(address, child.pid):
                break
            if polls == _QUIET_POLLS:
                click.echo(f"the daemon is still starting; it logs to {path}", err=True)
            time.sleep(_POLL_S)
    except BaseException:  # after Ctrl-C, nobody would know its process ID
        child.terminate()
        raise
    if code is None:
        click.echo(f"the daemon is ready and logs to {path}; stop it with 'kill {child.pid}'")
        return
    with path.open("rb") as log:
        log.seek(earlier_bytes)
        click.echo(log.read().decode(errors="replace"), err=True, nl=False)
    if code <= 0:
        click.echo("error: a signal ended the daemon during its start", err=True)
    raise click.exceptions.Exit(code if code > 0 else Exit.UNEXPECTED)


def _answers(address: Path, pid: int) -> bool:
    """Return whether this process, and not another daemon, listens at `address` and is healthy."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(probe.TIMEOUT_S)
        try:
            connect_unix(connection, address)
        except OSError:
            return False
        return peer_credentials(connection)[0] == pid and not probe.ask(address, "healthz")
