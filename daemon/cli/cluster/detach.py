"""Start a daemon that outlives its terminal, for `patchswarm daemon --detach`."""

from __future__ import annotations

import os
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
from ..options import ENVIRONMENT_PREFIX

_POLL_S: Final = 0.1


def start(home: Home, bases: Mapping[str, Path]) -> None:
    """Start the home's daemon in a session of its own, and return once it answers.

    If it ends first, print what it logged and exit with its code. Raises DaemonError for an unusable or locked home.
    """
    home.check()
    socket, path = Config.load(home).local.socket, home.root / LOG
    with home.lock():  # or a daemon that already runs would answer in place of the new one
        pass
    line = [sys.executable, "-P", "-m", "patchswarm.daemon", "daemon", "--home", str(home.root)]
    line += [f"--base={stream}={folder}" for stream, folder in bases.items()]
    own = f"{ENVIRONMENT_PREFIX}_DAEMON_"  # these variables are this command's options, which may include --detach
    environment = {name: value for name, value in os.environ.items() if not name.startswith(own)}
    with path.open("ab") as log:
        earlier_bytes = log.tell()
        child = subprocess.Popen(  # noqa: S603
            line, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
    try:
        while (code := child.poll()) is None and probe.ask(socket, "healthz"):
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
