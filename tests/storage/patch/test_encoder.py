"""One pass over a new checkpoint: exact for every reader, whatever has flipped on the head."""

import os

import numpy as np
import pytest
from storage.patch.head import Head
from support.streams import Stream, flip, manifest_of, model, safetensors_bytes

from patchswarm.protocol.codec.chunk import ChunkBuilder, CodecOptions, Span, encode_spans
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.storage.errors import SourceChangedError, StorageError
from patchswarm.storage.patch.encoder import DiffStoppedError
from patchswarm.storage.patch.snapshot import encode_part
from patchswarm.storage.patch.sources import Checker, Parent
from patchswarm.storage.verify import block_digests

pytestmark = pytest.mark.usefixtures("silent_damage")


def files_of_slot(slots, twin):
    (slot,) = [slot for slot in slots.slots() if slot.twin is twin]
    return slot.path / "model-00001.safetensors"


@pytest.fixture
def head(tmp_path):
    return Head(tmp_path)


def rebuilt(tmp_path, head, order=None):
    """What a host that holds exactly version 1 makes of the chunks, in any order."""
    reader = Stream(tmp_path / "reader", count=2)
    reader.add(1, head.stream.trees[1])
    reader.commit(None, 1)
    reader.add(2, head.stream.trees[2])
    building = reader.slots.begin(reader.source(2).layout, reader.slots.find(manifest_of(1)))
    contents = head.contents()
    for number in order if order is not None else range(len(contents)):
        building.apply(contents[number])
    slot = building.commit(1, 2, manifest_of(2), "", proven=False)
    return reader.holds(slot, 2)


def test_a_step_leads_every_reader_to_the_trainers_bytes(head, tmp_path):
    found, slot = head.publish()
    assert head.stream.holds(slot, 2)
    assert rebuilt(tmp_path, head)
    assert (found.distrusted_blocks, found.mended_jobs) == (0, 0)
    assert bytes(found.digests) == block_digests(head.stream.source(2), 1)
    assert [made.ordinal for made in found.chunks] == list(range(len(found.chunks)))
    assert sorted(made.name for made in head.made) == sorted(made.name for made in found.chunks)
    assert head.advanced == head.stream.source(2).layout.size


def test_what_a_pass_noted_vouches_for_its_version_without_the_digests(head):
    found, _ = head.publish(checks=head.checks(), digests=bytes(len(head.digests)))
    assert found.distrusted_blocks == 0
    source = head.stream.source(2)
    blocks = [source.read(*block).data for block in source.layout.blocks()]
    assert bytes(found.checks) == b"".join(Checker(block).digest() for block in blocks)


@pytest.mark.parametrize("offset", [5, 60_001])
def test_checks_that_are_not_of_this_version_leave_it_to_the_digests(head, tmp_path, offset):
    flip(files_of_slot(head.stream.slots, twin=False), offset)
    found, slot = head.publish(checks=bytes(7))
    assert found.distrusted_blocks == 1
    assert head.stream.holds(slot, 2)
    assert rebuilt(tmp_path, head)


@pytest.mark.extended
def test_every_size_of_job_and_chunk_leads_there(tmp_path):
    for number, options in enumerate(({"job_bytes": 64 * BLOCK_BYTES}, {"chunk_bytes": 1}, {"threads": 1})):
        head = Head(tmp_path / str(number))
        head.publish(**options)
        assert rebuilt(tmp_path / str(number), head)


@pytest.mark.parametrize("noted", [False, True], ids=["digests", "checks"])
@pytest.mark.parametrize("offset", [5, 500, 20_000, 60_001])
def test_a_flipped_bit_in_the_parent_is_sent_whole_and_published_exactly(head, tmp_path, offset, noted):
    flip(files_of_slot(head.stream.slots, twin=False), offset)
    found, slot = head.publish(checks=head.checks() if noted else b"")
    assert found.distrusted_blocks == 1
    assert head.stream.holds(slot, 2)
    count = len(found.chunks)
    assert rebuilt(tmp_path, head, reversed(range(count)))


@pytest.mark.parametrize("offset", [5, 500, 20_000, 60_001])
def test_a_flipped_bit_in_the_spare_costs_nobody_anything(head, tmp_path, offset):
    flip(files_of_slot(head.stream.slots, twin=True), offset)
    found, slot = head.publish()
    assert (found.distrusted_blocks, found.mended_jobs) == (0, 1)
    assert head.stream.holds(slot, 2)
    assert rebuilt(tmp_path, head, reversed(range(len(found.chunks))))
    clean = Head(tmp_path / "clean")
    assert {made.name for made in clean.publish()[0].chunks} == {made.name for made in found.chunks}


def test_bits_flipped_in_both_are_no_harder(head, tmp_path):
    for twin in (False, True):
        for offset in (100, 40_000):
            flip(files_of_slot(head.stream.slots, twin=twin), offset + twin)
    found, slot = head.publish()
    assert found.distrusted_blocks == 1
    assert head.stream.holds(slot, 2)
    assert rebuilt(tmp_path, head)


