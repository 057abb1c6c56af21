"""A share is updated in place, and a publish that fails gives the old bytes back."""

import errno
import os
import socket
import threading

import numpy as np
import pytest
from support.running.ram import use_as_ram
from support.storage.kernels import CountedKernel
from support.storage.sums import plain_sum
from support.timing import PATIENCE_S

from patchswarm.protocol.codec.chunk import ChunkBuilder, CodecOptions, apply_chunk
from patchswarm.protocol.dtypes import BITS, Kind
from patchswarm.protocol.errors import MessageError
from patchswarm.protocol.sharding.records import BATCH_BYTES, RUN_REQUEST, Mode
from patchswarm.protocol.wire.layout import File, Layout, Region, Role
from patchswarm.storage import memory_map, ram_folder
from patchswarm.storage.errors import NoSpaceError, StorageError
from patchswarm.storage.parallel import for_each
from patchswarm.storage.shares import intake
from patchswarm.storage.shares.baseline import Baseline, State, leave_ram
from patchswarm.storage.shares.batches import BatchLayout, PlacedBatch
from patchswarm.storage.shares.encoder import ShareEncoder
from patchswarm.storage.shares.in_place import InPlaceChunk, Rank
from patchswarm.storage.shares.intake import ENOUGH, LEAST_PAYLOAD
from patchswarm.storage.undo_record import Undo

SIZES = (200_000, 64, 800)


class Share:
    """Opens its files anew for each publish, as after a restart."""

    def __init__(self, folder, kind):
        self.folder, self.kind, self.keeps_sums = folder, kind, True
        regions = tuple(Region(Role.TENSOR, kind, 2 * size, f"t{size}") for size in SIZES)
        self.layout = BatchLayout(Layout((File("f", regions),)).encode())
        self.batch = self.layout.place([(number, size, size) for number, size in enumerate(SIZES)])

    def encode(self, data, parent, attempt=None, nodes=0):
        baseline = Baseline(self.folder / "state", self.folder / "data")
        baseline.rewind(parent)
        encoder = ShareEncoder(self.layout, baseline, None, Mode.INCREMENTAL, codec=CodecOptions(), chunks=4)
        encoder.add(self.batch, data)
        encoder.patches[0].flush()
        kept, reported = encoder.element_sums()
        parts = np.split(data, np.cumsum(SIZES)[:-1])
        expected = [plain_sum(part, BITS[self.kind], len(part)) for part in parts]
        assert np.frombuffer(self.layout.version_sums([reported]), "<u8").tolist() == expected
        if attempt:
            baseline.prepare(State(attempt, b"", encoder.checksums, [], kept if self.keeps_sums else b"", nodes=nodes))
        return list(encoder.patches[0].chunks)

    def applied(self, chunks, old):
        data = old.copy()
        for chunk in chunks:
            apply_chunk(chunk, lambda region, offset, size: data[self.batch.locate(region, offset, size) :][:size])
        return data


def versions(fraction):
    rng = np.random.default_rng(0)
    first = rng.integers(0, 256, sum(SIZES), np.uint8)
    return first, first ^ (rng.random(len(first)) < fraction) * rng.integers(1, 256, len(first), np.uint8)


@pytest.mark.parametrize("kind", [Kind.BF16, Kind.F32, Kind.F4, Kind.BYTES])
@pytest.mark.parametrize("fraction", [0.01, 1.0])
def test_the_share_is_always_that_of_the_parent(tmp_path, kind, fraction):
    share, (first, second) = Share(tmp_path, kind), versions(fraction)
    share.encode(first, b"", b"one")
    for attempt in (None, b"sealed, never committed"):
        share.encode(second, b"one", attempt)
        assert share.encode(first, b"one") == []

    assert np.array_equal(share.applied(share.encode(second, b"one", b"two"), first), second)
    assert share.encode(second, b"two") == []
    assert np.array_equal(share.applied(share.encode(second, b"made elsewhere"), first), second)


@pytest.mark.parametrize("name", ["state/undo-across", "state/committed", "data/*"])
@pytest.mark.parametrize("damage", [lambda data: data[:-9], lambda data: data[:30] + bytes(len(data) - 30)])
def test_files_torn_by_a_power_loss_cost_bytes_but_never_exactness(tmp_path, name, damage):
    share, (first, second) = Share(tmp_path, Kind.BF16), versions(0.01)
    share.encode(first, b"", b"one")
    share.encode(second, b"one")
    (path,) = tmp_path.glob(name)
    path.write_bytes(damage(path.read_bytes()))

    assert np.array_equal(share.applied(share.encode(second, b"one"), first), second)


