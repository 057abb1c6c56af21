"""A fleet whose homes and mirror a released commit wrote keeps working while its nodes are upgraded one by one."""

import contextlib
import shutil

import pytest
from compat.mixed_fleet import CURRENT, add, checkpoints, switch
from daemon.conftest import Fleet
from support.checkpoints import files_of
from support.logs import said
from support.released import FIRST, RELEASES, released_command
from support.storage.mirrors import set_mirror
from support.timing import until, wait_until

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.node.replica.building.patch_reader import chunk_readers
from patchswarm.protocol.codec.format.record import Reader
from patchswarm.protocol.wire.manifest import Transition
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import peek
from patchswarm.storage.catalog.database import Catalog
from patchswarm.storage.chunk_store import ChunkStore

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


def weight_inodes(node):
    with node.client.lease("qwen") as lease:
        return {path.name: path.stat().st_ino for path in lease.path.glob("*.safetensors")}


def bands_in_store(node):
    """Return the band counts of all code tables in the patches of a stopped node."""
    home = Home.at(node.home)
    with contextlib.closing(Catalog(home.catalog)) as catalog:
        patches = [peek(data, Transition) for kind, _, data in catalog.objects() if kind is ObjectKind.TRANSITION]
    store = ChunkStore(home.chunks)
    chunks = (read() for patch in patches for read in chunk_readers(store, patch))
    return {len(table.bands) for chunk in chunks for table in Reader(chunk).tables()}


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("order", [("a", "head", "b"), pytest.param(("head", "b", "a"), marks=pytest.mark.slow)])
@pytest.mark.usefixtures("patient_peers")
def test_every_node_serves_every_version_throughout_a_rolling_upgrade(fleet, tmp_path, order, release):
    released, steps = released_command(release), checkpoints(tmp_path)
    one_slot = {} if release == FIRST else {"storage": {"slots": 1}}
    for name, settings in {"head": {}, "a": one_slot, "b": {}}.items():
        add(fleet, name, released, **settings).start()
    old_token = fleet.head.invite()
    for _ in range(3):
        result = fleet.publish(latest := next(steps), "qwen")

    for name in order:
        node = fleet.nodes[name]
        identity, inodes = node.client.node().node, weight_inodes(node)
        switch(node, CURRENT)
        fleet.check(node, "qwen", result["version"], files_of(latest))
        assert (node.client.node().node, weight_inodes(node)) == (identity, inodes)
        node.command("verify", "--stream", "qwen")
        for _ in range(2):
            result = fleet.publish(latest := next(steps), "qwen")
            assert result["patch_bytes"] < result["full_bytes"] / 10

    for node in (add(fleet, "new", CURRENT, old_token), add(fleet, "old", released)):
        node.start()
        fleet.check(node, "qwen", result["version"], files_of(latest))
    assert fleet.publish(next(steps), "qwen")["version"] == 10
    assert not any(peer.strikes for node in fleet.running() for peer in node.client.peers())


@pytest.mark.slow
@pytest.mark.usefixtures("patient_peers")
def test_hosts_of_every_release_follow_a_one_band_stream(root, tmp_path):
    steps = checkpoints(tmp_path)
    with Fleet(root) as fleet:
        head = add(fleet, "head", CURRENT, storage={"slots": 1}, **{"stream.qwen": {"bands": 1}})
        head.start()
        hosts = [add(fleet, release, released_command(release)) for release in RELEASES]
        for host in hosts:
            host.start()
        fleet.publish(next(steps), "qwen", "--engine-settings", "fp32_head=true")  # a field that they do not know
        for _ in range(4):
            result = fleet.publish(next(steps), "qwen")
            assert result["patch_bytes"] < result["full_bytes"] / 10
        for host in hosts:
            host.command("verify", "--stream", "qwen")
        assert not any(peer.strikes for node in fleet.running() for peer in node.client.peers())
    for host in hosts:  # a log is complete once its daemon has stopped
        assert [each["version"] for each in said(host, "committed") if "how" not in each] == [1, 2, 3, 4, 5]
    assert bands_in_store(head) == {1}


