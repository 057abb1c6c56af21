"""The `verify` command: check local checkpoints against their signed hashes."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from ..home import Home
from . import console, options
from .connect import client_of

if TYPE_CHECKING:
    from ..local.client import Client

_LOOK_S: Final = 0.2


@click.command()
@options.stream
@click.option("--repair", is_flag=True, help="Wait until wrong blocks are mended; the daemon mends them in any case.")
@options.json
@options.home
@options.socket
def verify(*, stream: str, repair: bool, as_json: bool, home: Home, socket: Path | None) -> None:
    """Hold every slot of a stream against its digest table.

    A version with a wrong block is withdrawn. Ends with 0 when every block is right, or mended with --repair.
    """
    from ..errors import DamagedError

    client = client_of(home, socket)
    with _shown(client, stream, quiet=as_json):
        slots = client.verify(stream, repair=repair)
    if as_json:
        console.print_json({"slots": slots})
    else:
        rows = [
            (
                str(slot.version),
                "twin" if slot.twin else "version",
                str(slot.blocks),
                str(slot.bad),
                str(slot.bad - slot.left),
                slot.problem or "-",
                slot.path,
            )
            for slot in slots
        ]
        console.print_columns(("VERSION", "SLOT", "BLOCKS", "BAD", "MENDED", "NOT CHECKED", "PATH"), rows)
    wrong = sum(slot.left for slot in slots)
    if wrong:
        raise DamagedError(f"{wrong} blocks of {stream} are wrong and not mended yet; 'patchswarm status' tells more")


@contextlib.contextmanager
def _shown(client: Client, stream: str, *, quiet: bool) -> Iterator[None]:
    """Show how far the daemon has come with a verification, as its status tells."""
    from ..local.errors import LocalError

    if not console.is_watched(quiet=quiet):
        yield
        return
    over = threading.Event()

    def look(show: console.ShowProgress) -> None:
        while not over.wait(_LOOK_S):
            with contextlib.suppress(LocalError):  # the verification itself says what is wrong
                progress = client.status(stream).progress
                if progress is not None and progress.stage == "verify":
                    show("verify", progress.done_bytes, progress.total_bytes)

    with console.progress(quiet=False) as show:
        looking = threading.Thread(target=look, args=(show,), daemon=True)
        looking.start()
        try:
            yield
        finally:
            over.set()
            looking.join()