@pytest.mark.parametrize("loss", [None, "earlier release", "damage"])
def test_the_sums_of_a_whole_batch_are_computed_only_once_after_they_are_lost(tmp_path, monkeypatch, loss):
    share, (first, second) = Share(tmp_path, Kind.BF16), versions(0.01)
    share.keeps_sums = loss != "earlier release"
    share.encode(first, b"", b"one")
    if loss == "damage":
        path = tmp_path / "state/pending"
        sums = Baseline(tmp_path / "state", tmp_path / "data").pending.sums
        path.write_bytes(path.read_bytes().replace(sums, sums[:-4] + bytes(4)))
    share.keeps_sums, calls, sums_at = True, [], PlacedBatch.sums_at
    monkeypatch.setattr(PlacedBatch, "sums_at", lambda *arguments: calls.append(1) or sums_at(*arguments))

    assert sum(map(len, share.encode(second, b"one", b"two"))) < len(first) / 10
    share.encode(first, b"two", b"three")
    assert len(calls) == (loss is not None)


def test_the_kernel_sums_the_batches_of_a_first_publish(tmp_path, monkeypatch):
    monkeypatch.delattr(PlacedBatch, "sums_at")
    Share(tmp_path, Kind.BF16).encode(versions(0)[0], b"")


def test_a_batch_is_stored_despite_short_writes_and_a_full_disk_is_named(tmp_path, monkeypatch):
    def write_until_full(descriptor, data):
        if os.fstat(descriptor).st_size >= 30:
            raise OSError(errno.ENOSPC, "full")
        return write(descriptor, data[:7])

    baseline, data, write = Baseline(tmp_path / "state", tmp_path / "data"), np.arange(50, dtype=np.uint8), os.write
    baseline.rewind(b"")
    with monkeypatch.context() as patched:
        patched.setattr(os, "write", write_until_full)
        with pytest.raises(NoSpaceError, match=str(tmp_path / "data")):
            baseline.store("key", data)
        baseline.store("key", data[:20])
    assert (tmp_path / "data/key").read_bytes() == bytes(range(20))


@pytest.mark.parametrize("part", [bytes(15), np.array([3, 1], "<u8").tobytes(), b"\xff" * 16])
def test_malformed_sums_are_refused(tmp_path, part):
    with pytest.raises(MessageError, match="element sum"):
        Share(tmp_path, Kind.BF16).layout.version_sums([b"", part])


class Rows:
    """One tensor in eight batches, which arrive in two runs and end up in one chunk."""

    SIZE = 16384

    def __init__(self, folder, bands=1):
        self.layout = BatchLayout(Layout((File("f", (Region(Role.TENSOR, Kind.BF16, 8 * self.SIZE, "t"),)),)).encode())
        self.batches = self.layout.place_all([[(0, number * self.SIZE, self.SIZE)] for number in range(8)])
        self.baseline, self.bands, self.left = Baseline(folder / "state", folder / "data"), bands, []
        self.first = np.random.default_rng(0).integers(0, 256, 8 * self.SIZE, np.uint8)
        self.second = self.first.copy()
        self.second[::301] += 1
        self.second[-2 * self.SIZE :] += 3
        self.baseline.prepare(State(b"one", b"", self.encode(self.first, b"").checksums))

    def encode(self, data, parent, requests=((0, 5, 3, 5), (0, 0, 5, 0))):
        self.baseline.rewind(parent)
        self.left.clear()
        options = {"codec": CodecOptions(bands=self.bands), "chunks": 1, "job_bytes": 1 << 30}
        encoder = ShareEncoder(self.layout, self.baseline, None, Mode.INCREMENTAL, outlet=self.take, **options)
        memory = np.zeros((8, BATCH_BYTES), np.uint8)
        memory[:, : self.SIZE] = data.reshape(8, -1)
        (inlet, outlet), (daemon, rank) = socket.socketpair(type=socket.SOCK_SEQPACKET), socket.socketpair()
        with inlet, outlet, daemon, rank:
            for request in requests:
                inlet.send(RUN_REQUEST.pack(*request))
            inlet.close()
            replies, done = [b"%d" % buffer for buffer in range(8)], []
            update = encoder.begin([Rank(self.batches, memory.ravel(), daemon.fileno())], replies)
            encoder.serve(update, outlet.fileno(), done.append)
            assert (rank.recv(9), done) == (b"50", [0])
        assert encoder.flush() == [len(self.left)]
        return encoder

    def take(self, chunk):
        self.left.append(chunk)
        return True

    def patched(self):
        data = self.first.copy()
        for chunk in self.left:
            apply_chunk(chunk, lambda _, offset, size: data[offset : offset + size])
        return data


