"""Joiners trade a snapshot's chunks, so that the head or the mirror uploads little more than one copy."""

import pytest
from support.protocol.swarm_world import Liar, World

from patchswarm.protocol.ids import digest
from patchswarm.protocol.scheduler import late_imports
from patchswarm.protocol.wire.manifest import Head

CHUNKS, CHUNK_BYTES, RATE = 120, 300_000, 2e6
COPY_S = CHUNKS * CHUNK_BYTES / RATE


class Uploads(Liar):
    """Counts the data chunks that a host sends."""

    count = 0

    def chunk(self, sealed, *, secure):
        self.count += len(sealed) == CHUNK_BYTES
        return sealed


class Join:
    """A head at site `a` with an old snapshot, whose chunk assignment is gone, and one step."""

    def __init__(self, chunks=CHUNKS):
        self.world = World(seed=5)
        (self.head,) = self.world.fleet()
        self.head.uplink, self.head.liar = RATE, Uploads()
        self.snapshot = self.world.publish(self.head, chunks=chunks, size=CHUNK_BYTES)
        self.last = self.world.publish(self.head, chunks=1, size=100)
        self.world.run(1)
        self.hosts, self.mirrored = [], 0

    def add(self, sites, uplink=RATE):
        """Start one host for each letter."""
        new = [self.world.add(f"{site}{len(self.hosts) + n}", site, uplink=uplink) for n, site in enumerate(sites)]
        for host in new:
            host.liar = Uploads()
        self.hosts += new
        return new

    def finish(self, hosts=None):
        """Return the time until the hosts have joined, in units of one upload. They then announce their version."""
        took_s = self.world.until(lambda: self.world.all_have(self.last, hosts or self.hosts), 20 * COPY_S)
        for host in (each for each in hosts or self.hosts if each.alive):
            host.record_fields = {"heads": (Head("qwen", 1, 2, self.last.digest),)}
            host._announce()
            host.act()
        return took_s / COPY_S

    def copies(self, host=None):
        return (host or self.head).liar.count / CHUNKS

    def use_mirror(self):
        """Delete the head's chunks, and let each host read them at RATE from a mirror, four at a time."""
        contents, world = dict(self.head.store), self.world
        self.head.store.clear()
        for version in self.snapshot, self.last:
            self.head.swarm.downloader.deleted(version.attempt)

        def read(host):
            mirror = host.swarm.downloader.mirror_fallback
            mirror.holds("qwen", frozenset((self.snapshot.attempt, self.last.attempt)))
            orders = mirror.orders(1, world.now_s) if host.alive else []
            world.later(4 * CHUNK_BYTES / RATE if orders else 0.5, lambda: store(host, orders))

        def store(host, orders):
            for order in orders if host.alive else ():
                self.mirrored += order.name in self.snapshot.chunks
                host.store[order.name] = contents[order.name]
                host.swarm.downloader.stored(order.name, world.now_s)
                host.swarm.downloader.mirror_fallback.close(order, world.now_s, arrived=True)
                host.act()
            read(host)

        for host in self.hosts * 4:
            read(host)


@pytest.mark.extended
def test_joiners_at_the_site_of_the_head_take_one_copy_from_it():
    join = Join()
    join.add("aaa")
    assert join.finish() < 1.5
    assert join.copies() < 1.15


@pytest.mark.extended
@pytest.mark.parametrize("sites", ["a" * 6, "bcdefg", "bbbcccddd", "aabbcc"])
def test_the_head_uploads_little_more_than_one_copy_wherever_the_joiners_are(sites):
    join = Join()
    join.add(sites)
    assert join.finish() < 1.8
    # With six sites, the order of sets decides, and gives 1.17 to 1.52.
    assert join.copies() < (1.7 if sites in {"aabbcc", "bcdefg"} else 1.5), (
        "its neighbors and the other sites each take one at most"
    )


@pytest.mark.extended
@pytest.mark.parametrize("sites", ["b" * 10, "bcdefg", "bbccdd"])
def test_so_does_a_mirror(sites):
    join = Join()
    join.add(sites, uplink=10 * RATE)
    join.use_mirror()
    join.finish()
    assert CHUNKS <= join.mirrored < 1.2 * CHUNKS