@pytest.mark.parametrize("release", RELEASES)
def test_a_new_host_joins_by_blocks_from_a_release_at_its_site(fleet, tmp_path, release):
    base = next(checkpoints(tmp_path))
    for name, program in (("head", released_command(release)), ("host", CURRENT)):
        add(fleet, name, program, node={"site": "region/one"}).start()
    fleet.publish(base, "qwen", "--base")
    assert [each.get("how") for each in wait_until(lambda: said(fleet.nodes["host"], "committed"))] == ["blocks"]


@pytest.mark.slow
def test_hosts_of_both_releases_join_together_from_a_new_one(fleet, tmp_path):
    base = next(checkpoints(tmp_path))
    for name, program in {"head": CURRENT, "old": released_command(RELEASES[-1]), "x": CURRENT, "y": CURRENT}.items():
        add(fleet, name, program, node={"site": "region/one"}).start()
    fleet.publish(base, "qwen", "--base")
    for host in (fleet.nodes[name] for name in ("old", "x", "y")):
        fleet.check(host, "qwen", 1, files_of(base))
        assert wait_until(lambda host=host: said(host, "committed"))[0].get("how") == "blocks"
        assert not said(host, "peer violated the protocol")


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES[1:])
def test_a_head_with_one_slot_rolls_back_to_a_pin_of_the_other_release(fleet, tmp_path, release):
    released, steps = released_command(release), checkpoints(tmp_path)
    (head := add(fleet, "head", released, storage={"slots": 1, "retain_versions": 1})).start()
    add(fleet, "host", released, storage={"slots": 1}).start()
    for program in (CURRENT, released):  # the upgrade, and the way back
        version = fleet.publish(pinned := next(steps), "qwen")["version"]
        head.client.pin("qwen", version)
        for _ in range(2):
            fleet.publish(next(steps), "qwen")
        switch(head, program)
        assert version in {each.version for each in head.client.versions("qwen") if each.pinned}
        assert head.client.rollback("qwen", version).version == version + 3
        for node in fleet.running():
            fleet.check(node, "qwen", version + 3, files_of(pinned))
    head.command("verify", "--stream", "qwen")


@pytest.mark.parametrize("release", RELEASES[1:])
def test_a_backup_of_the_release_is_restored_and_leads_its_hosts(fleet, root, tmp_path, release):
    released, steps = released_command(release), checkpoints(tmp_path)
    (head := add(fleet, "head", released)).start()
    add(fleet, "old", released).start()
    fleet.publish(next(steps), "qwen")
    token = head.invite()
    head.command("backup", root / "head.tgz")
    fleet.publish(latest := next(steps), "qwen")
    head.kill()
    shutil.rmtree(head.home)

    head.use(CURRENT)
    head.command("restore", root / "head.tgz")
    head.start()
    fleet.check(head, "qwen", 2, files_of(latest))
    add(fleet, "new", CURRENT, token).start()
    assert fleet.publish(next(steps), "qwen")["version"] == 3


@pytest.mark.parametrize(
    ("release", "writes"), [*((each, True) for each in RELEASES), *((each, False) for each in RELEASES[1:])]
)
async def test_a_mirror_of_one_release_is_read_by_another_without_any_peer(fleet, tmp_path, release, writes):
    writer, reader = (released_command(release), CURRENT) if writes else (CURRENT, released_command(release))
    mirror, steps = tmp_path / "mirror", checkpoints(tmp_path)
    mirror.mkdir()
    head = add(fleet, "head", writer)
    set_mirror(head, f"file://{mirror}")
    head.start()
    fleet.publish(next(steps), "qwen")
    await until(lambda: said(head, "mirrored"))
    host = add(fleet, "host", reader)  # it gets the mirror's key when it enrolls
    set_mirror(host, f"file://{mirror}")
    fleet.publish(latest := next(steps), "qwen")
    await until(lambda: said(head, "mirrored")[-1]["version"] == 2)
    head.stop()
    host.start()
    fleet.check(host, "qwen", 2, files_of(latest))