@pytest.mark.parametrize("bands", [1, 4])
@pytest.mark.parametrize("touching", [False, True])
def test_a_chunk_spans_batches_and_is_undone_in_all_of_them(tmp_path, bands, touching):
    rows = Rows(tmp_path, bands)
    if touching:
        keys = [batch.key for batch in rows.batches]
        rows.baseline._mapped = dict(zip(keys, rows.first.copy().reshape(8, -1), strict=True))
    rows.encode(rows.second, b"one")
    assert len(rows.left) == 1
    assert np.array_equal(rows.patched(), rows.second)

    rows.encode(rows.first, b"one")
    assert rows.left == []


@pytest.mark.parametrize("touching", [False, True])
@pytest.mark.parametrize("damaged", [0, 2, 3, 6, 7])
@pytest.mark.parametrize("size", [1, Rows.SIZE])
def test_what_was_compared_with_a_damaged_batch_is_forgotten(tmp_path, touching, damaged, size):
    rows = Rows(tmp_path)
    rows.second.reshape(8, -1)[1] = rows.first.reshape(8, -1)[1]
    olds = rows.first.copy().reshape(8, -1)
    olds[damaged, :size] ^= 0x55
    for batch, old in zip(rows.batches, olds, strict=True):
        rows.baseline._mapped[batch.key] = old if touching else old.copy()
    rows.encode(rows.second, b"one")
    assert np.array_equal(rows.patched(), rows.second)


def test_whole_batches_are_encoded_from_their_own_buffers_with_one_dispatch_of_the_kernel(tmp_path, monkeypatch):
    rows, take_runs = Rows(tmp_path), CountedKernel(intake.take_runs)
    monkeypatch.setattr("patchswarm.storage.shares.encoder._MAX_CHUNK_BYTES", 2 * Rows.SIZE)
    monkeypatch.setattr(intake, "take_runs", take_runs)
    rows.encode(rows.second, b"made elsewhere")
    assert (len(rows.left), take_runs.dispatches) == (8, 1)
    assert np.array_equal(rows.patched(), rows.second)


def test_a_chunk_that_misses_a_change_never_leaves(tmp_path, monkeypatch):
    rows = Rows(tmp_path)
    monkeypatch.setattr(ChunkBuilder, "add_left", lambda *_: 0)
    with pytest.raises(StorageError, match="does not decode"):
        rows.encode(rows.second, b"one")
    assert rows.left == []


@pytest.mark.parametrize(
    "second",
    [(0, 0, 6, 0), (0, 0, 1, 8), (0, 0, 1, -1), (0, 0, 0, 0), (0, 4, 5, 0), (0, -1, 5, 0), (1, 0, 5, 0), (-1, 0, 5, 0)],
)
def test_a_run_that_repeats_a_batch_or_leaves_the_ranks_batches_or_buffers_is_refused(tmp_path, second):
    rows = Rows(tmp_path)
    with pytest.raises(MessageError, match="a rank sent a batch twice"):
        rows.encode(rows.second, b"one", [(0, 5, 3, 5), second])
    assert rows.left == []


def test_a_run_in_a_buffer_that_another_thread_still_reads_is_refused(tmp_path, monkeypatch):
    def finish_run_while_another_thread_takes_one(encoder, update, chunk):
        other = InPlaceChunk(encoder.patches[0].new_builder(), rows.baseline, update)
        other.put(0, 7, 1, 0)
        encoder._serve(update, other, -1, lambda _: None)

    rows = Rows(tmp_path)
    monkeypatch.setattr(ShareEncoder, "_finish_run", finish_run_while_another_thread_takes_one)
    with pytest.raises(MessageError, match="outside its free buffers"):
        rows.encode(rows.second, b"one", [(0, 5, 3, 5)])
    assert rows.left == []


def test_batches_beyond_the_kept_mappings_are_encoded_in_place(tmp_path, monkeypatch):
    monkeypatch.setattr("patchswarm.storage.shares.baseline._KEPT_MAPPINGS", 2)
    rows = Rows(tmp_path)
    for _ in range(2):
        rows.encode(rows.second, b"one")
        assert sum(map(len, rows.left)) < rows.SIZE
        assert np.array_equal(rows.patched(), rows.second)


@pytest.mark.parametrize(("limit", "again"), [(16, 0), (8, 3)])
def test_batches_stay_mapped_as_far_as_the_limit_of_the_process_allows(tmp_path, monkeypatch, limit, again):
    monkeypatch.setattr(memory_map, "mapping_limit", lambda: limit)
    monkeypatch.setattr(memory_map, "_LIVE", type(memory_map._LIVE)())
    monkeypatch.setattr("patchswarm.storage.shares.baseline._RESERVED", {})
    rows, made = Rows(tmp_path), []
    rows.encode(rows.first, b"one")
    monkeypatch.setattr(
        "patchswarm.storage.shares.baseline.map_array", lambda *a, **k: made.append(1) or memory_map.map_array(*a, **k)
    )
    rows.encode(rows.second, b"one")
    assert (len(made), rows.baseline.keeps_mapped(8)) == (again, not again)
    assert np.array_equal(rows.patched(), rows.second)


