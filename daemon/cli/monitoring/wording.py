"""Describe streams and peers in the same words for `status` and for its live screen."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...config.units import format_size
from .. import console

if TYPE_CHECKING:
    from ...ipc.schemas import Durability, PeerStatus, StreamFiles, StreamStatus


def verified(stream: StreamStatus) -> str:
    """Return a stream's cell in the column VERIFIED."""
    if stream.current is None:
        return "-"
    return "on demand" if stream.current.on_demand else "yes" if stream.proven else "not yet"


def rates(peer: PeerStatus) -> tuple[str, str]:
    """Return a peer's cells in the columns SENDING and LAST DOWNLOAD; "-" where nothing was measured."""
    return (
        f"{format_size(peer.up_bytes_per_s)}/s" if peer.connected else "-",
        f"{format_size(peer.down_bytes_per_s)}/s" if peer.down_bytes_per_s else "-",
    )


def durability(state: Durability) -> str:
    """Say which version would survive the loss of machines."""
    if state.available is None:
        return "neither this node, a connected one nor the mirror is known to have a whole version"
    one, hosts = ("no version" if n is None else f"version {n}" for n in (state.after_one_loss, state.after_hosts_lost))
    text = f"{one} is safe from the loss of any one machine; "
    text += f"{hosts} is safe from the loss of all hosts and trainer nodes"
    return f"{text} (see mirror.url)" if state.after_hosts_lost is None else text


def baseline(place: str) -> str:
    """Say where a publishing node keeps the previous version."""
    return f"the baseline is {'in RAM' if place == 'ram' else 'on disk'}"


def files(state: StreamFiles) -> str:
    """Say how far the files of a node that rebuilds on demand are behind, and why they were last rebuilt."""
    text = "no files yet" if state.version is None else f"files at version {state.version}"
    if steps := state.pending_steps:
        text += f", {steps} {'step' if steps == 1 else 'steps'} behind ({format_size(state.pending_bytes)} of patches)"
        text += ", rebuilt when needed"
    return f"{text}; last rebuild: {console.printable(state.rebuild_reason)}" if state.rebuild_reason else text
