"""Space for the whole download is reserved before the first request. Without space, nothing is requested."""


class Disk:
    """A disk of limited size that records the reservations made."""

    def __init__(self, free):
        self.free = free
        self.asked = []
        self.aside = {}

    def ask(self, stream, size, version):
        self.asked.append((size, version))
        self.aside.pop(stream, None)
        fits = sum(self.aside.values()) + size <= self.free
        if fits:
            self.aside[stream] = size
        return fits


def watched(world, disk):
    """A head and a member, with the space that was reserved at each of the member's requests."""
    head, member = world.fleet(b=1)
    member.swarm.downloader.planner.room = disk.ask
    world.run(5)
    covered = []
    send = world.send

    def sending(host, wire, message):
        if host is member and type(message).__name__ == "Request":
            covered.append(disk.aside.get(world.publisher.stream, 0))
        send(host, wire, message)

    world.send = sending
    return head, member, covered


def received(world, version, member):
    return sum(world.received[member.name, name] for name in version.chunks)


def test_a_whole_version_is_reserved_before_its_first_chunk_is_requested(world):
    disk = Disk(10**9)
    head, member, covered = watched(world, disk)
    version = world.draft(head, chunks=24)
    head.begin(version)
    head.finish(version)
    world.until(lambda: member.has(version), 10)
    whole = sum(map(len, version.chunks.values()))
    assert covered[0] >= whole
    assert all(size > 0 for size in covered)
    assert {version for _, version in disk.asked if version} == {100 * whole}


def test_nothing_is_requested_until_there_is_space(world):
    disk = Disk(0)
    head, member, covered = watched(world, disk)
    version = world.publish(head, chunks=8)
    world.run(20)
    assert covered == []
    assert received(world, version, member) == 0
    disk.free = 10**9
    world.until(lambda: member.has(version), 5)


def test_the_reservation_shrinks_as_chunks_arrive_and_ends_with_the_last(world):
    disk = Disk(10**9)
    head, member, _ = watched(world, disk)
    head.uplink = 200_000.0
    version = world.publish(head, chunks=40)
    world.until(lambda: received(world, version, member) >= 20, 60)
    world.run(1.5)
    missing = sum(len(data) for name, data in version.chunks.items() if name not in member.store)
    assert 0 < disk.aside[world.publisher.stream] < sum(map(len, version.chunks.values()))
    assert disk.aside[world.publisher.stream] >= missing
    world.until(lambda: member.has(version), 60)
    world.run(1.5)
    assert disk.aside[world.publisher.stream] == 0


def test_an_unfinished_patch_is_reserved_at_the_size_of_the_previous_one(world):
    disk = Disk(10**9)
    head, member, covered = watched(world, disk)
    first = world.publish(head, chunks=8)
    world.until(lambda: member.has(first), 10)
    step = world.publish(head, chunks=8)
    world.until(lambda: member.has(step), 10)
    version = world.draft(head, chunks=8)
    del covered[:]
    head.begin(version)
    head.send_pages(version, 1)
    world.run(2)
    assert covered
    assert covered[0] >= sum(map(len, step.chunks.values()))


def test_a_disk_that_fills_in_mid_download_pauses_it(world):
    disk = Disk(10**9)
    head, member, covered = watched(world, disk)
    head.uplink = 200_000.0
    version = world.publish(head, chunks=40)
    world.until(lambda: received(world, version, member) >= 5, 60)
    disk.free = 0
    world.run(3)
    here, asked = received(world, version, member), len(covered)
    world.run(10)
    assert len(covered) == asked
    assert here <= received(world, version, member) < 40
    disk.free = 10**9
    world.until(lambda: member.has(version), 60)


def test_a_head_reserves_no_download_for_its_own_publish(world):
    (head,), disk = world.fleet(), Disk(0)
    head.swarm.downloader.planner.room = disk.ask
    head.begin(world.draft(head))
    world.run(2)
    assert set(disk.asked) == {(0, 0)}
