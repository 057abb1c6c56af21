"""Which patches retention keeps, and which chunks it deletes."""

import pytest
from msgspec.structs import replace
from support.protocol.versions import Publisher

from patchswarm.daemon.config.schema import Storage
from patchswarm.daemon.node.replica.upkeep.retention import (
    _least_useful,
    delete_chunks,
    entry_routes,
    fitting,
    rollback_chains,
    surplus,
    weak_shortcuts,
)
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.manifest import Route
from patchswarm.storage.chunk_store import ChunkStore
from patchswarm.storage.retention_policy import RetentionLimits

NODE = digest(b"head")


@pytest.fixture
def versions():
    """A snapshot and five incremental patches after it."""
    publisher, made = Publisher(), []
    for number in range(1, 7):
        source = made[-1].digest if made else b""
        made.append(publisher.version(number, node=NODE, source=source, chunks=3, size=1000 if made else 50_000))
    return made


def gone(versions, limits, pinned=(), since=None, now=100.0):
    transitions = [each.transition for each in versions]
    since = {versions[number].attempt: at for number, at in (since or {}).items()}
    pinned = {versions[number].attempt for number in pinned}
    return [each.version for each in surplus(transitions, limits, pinned=pinned, since=since, now=now)]


def test_the_newest_versions_stay_and_older_ones_go_oldest_first(versions):
    assert gone(versions, RetentionLimits(count=2)) == [1, 2, 3, 4]
    assert gone(versions, RetentionLimits(count=6)) == []
    assert gone(versions, RetentionLimits(count=100)) == []
    assert gone(versions, RetentionLimits()) == []


def test_pinned_patches_stay_whatever_the_limits(versions):
    assert gone(versions, RetentionLimits(count=1), pinned=[0, 3]) == [2, 3, 5]
    assert gone(versions, RetentionLimits(count=1, size_bytes=0), pinned=range(6)) == []


def test_bytes_are_limited_too(versions):
    assert gone(versions, RetentionLimits(size_bytes=9_500)) == [1, 2, 3]
    assert gone(versions, RetentionLimits(size_bytes=15_000)) == [1]


def test_patches_over_the_age_limit_are_deleted(versions):
    since = {number: 10.0 * number for number in range(6)}
    assert gone(versions, RetentionLimits(age_s=65), since=since) == [1, 2, 3, 4]


def test_two_patches_to_one_version_count_as_one_version(versions):
    skip = Publisher(seed=9).version(6, node=NODE, source=versions[0].digest, kind=Route.SKIP)
    assert gone([*versions, skip], RetentionLimits(count=1)) == [1, 2, 3, 4, 5]


def test_the_metadata_of_a_registered_base_stays(versions):
    base = Publisher(seed=9).version(1, node=NODE, kind=Route.BASE, chunks=0)
    assert gone([base, *versions[1:]], RetentionLimits(count=1)) == [2, 3, 4, 5]


def test_entry_chains_are_the_cheapest_from_nothing_and_from_each_base(versions):
    transitions = [each.transition for each in versions]
    head = versions[-1].digest
    assert entry_routes(transitions, head) == {each.attempt for each in versions}
    full = Publisher(seed=9).version(6, node=NODE, chunks=1, size=100)
    shortcut = full.transition.__class__("qwen", 1, 6, Route.FULL, b"", head, full.attempt, full.transition.parts)
    assert entry_routes([*transitions, shortcut], head) == {full.attempt}


def test_older_steps_fill_the_room_with_their_metadata(versions):
    snapshot, *steps = (each.transition for each in versions)
    step_bytes = sum(map(len, (versions[1].chunks | versions[1].lists).values()))

    def spared(model_bytes, free_bytes=1 << 40, also=(), **storage):
        found = fitting(steps[3::-1], [*also, *steps], steps[:4], Storage(**storage), model_bytes, free_bytes)
        return [each.version for each in steps if each.attempt in found]

    assert spared((3 * step_bytes + 50) / 0.55) == [4, 5]
    assert spared((3 * step_bytes - 50) / 0.55) == [5]
    assert spared(135_000) == [2, 3, 4, 5]
    assert spared(135_000, also=[snapshot]) == [4, 5]
    assert spared(135_000, free_bytes=6_000) == [5]
    assert spared(135_000, retain_bytes=2 * step_bytes + 50) == [5]
    assert spared(135_000, memory_limit=9 * 1024) == [4, 5]