@pytest.mark.extended
@pytest.mark.parametrize("site", "ab")
def test_later_joiners_spare_the_head_and_take_one_copy_from_a_host_that_serves(site):
    join = Join()
    (first,) = join.add("a", uplink=4 * RATE)
    join.finish()
    join.add(site * 4)
    join.finish()
    assert join.copies() < 1.3, "each of them tries its rate"
    assert join.copies(first) < 1.2


@pytest.mark.extended
@pytest.mark.parametrize("sites", ["aaaa", "bcde"])
@pytest.mark.parametrize("fate", ["preempted", "idle"])
def test_a_joiner_that_stops_delays_the_others_only_until_they_notice(sites, fate):
    join = Join()
    lost, *others = join.add(sites)
    join.world.run(COPY_S / 3)
    lost.stop() if fate == "preempted" else lost.swarm.downloader.hold_off(join.world.now_s + 1000)
    assert 1 / 3 + join.finish(others) < (1.35 if fate == "preempted" else 1.5)
    assert join.copies() < 1.35


@pytest.mark.extended
@pytest.mark.parametrize("sites", ["aa", "bc"])
def test_a_joiner_turns_to_the_head_if_the_only_other_holder_is_slow(sites):
    join = Join()
    join.add(sites[0], uplink=RATE / 10)
    join.finish()
    join.add(sites[1])
    assert join.finish() < 1.5


@pytest.mark.extended
def test_joiners_go_on_from_the_head_when_their_neighbor_deletes_the_snapshot():
    join = Join()
    (first,) = join.add("b")
    join.finish()
    later = join.add("bbb")
    join.world.run(COPY_S / 2)
    for name in join.snapshot.chunks:
        del first.store[name]
    first.swarm.downloader.deleted(join.snapshot.attempt)
    assert join.finish(later) < 1
    assert join.copies() < 1.8


def test_a_small_download_waits_for_no_other_joiner():
    join = Join(chunks=10)
    idle, host = join.add("aa")
    idle.swarm.downloader.hold_off(join.world.now_s + 1000)
    assert join.finish([host]) * COPY_S < late_imports.PATIENCE_S


def test_a_lone_joiner_takes_the_chunks_in_order_so_that_it_can_write_them_so():
    join = Join()
    (host,) = join.add("b")
    join.finish()
    assert [name for name in host.store if name in join.snapshot.chunks] == list(join.snapshot.chunks)


@pytest.mark.extended
def test_a_neighbor_that_copies_blocks_gets_no_share_of_the_snapshot():
    join = Join()
    copier, host = join.add("bb")
    copier.record_fields = {"slot_heads": (Head("qwen", 1, 2, join.last.digest),)}
    copier._announce()
    copier.swarm.downloader.hold_off(join.world.now_s + 1000)
    took_s = join.world.until(lambda: join.snapshot.chunks.keys() <= host.store.keys())
    assert took_s < COPY_S + late_imports.PATIENCE_S


def stuck(join, hosts, copies=None):
    """Keep hosts from downloading. `copies` is the version whose blocks they say they copy."""
    for host in hosts:
        host.swarm.downloader.hold_off(join.world.now_s + 1000)
        if copies:
            copy_blocks(host, *copies)


def copy_blocks(host, number, version):
    host.record_fields = {"slot_heads": (Head("qwen", 1, number, version.digest),)}
    host._announce()


def last_importer(hosts):
    """Return the host that is the last to get a share, and the others."""
    *others, last = sorted(hosts, key=lambda host: digest(b"border" + host.node))
    return last, others


@pytest.mark.extended
def test_a_joiner_does_not_wait_for_ever_for_many_that_are_stuck():
    join = Join()
    host, others = last_importer(join.add("a" * 14))
    stuck(join, others)
    assert join.finish([host]) < 3, "30 s of waiting and one copy"


@pytest.mark.extended
@pytest.mark.parametrize("copies_too", [False, True])
def test_neighbors_that_copy_blocks_get_no_share_of_the_steps_before_their_version(copies_too):
    join = Join(chunks=1)
    join.last = join.world.publish(join.head, chunks=CHUNKS, size=CHUNK_BYTES)
    latest = join.world.publish(join.head, chunks=1, size=100)
    join.world.run(1)
    host, others = last_importer(join.add("aaaa"))
    stuck(join, others, (4, latest))
    if copies_too:
        copy_blocks(host, 4, latest)
    took_s = join.world.until(lambda: join.last.chunks.keys() <= host.store.keys(), 20 * COPY_S)
    assert took_s < COPY_S + late_imports.PATIENCE_S
