"""Convert the node's state to API responses."""

from __future__ import annotations

import asyncio
import time

from ....protocol.gossip.formats import owner
from ....protocol.swarm.peer import PeerState
from ....protocol.wire.manifest import Header, Manifest, NodeRecord
from ....storage.slots.manager import Lease, Slot
from ...ipc.errors import UnknownVersionError
from ...ipc.schemas import (
    Backlog,
    HeadInfo,
    LeaseInfo,
    PeerHead,
    PeerStatus,
    SlotCheck,
    StreamFiles,
    VersionInfo,
)
from ..net.driver import SwarmDriver
from ..replica.pending import PendingVersion
from ..replica.replica import Replica
from ..replica.upkeep.scrubber import Checked


def version_info(replica: Replica, slot: Slot | PendingVersion) -> VersionInfo:
    """Describe a committed version, which is in a slot or pending."""
    return VersionInfo(
        stream=slot.stream,
        epoch=slot.epoch,
        version=slot.version,
        label=slot.label,
        manifest=slot.manifest.hex(),
        size_bytes=slot.layout.size if isinstance(slot, Slot) else slot.size_bytes,
        proven=slot.proven,
        path=str(slot.served_path) if isinstance(slot, Slot) else None,
        committed_at=replica.versions.committed_at(slot),
        on_demand=isinstance(slot, PendingVersion),
        engine_settings=replica.metadata.engine_settings(slot.manifest),
        format=replica.metadata.format_name(slot.manifest),
    )


def stream_files(replica: Replica) -> StreamFiles | None:
    """Describe how far the files are behind, if they are rebuilt on demand.

    A head says so only while a reader waits, whose client would time out otherwise. Gateways there must not take it for
    a host that gives relative deltas.
    """
    if not (replica.slots.on_demand or replica.rebuilds.is_awaited):
        return None
    base = replica.pending.base()
    return StreamFiles(
        version=base.version if base else None,
        pending_steps=len(replica.pending.steps),
        pending_bytes=replica.pending.size_bytes,
        rebuild_reason=replica.rebuilds.reason,
        max_delta_bytes=replica.rebuilds.delta_limit.max_bytes,
    )


async def backlog_of(replica: Replica, start: int | None) -> Backlog:
    """Describe the patches after a pending version, or after the files for None. Raises UnknownVersionError.

    A head offers its old files only while it cannot rebuild them, because its engines do not catch up by relative
    deltas.
    """
    base, slots = replica.pending.base(), replica.slots
    is_busy = replica.failures.is_busy or bool(base and slots.count == 1 and slots.leases.is_leased(base))
    chain: list[Slot | PendingVersion] = [base, *replica.pending.versions()] if base else []
    if slots.prefers_one and not is_busy:
        chain = chain[-1:]
    first = next((each for each in chain if start in {None, each.version}), None)
    if base is None or first is None:
        raise UnknownVersionError(f"{replica.stream} has no such files or pending version here", remedy="")
    last, changed = chain[-1], None
    if first is last:
        changed = list[str]()
    elif first.epoch == last.epoch and (layout := await replica.metadata.layout_of(first.manifest)):
        changed = await replica.metadata.changed_side_files(layout, first.manifest, last.manifest)
    steps = [step for step in replica.pending.steps if step.epoch == first.epoch and step.version > first.version]
    span = await asyncio.to_thread(replica.rebuilds.delta_limit.span, steps)
    return Backlog(
        start=version_info(replica, first),
        end=version_info(replica, last),
        changed_files=changed,
        stop=span[-1].version if span else None,
        busy=is_busy,
    )


def known_version(name: bytes, manifest: Manifest) -> VersionInfo:
    """Describe a version that is in no slot, from its manifest, whose digest is `name`."""
    return VersionInfo(
        stream=manifest.stream,
        epoch=manifest.epoch,
        version=manifest.version,
        label=manifest.label,
        manifest=name.hex(),
        size_bytes=manifest.size,
        proven=False,
        engine_settings=manifest.engine_settings,
        format=manifest.format.name if manifest.format else "",
    )


def head_info(head: Header, declared: str) -> HeadInfo:
    """Describe the newest announced version."""
    main = owner(head.stream, head.format)
    return HeadInfo(
        epoch=head.epoch,
        version=head.version,
        manifest=head.digest.hex(),
        engine_settings=declared,
        format=head.format.name if head.format else "",
        main_stream="" if main == head.stream else main,
    )


def lease_info(replica: Replica, lease: Lease) -> LeaseInfo:
    """Describe a lease on a version."""
    slot = replica.slots.find(lease.manifest)
    return LeaseInfo(
        lease=lease.id,
        stream=lease.stream,
        epoch=lease.epoch,
        version=lease.version,
        label=lease.label,
        manifest=lease.manifest.hex(),
        size_bytes=slot.layout.size if slot else 0,
        path=str(lease.path),
        proven=lease.proven,
        expires_at=lease.expires_at,
    )


def slot_check(found: Checked) -> SlotCheck:
    """What a verification found in a slot."""
    return SlotCheck(
        path=str(found.slot.path),
        epoch=found.slot.epoch,
        version=found.slot.version,
        twin=found.slot.twin,
        blocks=found.blocks,
        bad=found.bad,
        left=found.left,
        problem=found.problem,
    )


def peer_statuses(driver: SwarmDriver) -> list[PeerStatus]:
    """The other nodes, the connected ones first, by site."""
    view = driver.view
    links = {link.node: link for link in view.connected()}
    others = [
        (node, record) for node, record in view.records.nodes.items() if node != view.node and not record.unlisted
    ]
    return sorted(
        (_peer_status(driver, node, record, links.get(node)) for node, record in others),
        key=lambda peer: (not peer.connected, peer.site, peer.node),
    )


def _peer_status(driver: SwarmDriver, node: bytes, record: NodeRecord, link: PeerState | None) -> PeerStatus:
    peer = driver.peers.by_number.get(link.number) if link else None
    return PeerStatus(
        node=node.hex(),
        site=record.site,
        addresses=list(record.addresses),
        connected=link is not None,
        online=driver.view.is_online(node),
        rtt_ms=link.path.srtt_s * 1e3 if link and link.path.srtt_s is not None else None,
        up_bytes_per_s=peer.upload.rate(time.monotonic()) if peer else 0.0,
        down_bytes_per_s=link.path.goodput if link else 0.0,
        lanes=len(peer.lanes) if peer else 0,
        strikes=driver.view.strikes(node),
        heads=[PeerHead(stream=head.stream, epoch=head.epoch, version=head.version) for head in record.all_heads],
    )
