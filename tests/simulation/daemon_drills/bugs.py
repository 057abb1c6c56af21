"""Each check must fire when the safeguard that it watches is taken out of the product."""

import asyncio

from daemon_simulator.audit import Audit
from daemon_simulator.scenario import MAIN_FORMAT

from patchswarm.daemon.node.fence.claims import Fence
from patchswarm.daemon.node.followed_formats import FollowedFormats
from patchswarm.daemon.node.mirror.contents import StreamContents
from patchswarm.daemon.node.mirror.state import writer as state_writer
from patchswarm.daemon.node.publish.context import PublishContext
from patchswarm.daemon.node.publish.formats import HeadFormats
from patchswarm.daemon.node.publish.restore_evidence import RestoreEvidence
from patchswarm.daemon.node.replica import bootstrap
from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.daemon.node.replica.rebuilds import Rebuilds
from patchswarm.daemon.node.replica.upkeep import retention
from patchswarm.daemon.node.tensor_socket import remote_trainers
from patchswarm.daemon.node.tensor_socket.remote_head import RemoteHead
from patchswarm.daemon.runtime import segments
from patchswarm.protocol.gossip.merged_fleet import Span
from patchswarm.storage import files
from patchswarm.storage.catalog.database import Catalog
from patchswarm.storage.catalog.signed_log import SignedLog
from patchswarm.storage.chunk_store import ChunkStore
from patchswarm.storage.slots import writer
from patchswarm.storage.slots.disk.journal import Journal


def nothing(*_, **__):
    pass


async def skipped(*_):
    pass


def unsynced(self, durable, write=Catalog._write):
    return write(self, durable=False)


def everything(patches, *_, **__):
    return list(patches)


async def for_ever(*_):
    await asyncio.Event().wait()


async def announced_on_the_loop(self, objects, announce=PublishContext.store_and_announce):
    self.catalog.put_objects(objects)
    await announce(self, objects)


def never_superseded(*fields, make=remote_trainers._Publish):
    publish = make(*fields)
    publish.deadline.expired = lambda: True
    return publish


def of_the_main_stream(_span, hosts):
    return [each for each in hosts if each.format == MAIN_FORMAT]


def follow_all(self):
    self._follow(*self._records.streams)


ON_HEAD = "a_head_with_the_documented_disk_keeps_publishing-baseline_on_disk"
SHARDED = "a_host_catches_up_and_loses_power_alone-each_step"
BETWEEN = "a_requeued_job_skips_the_number_that_one_format_got_before_a_crash-head"
BUGS = {
    "is not synced, and is renamed": (ON_HEAD, (files.Files, "sync", nothing)),
    "was not synced": (ON_HEAD, (files, "sync_folder", nothing)),
    "signed with unsynced chunks": (ON_HEAD, (ChunkStore, "sync", nothing)),
    "had synced its record": (ON_HEAD, (SignedLog, "append", nothing)),
    "does not sync its mark": (ON_HEAD, (Catalog, "_write", unsynced)),
    "after a write to its slot": (ON_HEAD, (Journal, "sync", nothing)),
    "after its commit": (SHARDED, (writer, "write_back", nothing)),
    "cannot be made without it": (
        "shares_outlast_failed_publishes_damage_and_power_cuts",
        (retention, "surplus", everything),
    ),
    "a power cut would take": (
        "retention_keeps_the_only_chain_of_one_machine_and_bounds_its_disk-roomy",
        (retention, "surplus", everything),
    ),
    "has no files": ("readers_on_one_machine_get_files", (Rebuilds, "want_files", nothing)),
    "before its files": (SHARDED, (Rebuilds, "_wanted", property(nothing, nothing), False)),
    "a verified slot": (
        "a_damaged_slot_is_withdrawn_doubted_and_repaired-on_demand",
        (VersionBuilder, "_verify", nothing),
    ),
    "the mirror does not give": (
        "only_the_mirror_is_left_after_retention-single",
        (StreamContents, "has", lambda *_: True),
    ),
    "version 2 was signed twice": (
        "a_head_is_cut_off_as_it_signs_and_returns_after_its_replacement-on_head",
        (Fence, "claim", skipped),
    ),
    "version 1 was signed twice": (
        "without_a_mirror_a_new_trainer_node_waits_until_a_host_finds_the_head",
        (RestoreEvidence, "_unconfirmed", lambda _: ""),
    ),
    "token is not refused": (
        "a_second_replacement_waits_for_the_store_and_inherits_everything",
        (state_writer, "merge", nothing),
    ),
    "but does once that daemon is killed": (
        "a_job_is_requeued_away_from_a_node_that_stalls_in_a_publish-frozen",
        (remote_trainers, "_Publish", never_superseded),
    ),
    "the trainer still waits": (
        "a_head_stalls_after_its_claim_and_goes_on_after_its_replacement-frozen",
        (RemoteHead, "_watch", for_ever),
    ),
    "the event loop of daemon on head1 waits": (
        "steps_go_on_while_each_sync_of_the_head_and_a_host_takes_4_s",
        (PublishContext, "store_and_announce", announced_on_the_loop),
    ),
    "the host has not waited": (
        "a_host_does_not_copy_the_model_for_a_step_that_is_late-holder_reads_its_indexes",
        (bootstrap, "STRANDED_POLLS", 30),
    ),
    "and another step in policy.negated": (BETWEEN, (HeadFormats, "first_free", lambda *_: 0)),
    "has version 2 of policy.negated, which is another step in policy": (
        BETWEEN,
        (HeadFormats, "first_free", lambda *_: 0),
        (Audit, "is_stored", nothing),  # which leaves the check to the hosts' bytes
    ),
    "opens on head1 without host3": (BETWEEN, (Span, "counted", of_the_main_stream)),
    "follows policy, and has": (BETWEEN, (FollowedFormats, "refresh", follow_all)),
    "version 2 is attempt 2 in policy.negated": (
        "a_new_head_skips_the_number_of_a_format_of_which_only_the_fence_knows-on_head",
        (HeadFormats, "first_free", lambda *_: 0),
    ),
    "does not get version": ("a_host_follows_behind_a_link_that_becomes_narrow", (segments, "SMALL_BYTES", 8000)),
}
"""By what the audit must say: the drill, and the attributes to replace."""
