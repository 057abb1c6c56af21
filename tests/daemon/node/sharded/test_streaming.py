"""Hosts download a sharded patch while it is being encoded, and verify it by its leaf sum."""

import asyncio
import contextlib
import shutil
from types import SimpleNamespace

import msgspec
import pytest
from daemon.nodes import free_port
from msgspec.structs import astuple, replace
from support.ranks.socket_ranks import Ranks, steps
from support.storage.sums import sums_of_files
from support.timing import until

from patchswarm.daemon.ipc.errors import InvalidRequestError
from patchswarm.daemon.node.replica.building import builder
from patchswarm.daemon.node.replica.building.patch_reader import read_layout, read_sums
from patchswarm.daemon.node.sharded import part
from patchswarm.protocol.errors import MessageError
from patchswarm.protocol.sharding.records import Mode
from patchswarm.protocol.wire.encryption import INDEX_ENTRY
from patchswarm.protocol.wire.messages import NewChunks

pytestmark = pytest.mark.extended


@pytest.fixture
async def fleet(head, root):
    @contextlib.asynccontextmanager
    async def publishing(data, **options):
        ranks = await asyncio.to_thread(Ranks, [head.config.local.socket, member.config.local.socket], data, **options)
        try:
            await until(lambda: head.driver.swarm.assembling)
            (ranks.attempt,) = head.driver.swarm.assembling
            yield ranks
        finally:
            await asyncio.to_thread(ranks.close)

    async def commit(ranks, parts=None, *, has_sums=True):
        result = await asyncio.to_thread(ranks.commit, parts)
        folder = (await host.committed("s", result.version)).path
        assert (folder / "weights").read_bytes() == ranks.data
        made = [each for each in head.driver.swarm.gossip.routes("s") if each.version == result.version]
        expected = sums_of_files(read_layout(head.store, made[0]), folder) if has_sums else b""
        assert {read_sums(head.store, patch) for patch in made} == {expected}
        return result

    async def download(ranks):
        """Encode the member's part, and return the names of its chunks once the host has them all."""
        count = await asyncio.to_thread(ranks.encode, 1)
        count = min(count, ranks.numberings[1].count)
        await until(lambda: (patch := patches(host).get(ranks.attempt)) and patch.have.data.bit_count() == count > 0)
        return [name for name, _ in patches(host)[ranks.attempt].chunks.values()]

    member = await head.add("trainer", site=head.config.node.site, listen=f"127.0.0.1:{free_port()}")
    host = await head.add("host", site="c")
    return SimpleNamespace(member=member, host=host, publishing=publishing, commit=commit, download=download)


def patches(node):
    return node.driver.swarm.downloader.inventory.patches


def unnamed(node):
    return [name for name in node.store.names() if not node.driver.swarm.downloader.inventory.is_named(name)]


async def test_a_host_downloads_one_part_before_another_is_encoded_and_needs_no_blake3(fleet, monkeypatch):
    monkeypatch.setattr(builder, "read_digests", None)
    for version, data in zip((1, 2, 3), steps(), strict=False):
        async with fleet.publishing(data) as ranks:
            names = await fleet.download(ranks)
            result = await fleet.commit(ranks)
        patch = patches(fleet.host)[ranks.attempt]
        assert set(names) < {name for name, _ in patch.chunks.values()}
        assert (result.version, result.patch_bytes < len(data) / 20) == (version, version > 1)
        assert fleet.host.node.replicas["s"].current().proven


async def test_sums_stay_right_in_every_mode_and_after_a_share_is_lost(fleet):
    for mode, data in zip((None, Mode.BOTH, Mode.SNAPSHOT, None, Mode.INCREMENTAL, None), steps(), strict=False):
        if mode is Mode.INCREMENTAL:
            shutil.rmtree(fleet.member.config.storage.slot_dir / ".shares")
        async with fleet.publishing(data, mode=mode) as ranks:
            await fleet.commit(ranks)


async def test_an_unchanged_version_has_sums_exactly_if_every_node_reports_them(fleet, monkeypatch):
    data = next(steps())
    for has_sums in (False, True, True, False):
        async with fleet.publishing(data) as ranks:
            with monkeypatch.context() as patched:
                if not has_sums:
                    packs = iter([part.pack, lambda report: msgspec.msgpack.encode(astuple(report)[:8])])
                    patched.setattr(part, "pack", lambda report, packs=packs: next(packs)(report))
                await fleet.commit(ranks, has_sums=has_sums)


async def test_a_node_that_runs_out_of_indexes_has_the_patch_numbered_again(head, fleet):
    versions = steps()
    async with fleet.publishing(next(versions), indexes=1) as ranks:
        await fleet.download(ranks)
        assert ranks.counts[1][0] > 1
        await fleet.commit(ranks)
    for node in (head, fleet.member, fleet.host):
        await until(lambda node=node: ranks.attempt not in patches(node) and not unnamed(node))

    async with fleet.publishing(data := next(versions)) as ranks:
        assert (await fleet.commit(ranks)).patch_bytes < len(data) / 20


@pytest.mark.parametrize("sealed", [False, True])
async def test_an_abandoned_publish_leaves_no_chunks_and_the_next_is_small(head, fleet, sealed):
    versions = steps()
    async with fleet.publishing(next(versions)) as ranks:
        await fleet.commit(ranks)
    async with fleet.publishing(next(versions)) as ranks:
        names = await fleet.download(ranks)
        if sealed:
            await asyncio.to_thread(ranks.seal)

    async with fleet.publishing(data := next(versions)) as ranks:
        result = await fleet.commit(ranks)

    assert (result.version, result.patch_bytes < len(data) / 20) == (2, True)
    for node in (head, fleet.member, fleet.host):
        await until(lambda node=node: not any(map(node.store.has, names)) and not unnamed(node))


async def test_announcements_that_arrive_out_of_order_do_not_delete_the_only_copy_of_a_part(fleet):
    member = fleet.member
    async with fleet.publishing(next(steps())) as ranks:
        names = await fleet.download(ranks)
        parts = await asyncio.to_thread(ranks.seal)
        opening = patches(member)[ranks.attempt].opening
        for version in (1, 2):
            member.driver.swarm.downloader.learned(replace(opening, version=version, attempt=bytes([version]) * 16), 0)
        assert ranks.attempt in patches(member)
        await fleet.commit(ranks, parts)
    assert all(map(member.store.has, names))


async def test_the_head_lists_only_a_nodes_own_chunks_and_signs_only_what_it_listed(head, fleet):
    async with fleet.publishing(next(steps())) as ranks:
        take, own = head.driver.swarm.assembling[ranks.attempt], ranks.numberings[1]

        def name(node, first):
            take(node.driver.node, NewChunks(ranks.attempt, first, INDEX_ENTRY.pack(bytes(32), 100)))

        await fleet.download(ranks)
        for node, first in [(fleet.host, 0), (fleet.member, 0), (fleet.member, own.first), (head, own.first)]:
            with pytest.raises(MessageError, match=r"has no part|twice or outside"):
                name(node, first)
        name(fleet.member, own.first + own.count - 1)
        with pytest.raises(InvalidRequestError, match="differ from those it had listed"):
            await asyncio.to_thread(ranks.commit)
    assert head.driver.swarm.gossip.head("s") is None
