"""The head trades patch size against CPU time by the links' rates, unless a setting decides."""

import msgspec
import pytest
from daemon.single import EACH_STEP, member_of
from support.storage.weight_formats import write_ranks
from support.streams import read_tree
from support.timing import until

from patchswarm.daemon.config.schema import Limits, Stream
from patchswarm.daemon.config.units import Rate
from patchswarm.daemon.node.net.data.congestion import Reading
from patchswarm.daemon.node.net.link_rate import LAN_RATE, peer_rate
from patchswarm.daemon.node.publish.chunk_sizing import MAX_CHUNK_BYTES, few_chunks, plan_sizes
from patchswarm.daemon.node.publish.link_choice import ABSENCE_S, is_cpu_bound
from patchswarm.protocol.codec.encode.builder import ChunkBuilder
from patchswarm.protocol.gossip.membership import said_at_s

GIB = 1 << 30


@pytest.mark.parametrize(
    ("size", "share", "gbit", "threads", "expected"),
    [
        (4 * GIB, 0.001, 10, 2, True),
        (1024 * GIB, 0.001, 10, 64, True),
        (1024 * GIB, 0.001, 0.5, 64, False),
        (1024 * GIB, 0.1, 10, 64, False),
        (4 * GIB, 0.0001, 0.1, 2, False),
        (GIB // 100, 0.001, 100, 2, False),
    ],
)
def test_one_band_needs_fast_links_a_large_model_and_a_small_patch(size, share, gbit, threads, expected):
    assert is_cpu_bound(size, share, gbit * 1e9 / 8, threads) is expected


def test_a_measured_rate_counts_and_only_a_near_peer_is_assumed_to_be_fast():
    def lane(rtt_s, acked):
        return Reading(rtt_s, rtt_s, 0, acked, delivery_rate=1000)

    assert peer_rate([lane(0.001, GIB), lane(0.001, GIB), lane(0.001, 10)]) == 2000
    assert [peer_rate([lane(rtt_s, 10)]) for rtt_s in (0.001, 0.05)] == [LAN_RATE, 0]
    assert peer_rate([]) == 0


@pytest.mark.parametrize(
    ("size", "relays", "threads", "jobs"), [(4, [1], 2, 8), (4, [4, 4], 2, 64), (1024, [], 64, 448)]
)
def test_fast_links_get_just_enough_chunks_for_threads_and_relays(size, relays, threads, jobs):
    size = size * GIB + 1000
    wanted = few_chunks(size // 1000, relays, threads)
    job_bytes, _ = plan_sizes(size, 0.001, wanted, incremental=True, fast_links=True)
    assert 0.9 * jobs < size / job_bytes <= jobs == wanted
    assert job_bytes / 1000 < MAX_CHUNK_BYTES


async def test_the_choice_follows_the_peers_the_upload_limit_and_the_setting(head, root, monkeypatch):
    def bands():
        return head.node._context.codec_for("s", 64 * GIB, 0.001).bands

    def configure(**sections):
        head.node.reconfigure(msgspec.structs.replace(head.config, **sections))

    assert bands() == 4
    async with member_of(head, root, **EACH_STEP) as member:
        await head.publish("s", write_ranks(root / "0", 0, [0]))
        await member.committed("s", 1)
        monkeypatch.setattr("patchswarm.daemon.node.net.link_rate.MEASURED_BYTES", GIB)
        assert bands() == 1
        configure(limits=Limits(upload=Rate(10_000_000)))
        assert bands() == 4

        used, build = set(), ChunkBuilder.__init__
        monkeypatch.setattr(ChunkBuilder, "__init__", lambda *given: used.add(given[1].bands) or build(*given))
        configure(stream={"s": Stream(bands=2)})
        await head.publish("s", write_ranks(root / "1", 1, [0]))
        assert used == {2}
        assert read_tree((await member.committed("s", 2)).path) == read_tree(root / "1")


async def test_a_host_that_rebuilds_on_demand_gets_one_band_even_while_it_is_briefly_away(head, root, monkeypatch):
    gossip = head.driver.swarm.gossip

    def bands(now_s=None, **fields):
        with monkeypatch.context() as patch:
            patch.setitem(gossip.nodes, node, msgspec.structs.replace(gossip.nodes[node], **fields))
            patch.setattr(gossip.members, "unix_s", now_s or gossip.members.unix_s)
            return head.node._context.codec_for("s", 1000, 0.001).bands

    async with member_of(head, root, **EACH_STEP) as member:
        node = member.driver.node
        await until(lambda: node in gossip.nodes)
        assert (bands(), bands(on_demand=True)) == (4, 1)
        assert bands(on_demand=True, follow=("other",)) == bands(on_demand=True, seeding=("s",)) == 4
    said_s = said_at_s(gossip.nodes[node])
    assert bands(said_s + ABSENCE_S - 1, on_demand=True, stopped=True) == 1
    assert bands(said_s + ABSENCE_S, on_demand=True, stopped=True) == 4
    assert bands(on_demand=True, stopped=True, unlisted=True) == 4
    head.node.reconfigure(msgspec.structs.replace(head.config, stream={"s": Stream(bands=4)}))
    assert bands(on_demand=True) == 4
