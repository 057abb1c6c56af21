"""Chunks become a relative delta without their old values, and a malformed one does no harm."""

import contextlib
import sys
from dataclasses import replace

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.examples import examples
from support.protocol.codec import changed_copy, random_bytes, spans_of
from support.protocol.mutated_chunks import SIZES, attack, valid_chunks
from support.storage.relative import steps_between

from patchswarm.daemon.client import delta as reader
from patchswarm.daemon.client.delta import Delta
from patchswarm.daemon.ipc.errors import LocalError
from patchswarm.daemon.ipc.schemas import RELATIVE_FORMAT
from patchswarm.protocol.codec.chunk import ChunkBuilder, CodecOptions, Span, encode_spans
from patchswarm.protocol.codec.decode import merge, steps
from patchswarm.protocol.codec.decode.batches import Batch
from patchswarm.protocol.codec.decode.chunk_index import KIND, index_chunk
from patchswarm.protocol.dtypes import SAFETENSORS_KINDS, WIDTHS, Kind
from patchswarm.protocol.errors import CodecError
from patchswarm.protocol.mapped_delta import PREFIX, Header
from patchswarm.protocol.wire.layout import File, Layout, Region, Role
from patchswarm.storage.errors import LoadInFullError
from patchswarm.storage.patch.delta_buffer import DeltaMemory
from patchswarm.storage.patch.relative_delta import RelativeDelta, StepLog

FORMATS = [(dtype, kind) for dtype, kind in SAFETENSORS_KINDS.items() if dtype != "F4"]
FORMATS += [("U8", Kind.F4), ("U8", Kind.I4), ("I32", Kind.I4)]