def test_a_spare_full_of_noise_is_mended(head, tmp_path):
    path = files_of_slot(head.stream.slots, twin=True)
    path.write_bytes(np.random.default_rng(1).bytes(path.stat().st_size))
    found, slot = head.publish()
    assert found.mended_jobs >= 1
    assert head.stream.holds(slot, 2)


def straddling(seed, moved=0):
    """F32 values that no block boundary respects: the header has an odd length."""
    values = np.random.default_rng(seed).standard_normal(3 * BLOCK_BYTES // 4).astype(np.float32)
    if moved:
        values.view(np.uint32)[::3] += moved
    data = safetensors_bytes({"w": ("F32", (len(values),), values.tobytes())})
    length = int.from_bytes(data[:8], "little")
    return {"model.safetensors": (length + 1).to_bytes(8, "little") + data[8 : 8 + length] + b" " + data[8 + length :]}


@pytest.mark.extended
@pytest.mark.parametrize("share", [0, 1])
def test_values_that_lie_across_the_blocks_of_two_jobs_are_compared_by_the_job_that_writes_them(tmp_path, share):
    head = Head(tmp_path, one=straddling(1), two=straddling(1, 1) if share else straddling(2))
    found, slot = head.publish(job_bytes=BLOCK_BYTES, threads=4)
    assert found.mended_jobs == 0
    assert head.stream.holds(slot, 2)


def test_without_a_building_the_chunks_are_checked_in_memory(head, tmp_path):
    held = head.stream.slots.find(manifest_of(1))
    with head.stream.slots.hold(held) as files:
        head.diff(Parent(files, head.digests), None).run()
    assert rebuilt(tmp_path, head)
    assert len(head.stream.slots.slots()) == 2


def test_a_whole_version_that_does_not_shrink_goes_into_as_many_chunks_as_were_asked_for(tmp_path):
    noise = np.random.default_rng(1).bytes(2 * BLOCK_BYTES)
    layers = {str(n): ("U8", (BLOCK_BYTES,), noise[n * BLOCK_BYTES :][:BLOCK_BYTES]) for n in range(2)}
    head = Head(tmp_path, two={"model.safetensors": safetensors_bytes(layers)})
    found = head.diff(None, None, chunk_bytes=1 << 20).run()
    sizes = sorted(made.size for made in found.chunks if made.size > 1 << 10)  # one more has the header
    assert len(sizes) == 8
    assert sizes[-1] - sizes[0] < 1 << 14


def test_a_chunk_leaves_while_the_next_of_its_block_is_still_to_be_encoded(tmp_path, monkeypatch):
    noise = np.random.default_rng(1).bytes(BLOCK_BYTES)
    head = Head(tmp_path, two={"model.safetensors": safetensors_bytes({"0": ("U8", (BLOCK_BYTES,), noise)})})
    made_before = []

    def encode(*arguments):
        made_before.append(len(head.made))
        return encode_part(*arguments)

    monkeypatch.setattr("patchswarm.storage.patch.snapshot.encode_part", encode)
    head.diff(None, None, chunk_bytes=1 << 20, threads=1).run()
    assert made_before == [0, 1, 2, 3]


def test_a_pass_that_is_stopped_says_what_it_has_stored(head):
    held = head.stream.slots.find(manifest_of(1))
    building = head.stream.slots.begin(head.stream.source(2).layout, held)
    with head.stream.slots.hold(held) as files:
        running = head.diff(Parent(files, head.digests), building, threads=1)
        head.made = Stopping(running)
        running._made = head.made.append
        with pytest.raises(DiffStoppedError):
            running.run()
    building.abort()
    assert set(running.names) == set(head.store.names())
    assert running.names


class Stopping(list):
    """Stops a pass at its first chunk."""

    def __init__(self, diff):
        super().__init__()
        self.diff = diff

    def append(self, made):
        super().append(made)
        self.diff.stop.set()


def test_a_trainer_that_writes_on_is_an_error(head):
    held = head.stream.slots.find(manifest_of(1))
    building = head.stream.slots.begin(head.stream.source(2).layout, held)
    with head.stream.slots.hold(held) as files:
        diff = head.diff(Parent(files, head.digests), building)
        flip(head.stream.root / "trainer" / "2" / "model-00001.safetensors", 3000)
        with pytest.raises(SourceChangedError):
            diff.run()
    building.abort()


@pytest.mark.extended
@pytest.mark.parametrize("job_blocks", [2, 64])
def test_the_chunks_do_not_depend_on_the_number_of_threads(tmp_path, job_blocks):
    names, versions = [], [model(1, steps, elements=3_000_000) for steps in (0, 1)]
    for threads in (1, 64):
        head = Head(tmp_path / str(threads), one=versions[0], two=versions[1])
        found, _ = head.publish(threads=threads, job_bytes=job_blocks * BLOCK_BYTES)
        names.append({made.name for made in found.chunks})
    assert names[0] == names[1]
    assert (len(names[0]) == 1) == (job_blocks == 64)


def test_an_encoder_fault_is_caught_before_any_chunk_is_stored(head, monkeypatch):
    stray = encode_spans([Span(0, Kind.BYTES, 0, None, np.zeros(1, np.uint8))], CodecOptions(), BLOCK_BYTES)
    monkeypatch.setattr(ChunkBuilder, "_pack", lambda *_: list(stray))
    with pytest.raises(StorageError, match="does not decode"):
        head.publish(job_bytes=64 * BLOCK_BYTES)
    assert head.made == []


@pytest.mark.extended
@pytest.mark.parametrize("job_blocks", [2, 64])
@pytest.mark.parametrize("aligned", [False, True])
def test_batches_of_several_blocks_are_hashed_per_block_and_checked_whole(tmp_path, monkeypatch, aligned, job_blocks):
    monkeypatch.setattr("patchswarm.storage.patch.encoder._MIN_BATCHES", 1)
    head = Head(tmp_path, elements=5_000_000) if aligned else Head(tmp_path, one=straddling(1), two=straddling(1, 1))
    (standby,) = [slot for slot in head.stream.slots.slots() if slot.twin]
    flip(max(standby.path.glob("*.safetensors"), key=lambda path: path.stat().st_size), BLOCK_BYTES + 1000, bit=0)
    found, slot = head.publish(job_bytes=job_blocks * BLOCK_BYTES)
    assert bytes(found.digests) == block_digests(head.stream.source(2), 1)
    assert found.mended_jobs == 1
    assert head.stream.holds(slot, 2)
    assert rebuilt(tmp_path, head)


def long_tensor(step):
    values = np.random.default_rng(1).integers(0, 1 << 16, 5 * BLOCK_BYTES // 4, np.uint16)
    values[::999] += step
    return {"model.safetensors": safetensors_bytes({"w": ("BF16", (len(values),), values.tobytes())})}


def test_damage_found_late_in_a_batch_costs_only_its_block(tmp_path, monkeypatch):
    monkeypatch.setattr("patchswarm.storage.patch.encoder._MIN_BATCHES", 1)
    head = Head(tmp_path, one=long_tensor(0), two=long_tensor(1))
    flip(head.stream.slots.find(manifest_of(1)).path / "model.safetensors", 2 * BLOCK_BYTES - 5)
    found, slot = head.publish(checks=head.checks(), job_bytes=64 * BLOCK_BYTES)
    assert found.distrusted_blocks == 1
    assert BLOCK_BYTES < sum(made.size for made in found.chunks) < 1.01 * BLOCK_BYTES
    assert head.stream.holds(slot, 2)
    assert rebuilt(tmp_path, head)


@pytest.mark.parametrize("fault", ["truncated", "unreadable"])
def test_a_read_that_fails_in_the_kernel_is_an_error_and_not_zeros(head, monkeypatch, fault):
    held = head.stream.slots.find(manifest_of(1))
    building = head.stream.slots.begin(head.stream.source(2).layout, held)
    with head.stream.slots.hold(held) as files:
        diff = head.diff(Parent(files, head.digests), building, job_bytes=64 * BLOCK_BYTES)
        source, path = diff._source, head.stream.root / "trainer" / "2" / "model-00001.safetensors"
        with source.opened([file.path for file in source.layout.files].index(path.name)) as descriptor:
            if fault == "truncated":
                os.truncate(path, 3000)
            else:
                with path.open("ab") as write_only:
                    os.dup2(write_only.fileno(), descriptor)
        monkeypatch.setattr(source, "check_unchanged", lambda: None)
        with pytest.raises(SourceChangedError if fault == "truncated" else OSError):
            diff.run()
    building.abort()
    assert head.made == []


@pytest.mark.parametrize("in_memory", [False, True])
def test_a_batch_may_end_early_and_leave_a_dense_range_behind(tmp_path, monkeypatch, in_memory):
    monkeypatch.setattr("patchswarm.storage.patch.encoder._MIN_BATCHES", 1)
    data = np.frombuffer(long_tensor(0)["model.safetensors"], np.uint8).copy()
    data[1000:BLOCK_BYTES:20] ^= 1
    data[3 * BLOCK_BYTES // 2 :][:500_000] ^= 1
    head = Head(tmp_path, one=long_tensor(0), two={"model.safetensors": data.tobytes()})
    if in_memory:
        with head.stream.slots.hold(head.stream.slots.find(manifest_of(1))) as files:
            found = head.diff(Parent(files, head.digests), None, job_bytes=64 * BLOCK_BYTES).run()
    else:
        found, _ = head.publish(job_bytes=64 * BLOCK_BYTES)
    assert len(found.chunks) == 1
    assert found.chunks[0].size < 300_000
    assert rebuilt(tmp_path, head)
