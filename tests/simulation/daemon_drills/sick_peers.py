"""A peer that is connected but gives nothing costs the others no more than a dead one."""

import asyncio
import math

from patchswarm.daemon.node.net.block_uploader import BlockUploader
from patchswarm.daemon.node.net.data.chunk_io import ChunkIo
from patchswarm.daemon.node.net.range_transfer import RangeTransfer

from .stage import drill

# Each drill has a process of its own, so replaced methods need not be put back.


def hosts_at(s, sites):
    hosts = [s.fleet.join(on_demand=True, site=site) for site in sites]
    for each in hosts:
        s.follow(each, 30)
    s.sleep(5)
    return hosts


def hang_uploads(s, machines):
    """Have the machines' reads for peers wait as long as they are in the list. Simulated disks never read slowly."""

    def hanging(real):
        async def call(*arguments, **options):
            while any(each.host is s.world.scheduler.process.host for each in machines):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            return await real(*arguments, **options)

        return call

    for owner, name in (ChunkIo, "open"), (ChunkIo, "load"), (BlockUploader, "send"), (RangeTransfer, "_send"):
        setattr(owner, name, hanging(getattr(owner, name)))


@drill("hung_disk", False, has_small_chunks=True, hosts=0, tier="extended")
@drill("full_disk", True, has_small_chunks=True, hosts=0, tier="extended")
def a_site_whose_relay_cannot_store_delays_only_one_step(s, is_full):
    s.publish()
    sick, healthy = hosts_at(s, "bc")
    if is_full:
        sick.disk.capacity_bytes = 0
    else:
        s.slow_disk(sick, math.inf, writes_too=True)
    for timeout_s in (5, 0.5, 0.5):
        s.publish(share=0.3)
        s.follow(healthy, timeout_s)
        s.sleep(6)
    s.slow_disk(sick, 0)
    s.fleet.heal()
    s.follow(sick, 60)


@drill(hosts=0, tier="extended")
def a_new_host_joins_from_another_site_if_its_neighbor_cannot_read(s):
    s.publish(2)
    hang_uploads(s, sick := hosts_at(s, "b"))
    s.follow(s.fleet.join(on_demand=True, site="b"), 25)
    sick.clear()


@drill(hosts=0, tier="extended")
def a_host_catches_up_once_the_only_holder_reads_again(s):
    s.publish()
    (host,) = hosts_at(s, "b")
    hang_uploads(s, sick := [s.head])
    s.publish()
    s.sleep(45)
    sick.clear()
    s.follow(host, 5)


@drill(hosts=0, tier="extended")
def a_path_that_drops_even_small_segments_is_named(s):
    s.publish()
    (host,) = hosts_at(s, "b")
    s.narrow(s.head, host, segment_bytes=1000)
    s.publish(8)
    s.sleep(60)
    (problem,) = (each for each in s.call(host, "node").problems if "keep stalling" in each)
    assert s.head.host.address in problem
    assert "the path drops large packets" in problem
    s.world.network.narrow_paths.clear()
    s.follow(host, 30)
    s.sleep(25)
    assert s.call(host, "node").problems == []