def layout_of(dtype, kind, sizes):
    regions = (
        Region(Role.TENSOR, kind, size, f"t{n}", dtype, (size // WIDTHS[dtype],)) for n, size in enumerate(sizes)
    )
    return Layout((File("model.safetensors", tuple(regions)),))


def decoded(layout, chunks):
    regions = np.array([(each.kind, each.size) for each in layout.files[0].regions], np.int64)
    return [batch for chunk in chunks for batch in steps.decode_steps(chunk, regions)]


def delta_of(layout, patches, folder):
    """The delta of some patches, each a list of batches."""
    buffer, sums = DeltaMemory().take(1 << 30, 1 << 30), np.zeros(len(layout.files[0].regions), np.uint64)

    def moved(array):
        (copy := buffer.allocate(array.nbytes).view(array.dtype))[:] = array
        return copy

    logs, words = [StepLog(layout, buffer) for _ in patches], {"format": RELATIVE_FORMAT, "label": 'é"%'}
    for log, batches in zip(logs, patches, strict=True):
        for each in batches:
            log.append(
                replace(each, new=moved(each.new), positions=None if each.positions is None else moved(each.positions))
            )
    made = RelativeDelta(layout, buffer, logs, [sums, sums], 2)
    made.finish(words)
    with made.write(folder, words) as file:
        file.seek(0)
        copied, mapped = Delta(np.frombuffer(file.read(), np.uint8)), Delta(buffer.data)
    assert (mapped.formats, mapped.size_bytes, mapped.label) == (copied.formats, copied.size_bytes, copied.label)
    for name, changed in copied.items():
        assert np.array_equal(mapped[name].indices, changed.indices)
        assert np.array_equal(mapped[name].values, changed.values)
    return mapped


@pytest.mark.extended
@settings(max_examples=examples(120), deadline=None)
@given(
    st.sampled_from(FORMATS),
    st.lists(st.integers(0, 500), min_size=1, max_size=4),
    st.lists(st.sampled_from([0.0, 0.002, 0.05, 0.9]), min_size=1, max_size=3),
    st.sampled_from([1000, 1 << 20]),
    st.randoms(),
)
def test_the_steps_of_a_chain_add_up_to_the_distance(tmp_path_factory, form, sizes, shares, cut, random):
    (dtype, kind), sizes = form, [8 * size for size in sizes]
    cut += {"I32": kind is Kind.I4, "C64": 4}.get(dtype, 0)  # within an element of the dtype
    versions, patches = [{n: random_bytes(kind, 2 * size, n)[:size] for n, size in enumerate(sizes)}], []
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(steps, "MAX_EVENTS", 100)
        layout = layout_of(dtype, kind, sizes)
        for seed, share in enumerate(shares):
            versions.append({n: changed_copy(kind, data, share, seed) for n, data in versions[-1].items()})
            spans = spans_of(kind, *versions[-2:], cut)
            random.shuffle(spans)
            patches.append(decoded(layout, [each.data for each in encode_spans(spans, CodecOptions(1), 1 << 14)]))
    delta = delta_of(layout, patches, tmp_path_factory.getbasetemp())
    for n in range(len(sizes)):
        expected = steps_between(kind, *(each[n].view(f"u{WIDTHS[dtype]}") for each in (versions[0], versions[-1])))
        found = np.zeros_like(expected)
        if changed := delta.get(f"t{n}"):
            found[changed.indices] = changed.values
        assert np.array_equal(found, expected)


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(("dtype", "kind"), [("BF16", Kind.BF16), ("U8", Kind.F4), ("I32", Kind.I4)])
def test_indices_are_right_across_tiles_and_beyond_32_bits(dtype, kind, count, tmp_path):
    width, size = WIDTHS[dtype], 5 << 30
    lanes, start = 1 if kind is Kind.BF16 else 2 * width, size - merge.TILE_BYTES - width
    step = np.ones(2, np.uint16) if kind is Kind.BF16 else np.full(2, 16, np.uint8)
    batch = Batch(kind, np.array([(0, start, 2 * width)]), np.array([0, lanes], np.uint32), None, step)
    changed = delta_of(layout_of(dtype, kind, [size]), [[batch]] * count, tmp_path)["t0"]
    assert changed.indices.tolist() == [start // width, start // width + 1]
    assert changed.values.tolist() == [count, count]


def test_values_are_refused_in_a_tensor_and_ignored_elsewhere():
    (chunk,) = encode_spans([Span(0, Kind.U8, 0, None, np.arange(99, dtype=np.uint8))], CodecOptions(1), 1 << 20)
    assert not list(steps.decode_steps(chunk.data, np.array([(steps.NO_TENSOR, 99)])))
    with pytest.raises(steps.NeedsValuesError, match="replaces the values"):
        list(steps.decode_steps(chunk.data, np.array([(Kind.U8, 99)])))


@pytest.mark.parametrize("regions", [[], [(Kind.F32, 800)], [(Kind.BF16, 798)]])
def test_a_record_must_fit_its_region(regions):
    old = random_bytes(Kind.BF16, 400, 1)
    spans = spans_of(Kind.BF16, {0: old}, {0: changed_copy(Kind.BF16, old, 0.9, 1)})
    (chunk,) = encode_spans(spans, CodecOptions(1), 1 << 20)
    with pytest.raises(CodecError, match="region"):
        list(steps.decode_steps(chunk.data, np.array(regions, np.int64).reshape(-1, 2)))


@pytest.mark.extended
def test_a_mutated_chunk_is_refused_or_gives_a_valid_delta(tmp_path):
    random, survivors = np.random.default_rng(1), 0
    for _, chunk in valid_chunks():
        kind = Kind(index_chunk(chunk).records[0, KIND])
        dtype = next(dtype for dtype, its in reversed(FORMATS) if its is kind)
        layout = layout_of(dtype, kind, [SIZES.get(n, 0) for n in range(max(SIZES) + 1)])
        for _ in range(60):
            with contextlib.suppress(CodecError):
                batches = decoded(layout, [attack(random, bytes(chunk))])
                with contextlib.suppress(LoadInFullError):  # it may be larger than the tensors
                    delta_of(layout, [batches] * (1 + survivors % 2), tmp_path)  # the reader checks every index
                survivors += 1
    assert survivors > 20


def test_a_tensor_that_was_decoded_in_one_piece_is_not_copied(tmp_path):
    segments = np.array([(0, 0, 1 << 20), (0, 1 << 20, 1 << 20), (1, 4096, 1 << 20)])
    positions = np.arange(0, 3 << 19, 64, dtype=np.uint32)
    batch = Batch(Kind.BF16, segments, positions, None, np.ones(positions.size, np.uint16))
    delta = delta_of(layout_of("BF16", Kind.BF16, [2 << 20] * 2), [[batch]], tmp_path)
    assert delta["t1"].indices.tolist() == list(range(2048, 2048 + (1 << 19), 64))
    assert delta.body.size < 6 * positions.size + 256


@pytest.mark.extended
def test_a_damaged_mapped_delta_is_refused_or_stays_within_its_tensors(tmp_path):
    batch = Batch(Kind.BF16, np.array([(0, 0, 80), (1, 0, 80)]), np.arange(0, 80, 9, np.uint32), None, np.ones(9, "u2"))
    whole = delta_of(layout_of("BF16", Kind.BF16, [80, 80]), [[batch]], tmp_path).body.base
    raw, refused = whole[: sum(PREFIX.unpack_from(whole.data)[1:])], 0
    for at, bit in np.ndindex(raw.size, 8):
        (damaged := raw.copy())[at] ^= 1 << bit
        try:
            delta = Delta(damaged)
        except LocalError:
            refused += 1
        else:
            assert all((np.diff(np.r_[-1, each.indices, np.prod(each.shape)]) > 0).all() for each in delta.values())
    assert refused > raw.size


@pytest.mark.parametrize(("compiled_from", "has_numba"), [(0, True), (0, False), (1 << 24, True)])
def test_an_index_that_does_not_rise_is_found_at_any_place(tmp_path, monkeypatch, compiled_from, has_numba):
    if not has_numba:
        monkeypatch.setitem(sys.modules, "patchswarm.protocol.codec.decode.stepping", None)
    monkeypatch.setattr(reader, "_COMPILED_CHANGES", compiled_from)
    monkeypatch.setattr(reader, "reader_threads", lambda _: 3)
    counts = [1, 64, 65, 130, 2]
    segments = np.array([(n, 0, count) for n, count in enumerate(counts)])
    batch = Batch(Kind.U8, segments, np.arange(sum(counts), dtype="u4"), None, np.ones(sum(counts), "u1"))
    delta = delta_of(layout_of("U8", Kind.U8, counts), [[batch]], tmp_path)
    assert delta.elements == sum(counts)
    for name, changed in delta.items():
        for at in range(1, changed.indices.size):
            changed.indices[at] -= 1
            with pytest.raises(LocalError, match=f"invalid indices for '{name}'"):
                Delta(delta.body.base)
            changed.indices[at] += 1


@pytest.mark.parametrize("by_name", [False, True])
def test_a_mapped_delta_may_not_list_a_tensor_twice(tmp_path, by_name):
    batch = Batch(Kind.U8, np.array([(0, 0, 1), (1, 0, 1)]), np.arange(2, dtype="u4"), None, np.ones(2, "u1"))
    raw = delta_of(layout_of("U8", Kind.U8, [1, 1]), [[batch]], tmp_path).body.base
    _, at, size = PREFIX.unpack_from(raw.data)
    header = msgspec.msgpack.decode(raw[at : at + size].data, type=Header)
    twice = {"tensors": header.tensors.replace(b"t1", b"t0")} if by_name else {"rows": header.rows[:64] * 2}
    raw.data[at : at + size] = msgspec.msgpack.encode(msgspec.structs.replace(header, **twice))
    with pytest.raises(LocalError, match="twice"):
        Delta(raw)


@pytest.mark.parametrize("most_events", [1, 1 << 20])
def test_a_chunk_may_mix_kinds_and_dense_and_sparse_records(monkeypatch, most_events):
    monkeypatch.setattr(steps, "MAX_EVENTS", most_events)
    builder, regions, expected = ChunkBuilder(CodecOptions(1), 1 << 20), [], []
    for n, (kind, share) in enumerate([(Kind.BF16, 0.02), (Kind.F32, 0.02), (Kind.BF16, 0.9)] * 3):
        new = changed_copy(kind, old := random_bytes(kind, 2000, n), share, n)
        builder.add([Span(n, kind, 0, old, new)])
        regions.append((kind, old.size))
        expected.append(steps_between(kind, *(each.view(f"u{old.size // 2000}") for each in (old, new))))
    (chunk,), found = builder.take(flush=True), np.zeros((9, 2000), np.int64)
    for batch in list(steps.decode_steps(chunk.data, np.array(regions))):
        places = np.arange(batch.new.size) if batch.positions is None else batch.positions
        found[batch.segments[places // 2000, 0], places % 2000] += batch.new
    assert np.array_equal(found, expected)
