"""Every release opens and relays a digest table that has element sums behind it, and a current head adds them."""

import contextlib
import os
import subprocess

import msgspec
import pytest
from compat.mixed_fleet import CURRENT, add, switch
from golden.protocol_examples import EXAMPLES, LAYOUT
from support.checkpoints import files_of
from support.released import RELEASES, released_command, released_python
from support.storage.sums import every_kind, named_sums, sums_of_tree
from support.streams import write_tree

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.node.replica.building.patch_reader import read_layout, read_sums
from patchswarm.protocol.wire.encryption import seal_blob
from patchswarm.protocol.wire.layout import MAX_REGIONS
from patchswarm.protocol.wire.manifest import Transition
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import peek
from patchswarm.storage.catalog.database import Catalog
from patchswarm.storage.chunk_store import ChunkStore

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600), pytest.mark.parametrize("release", RELEASES)]

# These are the first release's module names, which the later ones still offer.
READER = """
import sys, msgspec
from patchswarm.protocol.manifest import BlobRef, NodeRecord
from patchswarm.protocol.seal import open_blob
from patchswarm.protocol.signed import verify

shape = tuple[list[tuple[BlobRef, list[bytes]]], bytes, bytes]
blobs, record, key = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=shape)
found = [open_blob(*each) for each in blobs], verify(record, NodeRecord, key).site
sys.stdout.buffer.write(msgspec.msgpack.encode(found))
"""


def test_a_release_reads_blobs_with_trailers_and_the_record_of_an_on_demand_host(release):
    cases = [(data, size) for data in (b"", LAYOUT.encode(), os.urandom(5 << 20)) for size in (8, 1 << 20)]
    cases.append((bytes(32), 8 * MAX_REGIONS))  # the largest trailer behind the smallest table
    blobs = [seal_blob(data, bytes(32), os.urandom(size)) for data, size in cases]
    node = EXAMPLES["signed-node-on-demand"]
    given = msgspec.msgpack.encode((blobs, node.encode(node.value), node.value.node_key))
    done = subprocess.run([*released_python(release), "-c", READER], input=given, stdout=subprocess.PIPE, check=True)
    assert msgspec.msgpack.decode(done.stdout) == [[data for data, _ in cases], node.value.site]


def signed_sums(node, version):
    """Stop a node, and return the sums of a version in its store, by tensor name."""
    node.stop()
    home = Home.at(node.home)
    with contextlib.closing(Catalog(home.catalog)) as catalog:
        patches = [peek(data, Transition) for kind, _, data in catalog.objects() if kind is ObjectKind.TRANSITION]
    patch, store = min((e for e in patches if e.version == version), key=lambda e: e.kind), ChunkStore(home.chunks)
    return named_sums(read_layout(store, patch), read_sums(store, patch))


@pytest.mark.usefixtures("patient_peers")
def test_an_upgraded_head_signs_sums_and_a_released_host_relays_them(fleet, tmp_path, release):
    released, trees = released_command(release), [every_kind(step) for step in range(3)]
    folders = [write_tree(tmp_path / str(step), tree) for step, tree in enumerate(trees)]
    (head := add(fleet, "head", released)).start()
    add(fleet, "relay", released).start()
    fleet.publish(folders[0], "qwen")
    head.configure({"stream.qwen": {"bands": 1}})
    switch(head, CURRENT)
    for folder in folders[1:]:
        fleet.publish(folder, "qwen")
    host = add(fleet, "host", CURRENT, node={"seeds": [fleet.nodes["relay"].address]})
    head.stop()
    host.start()
    fleet.check(host, "qwen", 3, files_of(folders[2]))
    assert not any(peer.strikes for node in fleet.running() for peer in node.client.peers())
    assert signed_sums(host, 3) == sums_of_tree(trees[2])