def test_two_streams_cannot_count_on_the_same_mappings(tmp_path, monkeypatch):
    monkeypatch.setattr("patchswarm.storage.shares.baseline.spare_mappings", lambda: 10)
    monkeypatch.setattr("patchswarm.storage.shares.baseline._RESERVED", {})
    one, other = Rows(tmp_path / "one").baseline, Rows(tmp_path / "other").baseline
    assert [one.keeps_mapped(8), other.keeps_mapped(8), other.keeps_mapped(2)] == [True, False, True]
    assert one.keeps_mapped(8)


@pytest.mark.parametrize("chunks", [1, 2])
def test_a_spare_thread_takes_runs_only_while_a_full_chunk_is_verified(tmp_path, monkeypatch, chunks):
    def serve_in_two_threads(encoder, *arguments):
        encoder.limit_open_chunks(1)
        for_each(lambda _: serve(encoder, *arguments), range(2), 2)

    def take_together(chunk):
        together.wait(PATIENCE_S)
        return Rows.take(rows, chunk)

    def advance_until_full(chunk, queue):
        chunk._share.counts[[ENOUGH, LEAST_PAYLOAD]] = 1 if chunks > 1 else 1 << 30
        return advance(chunk, queue)

    rows, serve, advance, together = Rows(tmp_path), ShareEncoder.serve, InPlaceChunk.advance, threading.Barrier(chunks)
    monkeypatch.setattr(ShareEncoder, "serve", serve_in_two_threads)
    monkeypatch.setattr(InPlaceChunk, "advance", advance_until_full)
    rows.take = take_together
    rows.encode(rows.second, b"one")
    assert len(rows.left) == chunks
    assert np.array_equal(rows.patched(), rows.second)


def test_the_undo_log_of_the_previous_release_is_replayed(tmp_path):
    rows = Rows(tmp_path)
    rows.baseline.rewind(b"one")
    batch = rows.baseline.open(key := rows.batches[2].key, rows.SIZE)
    rows.baseline.log(key, rows.SIZE, [Undo(Kind.BYTES, [(10, 20)], None, batch[10:30].data)])
    batch[10:30] += 1

    rows.encode(rows.first, b"one")
    assert rows.left == []


@pytest.mark.parametrize("cause", ["the job ends", "memory runs short"])
def test_a_share_moves_to_ram_and_back_and_still_gives_small_steps(tmp_path, monkeypatch, cause):
    ram = use_as_ram(tmp_path / "ram", monkeypatch)
    share, data = Share(tmp_path, Kind.BF16), np.random.default_rng(0).integers(0, 256, sum(SIZES), np.uint8)
    share.encode(data, b"", b"1" * 16)
    for free_bytes, parent, attempt in (1 << 30, b"1" * 16, b"2" * 16), (0, b"2" * 16, b"3" * 16):
        monkeypatch.setattr(ram_folder, "free_memory_bytes", free_bytes.__int__)
        if free_bytes or cause == "memory runs short":
            baseline = Baseline(tmp_path / "state", tmp_path / "data")
            baseline.rewind(parent)
            baseline.settle(2 * data.size, 2, may_use_ram=True)
            assert baseline.is_costly() == (not free_bytes)
        else:
            leave_ram(tmp_path / "data")
        assert (tmp_path / "data").is_symlink() == any(ram.iterdir()) == bool(free_bytes)
        data[::1000] += 1
        assert 0 < sum(map(len, share.encode(data, parent, attempt))) < 2000


@pytest.mark.parametrize(("before", "nodes", "in_ram"), [(2, 2, True), (3, 3, True), (3, 2, False)])
def test_a_share_needs_room_for_its_own_size_unless_fewer_nodes_remain(tmp_path, monkeypatch, before, nodes, in_ram):
    use_as_ram(tmp_path / "ram", monkeypatch, lambda: ram_folder.SPARE * BATCH_BYTES)
    Share(tmp_path, Kind.BF16).encode(np.zeros(sum(SIZES), np.uint8), b"", b"1" * 16, before)
    baseline = Baseline(tmp_path / "state", tmp_path / "data")
    baseline.rewind(b"1" * 16)
    for _ in "a publish that fails", "its retry":
        baseline.settle(2 * BATCH_BYTES, nodes, may_use_ram=True)
        assert (tmp_path / "data").is_symlink() == in_ram
