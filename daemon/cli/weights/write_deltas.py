"""The `write-deltas` command."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Final

import click

from ...config.home import Home
from ...runtime.signals import SIGNALS, exit_at_next_signal
from .. import console, options
from ..connect import client_of

if TYPE_CHECKING:
    from ...trainer.slime.exporter import Folder
    from ...trainer.slime.format import ChecksumName, Encoding

_WAIT_S: Final = 60.0
_AGAIN_S: Final = 2.0


class _EndedError(BaseException):
    """Raised by the signal handler to interrupt the current operation and end the process."""


class _Ending:
    """Handles SIGTERM and SIGINT: long operations are interrupted, short ones finish first."""

    def __init__(self) -> None:
        self._asked = False
        self._at_once = False
        for number in SIGNALS:
            signal.signal(number, self._ask)

    @contextlib.contextmanager
    def at_once(self) -> Iterator[None]:
        """Let a stop signal interrupt the block with _EndedError. Raises on entry if one has already arrived."""
        self._at_once = True
        try:
            if self._asked:
                raise _EndedError
            yield
        finally:
            self._at_once = False

    def _ask(self, _number: int, _frame: FrameType | None) -> None:
        self._asked = True
        exit_at_next_signal()
        if self._at_once:
            self._at_once = False  # once: what is undone now is not to be broken off in its turn
            raise _EndedError


@click.command("write-deltas")
@click.argument("out", metavar="DIR", type=click.Path(path_type=Path))
@options.stream
@click.option("--encoding", type=click.Choice(["xor", "overwrite"]), default="xor", help="Delta encoding.")
@click.option(
    "--checksum",
    type=click.Choice(["xxh3-128", "blake3", "adler32"]),
    default="xxh3-128",
    help="Checksum algorithm for tensors.",
)
@click.option(
    "--full-every",
    default=0,
    metavar="N",
    type=click.IntRange(0),
    help="Write a full checkpoint after N deltas, and delete folders older than the previous full one. 0: never.",
)
@click.option("--once", is_flag=True, help="Write the current version and exit.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@options.home
@options.socket
def write_deltas(
    *,
    out: Path,
    stream: str,
    encoding: Encoding,
    checksum: ChecksumName,
    full_every: int,
    once: bool,
    as_json: bool,
    home: Home,
    socket: Path | None,
) -> None:
    """Export each new version to a directory in slime's format.

    This is for engines that use /pull_weights. Exits with 0 on SIGTERM or Ctrl-C, and resumes at the next start.
    """
    from ...ipc.errors import ConnectionLostError, LeaseGoneError, NotRunningError, UnknownLeaseError
    from ...trainer.slime.exporter import Exporter, Options

    settings = Options(encoding=encoding, checksum=checksum, full_every=full_every)
    ending = _Ending()
    try:
        with Exporter(client_of(home, socket), stream, out.absolute(), settings) as follower:
            while True:
                try:
                    with ending.at_once():
                        made = follower.make(0.0 if once else _WAIT_S)
                    written = follower.show() if made else None
                except (NotRunningError, ConnectionLostError, LeaseGoneError, UnknownLeaseError) as error:
                    if once:
                        raise
                    click.echo(f"{error}; trying again", err=True)
                    with ending.at_once():
                        time.sleep(_AGAIN_S)
                    continue
                if written is not None and as_json:
                    console.print_json(written)
                elif written is not None:
                    click.echo(_said(written))
                elif once:
                    return
    except _EndedError:
        return


def _said(folder: Folder) -> str:
    from ...trainer.slime.format import folder_name

    if folder.number == 0:
        return f"version {folder.version} is the engines' base checkpoint: deltas start from it"
    kind = "whole" if folder.full else "as a delta"
    return f"wrote {folder_name(folder.number)} {kind}: version {folder.version}"
