"""The `verify` command: check local checkpoints against their signed hashes."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from ...config.home import Home
from .. import console, options
from ..connect import client_of
from . import formats

if TYPE_CHECKING:
    from ...client.client import Client
    from ...ipc.schemas import SlotCheck

_LOOK_S: Final = 0.2


@click.command()
@options.stream
@formats.option
@click.option(
    "--repair", is_flag=True, help="Wait until damaged blocks are repaired. The daemon repairs them either way."
)
@options.json
@options.home
@options.socket
def verify(
    *, stream: str, format_name: str | None, repair: bool, as_json: bool, home: Home, socket: Path | None
) -> None:
    """Verify this node's files against their signed hashes. This covers all its formats.

    On a node that rebuilds on demand, it checks the older version that the files hold, without updating them.
    """
    client = client_of(home, socket)
    if format_name is None:
        streams = list(formats.followed_formats(client, stream).values()) or [stream]
    else:
        streams = [formats.chosen_stream(client, stream, format_name)]
    checked = {}
    for each in streams:
        with _shown(client, each, quiet=as_json):
            checked[each] = client.verify(each, repair=repair)
    slots = [slot for own in checked.values() for slot in own]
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
        console.print_columns(("VERSION", "SLOT", "BLOCKS", "BAD", "REPAIRED", "NOT CHECKED", "PATH"), rows)
        for each in streams:
            if (current := client.status(each).current) and current.on_demand:
                name = f"version {current.version}" + (f" of {each}" if streams[1:] else "")
                click.echo(f"{name} has no files yet; they are verified when they are rebuilt")
    for each, own in checked.items():
        _require_sound(each, own)


def _require_sound(stream: str, slots: list[SlotCheck]) -> None:
    from ...errors import DamagedError

    wrong = sum(slot.left for slot in slots)
    if wrong:
        raise DamagedError(f"{wrong} blocks of {stream} are damaged and not repaired yet; see 'patchswarm status'")
    newest = max(slots, key=lambda slot: (not slot.twin, slot.epoch, slot.version), default=None)
    if newest is not None and newest.problem:
        raise DamagedError(
            f"version {newest.version} of {stream} could not be verified: {newest.problem}",
            remedy="see 'patchswarm status'",
        )


@contextlib.contextmanager
def _shown(client: Client, stream: str, *, quiet: bool) -> Iterator[None]:
    """Show the daemon's verification progress while the context lasts, by polling its status."""
    from ...ipc.errors import LocalError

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