def test_a_cumulative_patch_gives_way_only_to_stored_steps_of_about_its_size(versions):
    def is_weak(size, steps):
        skip = Publisher(seed=9).version(6, node=NODE, source=versions[0].digest, kind=Route.SKIP, chunks=1, size=size)
        here = [replace(skip.transition, target=versions[-1].digest), *(each.transition for each in steps)]
        return weak_shortcuts(here, here) == {skip.attempt}

    assert is_weak(14_000, versions)
    assert not is_weak(7_000, versions)
    assert not is_weak(14_000, versions[2:])


# -- deleting ------------------------------------------------------------------------------------------------


@pytest.fixture
def store(tmp_path, versions):
    made = ChunkStore(tmp_path / "chunks")
    for each in versions:
        for name, sealed in (each.chunks | each.lists).items():
            made.put(name, sealed)
    return made


def test_only_the_data_and_metadata_of_dropped_patches_is_deleted(store, versions):
    old, new = versions[:2], versions[2:]
    count = delete_chunks(store, [each.transition for each in old], [each.transition for each in new])
    assert count == sum(len(each.chunks) + len(each.lists) for each in old)
    assert set(store.names()) == {name for each in new for name in (*each.chunks, *each.lists)}


def test_metadata_shared_with_a_kept_patch_stays(store, versions):
    one = versions[0].transition
    layout = one.parts[0].layout
    two = replace(versions[1].transition, parts=(replace(versions[1].transition.parts[0], layout=layout),))
    delete_chunks(store, [one], [two])
    assert all(store.has(name) for name, _ in layout.chunks)
    assert not any(store.has(name) for name in versions[0].chunks)


def test_a_patch_without_its_index_can_be_deleted(store, versions):
    index = versions[0].transition.parts[0].index
    store.remove(index.chunks[0][0])
    delete_chunks(store, [versions[0].transition, versions[1].transition], [])
    assert not any(store.has(name) for name in (*versions[1].chunks, *versions[0].lists))


def test_chunks_known_only_from_pages_are_deleted_with_their_patch(store, versions):
    old, new = versions[0], versions[1]
    store.remove(old.transition.parts[0].index.chunks[0][0])
    count = delete_chunks(store, [old.transition], [new.transition], old.chunks)
    assert count == len(old.chunks) + len(old.lists) - 1
    assert all(store.has(name) for name in new.chunks)


def test_deleting_twice_deletes_once(store, versions):
    transitions = [versions[0].transition]
    assert delete_chunks(store, transitions, []) > 0
    assert delete_chunks(store, transitions, []) == 0


@pytest.mark.parametrize(("size_bytes", "needed"), [(None, 5), (165_000, 5), (164_999, 0)])
def test_the_chain_to_the_oldest_retained_version_stays_if_it_fits(versions, size_bytes, needed):
    here = [each.transition for each in versions]
    kept = rollback_chains(here, here, here[:4], RetentionLimits(2, size_bytes))
    assert kept == {each.attempt for each in here[:needed]}


@pytest.mark.parametrize(
    ("size_bytes", "spared_bytes", "deleted"),
    [(0, 0, []), (20, 0, [1, 2]), (21, 0, [1, 2, 3]), (99, 6000, [1, 2, 3, 4]), (99, 5999, [1, 2, 3, 4, 5])],
)
def test_a_full_disk_takes_no_more_than_it_needs_and_spares_the_newest_steps(
    versions, size_bytes, spared_bytes, deleted
):
    patches = [each.transition for each in reversed(versions)]
    assert [each.version for each in _least_useful(patches, lambda _: 10, size_bytes, spared_bytes)] == deleted
