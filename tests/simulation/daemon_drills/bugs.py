"""Each check of the audit must fire when the safeguard that it watches is taken out of the product."""

from patchswarm.daemon.mirror.contents import StreamContents
from patchswarm.daemon.replica.building.builder import VersionBuilder
from patchswarm.daemon.replica.upkeep import retention
from patchswarm.storage import files
from patchswarm.storage.catalog.database import Catalog
from patchswarm.storage.chunk_store import ChunkStore
from patchswarm.storage.slots import writer
from patchswarm.storage.slots.disk.journal import Journal


def nothing(*_, **__):
    pass


def unsynced(self, durable, write=Catalog._write):
    return write(self, durable=False)


def everything(patches, *_, **__):
    return list(patches)


ON_HEAD = "a_head_with_the_documented_disk_keeps_publishing-baseline_on_disk"
SHARDED = "a_host_catches_up_and_loses_power_alone-each_step"
BUGS = {
    "is not synced, and is renamed": (ON_HEAD, (files.Files, "sync", nothing)),
    "was not synced": (ON_HEAD, (files, "sync_folder", nothing)),
    "signed with unsynced chunks": (ON_HEAD, (ChunkStore, "sync", nothing)),
    "had synced its record": (ON_HEAD, (Catalog, "_note", nothing)),
    "does not sync its mark": (ON_HEAD, (Catalog, "_write", unsynced)),
    "after a write to its slot": (ON_HEAD, (Journal, "sync", nothing)),
    "after its commit": (SHARDED, (writer, "write_back", nothing)),
    "cannot be made without it": (
        "shares_outlast_failed_publishes_damage_and_power_cuts",
        (retention, "surplus", everything),
    ),
    "a verified slot": (
        "a_damaged_slot_is_withdrawn_doubted_and_repaired-on_demand",
        (VersionBuilder, "_verify", nothing),
    ),
    "the mirror does not give": (
        "only_the_mirror_is_left_after_retention-single",
        (StreamContents, "has", lambda *_: True),
    ),
}
"""By what the audit must say: the drill, and the attribute to replace."""
