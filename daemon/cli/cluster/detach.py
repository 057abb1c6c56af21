"""Start a daemon that outlives its terminal, for `patchswarm daemon --detach`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import click

from ....storage import lookup
from ...client import probe
from ...client.admin import save_state
from ...client.client import Client
from ...config.home import LOG, Home
from ...config.mirror_url import is_writable
from ...config.schema import Config
from ...errors import DaemonError, Exit
from ...ipc.errors import UnavailableError
from ...node.pki.identity import PUBLISHER_KEY
from ...runtime.peer_credentials import peer_credentials
from ...runtime.socket_path import connect_unix
from .. import console
from ..options import ENVIRONMENT_PREFIX

_POLL_S: Final = 0.1
_QUIET_POLLS: Final = 100
_MIRROR_S: Final = 5.0
_FOLDER_POLLS: Final = 10
_FAILURES: Final = ("the mirror is unusable", "the head's tokens and rights")
_ONLY_SLOW: Final = "the store has not answered"
"""The daemon's problems with its mirror begin with one of _FAILURES, and end with this if it is merely slow."""
_LOG_LIMIT_BYTES: Final = 32 << 20
_LOG_KEPT_BYTES: Final = 8 << 20
_LOG_CHECK_S: Final = 60.0


def start(home: Home, bases: Mapping[str, Path], started_s: float, *, as_json: bool) -> None:
    """Start the home's daemon in a session of its own, and return once it answers and its mirror has been tried.

    `started_s` is this command's start on the monotonic clock, from which a restored head dates its term.
    A mirror that fails is only a warning, because the daemon keeps trying it.
    If the daemon ends first, print what it logged and exit with its code. Raises DaemonError for an unusable home.
    """
    home.check()
    config, path = Config.load(home), home.root / LOG
    line = [sys.executable, "-P", "-m", "patchswarm.daemon", "daemon", "--home", str(home.root)]
    line += [f"--started-s={started_s}", *(f"--base={stream}={folder}" for stream, folder in bases.items())]
    line += ["--json"] if as_json else []
    own = f"{ENVIRONMENT_PREFIX}_DAEMON_"  # these variables are this command's options, which may include --detach
    environment = {name: value for name, value in os.environ.items() if not name.startswith(own)}
    with open(path, "a+b", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW, 0o600)) as log:
        _trim(log.fileno())
        earlier_bytes = log.seek(0, os.SEEK_END)
        child = subprocess.Popen(  # noqa: S603
            line, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
    try:
        for polls in itertools.count(1):
            if child.poll() is not None or _answers(config.local.socket, child.pid):
                break
            if polls == _QUIET_POLLS:
                click.echo(f"the daemon is still starting; it logs to {path}", err=True)
            time.sleep(_POLL_S)
        problems, has_failed = _try_mirror(home, config) if child.returncode is None else ([], False)
    except BaseException:  # after Ctrl-C, nobody would know its process ID
        child.terminate()
        raise
    if (code := child.poll()) is None:
        for problem in problems:
            click.echo(f"warning: {console.printable(problem)}", err=True)
        state = "runs without its mirror," if has_failed else "is ready"
        text = f"the daemon {state} and logs to {path}; stop it with 'kill {child.pid}'"
        console.print_result({"pid": child.pid, "log": str(path), "problems": problems}, text, as_json=as_json)
        return
    with path.open("rb") as log:
        log.seek(earlier_bytes)
        click.echo(log.read().decode(errors="replace"), err=True, nl=False)
    if code <= 0:
        click.echo("error: a signal ended the daemon during its start", err=True)
    raise click.exceptions.Exit(code if code > 0 else Exit.UNEXPECTED)


def limit_log() -> None:
    """In the daemon that `start` has started, keep the log on standard error from growing without bound."""

    def watch() -> None:
        while True:
            time.sleep(_LOG_CHECK_S)
            _trim(sys.stderr.fileno())

    threading.Thread(target=watch, name="log limit", daemon=True).start()


def _trim(log: int) -> None:
    """Cut a log that is over the limit to its last lines. `log` is open for reading and appending.

    As with logrotate's `copytruncate`, the file stays the same, because the daemon's child processes write to it too.
    A line that is written during the cut may be lost.
    """
    with contextlib.suppress(OSError):  # the next check tries again
        if (size_bytes := os.fstat(log).st_size) > _LOG_LIMIT_BYTES:
            kept = os.pread(log, _LOG_KEPT_BYTES, size_bytes - _LOG_KEPT_BYTES).partition(b"\n")[2]
            os.ftruncate(log, 0)
            os.write(log, kept)


def _try_mirror(home: Home, config: Config) -> tuple[list[str], bool]:
    """Return the warnings about the home's mirror, and whether it is known to fail. Only an interruption raises."""
    if not (url := config.mirror.url):
        return [], False
    try:
        problems = _mirror_problems(home, config)
    except (KeyboardInterrupt, SystemExit):
        raise
    except TimeoutError:
        return [f"the mirror {url} has not answered yet; see 'patchswarm status'"], False
    except BaseException as error:  # a panic in obstore is no Exception
        return [f"the mirror {url} could not be checked ({type(error).__name__}: {error})"], False
    return problems, bool(problems)


def _mirror_problems(home: Home, config: Config) -> list[str]:
    """Return why the daemon cannot use the mirror, which a head writes and other nodes read. Raises TimeoutError."""
    url, address = config.mirror.url, config.local.socket
    if is_writable(url) and lookup.exists(home.keys / PUBLISHER_KEY):
        try:
            save_state(address)
        except UnavailableError:
            if problems := _reported_failures(address):
                return problems
            raise TimeoutError from None
    elif urlsplit(url).scheme == "file":  # a hung mount would block a thread, and this process could not exit
        for _ in range(_FOLDER_POLLS):  # the daemon's own check may still be running
            if problems := _reported_failures(address):
                return problems
            time.sleep(_POLL_S)
    else:
        from ...node.mirror.bucket import Bucket

        try:
            asyncio.run(asyncio.wait_for(Bucket(url).check(), _MIRROR_S))
        except DaemonError as error:
            return [f"the mirror is unusable: {error}"]
    return []


def _reported_failures(address: Path) -> list[str]:
    """Return those of the daemon's problems that tell of a failed request to its mirror."""
    problems = Client(address).node().problems
    return [each for each in problems if each.startswith(_FAILURES) and not each.endswith(_ONLY_SLOW)]


def _answers(address: Path, pid: int) -> bool:
    """Return whether this process, and not another daemon, listens at `address` and is healthy."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(probe.TIMEOUT_S)
        try:
            connect_unix(connection, address)
        except OSError:
            return False
        return peer_credentials(connection)[0] == pid and not probe.ask(address, "healthz")
