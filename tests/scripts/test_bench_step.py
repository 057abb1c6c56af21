"""The step benchmark's models, its checks and meters, and the arithmetic of its projection."""

import os
import socket
from types import SimpleNamespace

import numpy as np
import pytest
from benchmarks.engine_cost import Moe
from benchmarks.step import footprint, model
from benchmarks.step.projection import Projection
from benchmarks.step.terabyte import synthetic
from benchmarks.step.trainer_side.cuts import subtrees_of

from patchswarm.protocol.codec.chunk import CodecOptions, Span, apply_chunk, encode_spans
from patchswarm.protocol.codec.hashing.element_sum import element_sum
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.sharding.leaf_runs import SUBTREE, hash_runs
from patchswarm.protocol.wire.layout import Role
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.verify import block_digest

GIB = 1 << 30


@pytest.mark.extended
def test_a_delta_must_hold_exactly_what_the_step_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(model, "_spread_for", lambda _: 1e-8)
    made = model.Model(tmp_path, 2 * model.TENSOR_BYTES, 0.001)
    before = made.tensors.copy()
    made.step()
    delta = {}
    for number, (old, new) in enumerate(zip(before, made.tensors, strict=True)):
        name, indices = model.name_of(number), np.flatnonzero(old != new)
        delta[name] = SimpleNamespace(name=name, indices=indices, values=new[indices])

    made.check(delta)
    with pytest.raises(SystemExit, match="changes 1 tensors"):
        made.check({name: delta[name]})
    with pytest.raises(SystemExit, match="differs"):
        made.check(dict.fromkeys(delta, delta[name]))


@pytest.mark.extended
def test_a_relative_delta_and_the_rebuilt_tensors_must_be_the_generators(monkeypatch):
    monkeypatch.setattr(model, "_spread_for", lambda _: 1e-8)
    made, name = model.Generator(model.TENSOR_BYTES, 0.001), model.name_of(0)
    old = made.views[name].copy()
    made.step()
    new = made.views[name]
    indices = np.flatnonzero(old != new)
    delta = {name: SimpleNamespace(name=name, indices=indices, values=model.steps_between(old, new)[indices])}

    made.check(delta, relative=True)
    made.check_tensors({name: new.copy()})
    with pytest.raises(SystemExit, match="differs"):
        made.check(delta)
    with pytest.raises(SystemExit, match="other bytes"):
        made.check_tensors({name: old})


def test_the_synthetic_steps_are_those_that_the_encoder_makes_from_real_bytes(tmp_path):
    moe, codec = Moe(layers=synthetic.PERIOD + 1, experts=2, hidden=64, inner=32), CodecOptions(bands=1)
    synthetic.write_zeros(tmp_path / "zeros", moe)
    with scan(tmp_path / "zeros") as source:
        layout = source.layout
    changes = synthetic.Changes(moe, layout, 0.01, np.array([1, 0xFFFF, 7], np.uint16))
    regions = {each.number: each.region for each in layout.placed() if each.region.role is Role.TENSOR}
    held = {number: np.zeros(region.size, np.uint8) for number, region in regions.items()}

    for version in (2, 3):
        old = {number: data.copy() for number, data in held.items()}
        (chunk,) = changes.chunks(version, codec, GIB, 1 << 20)
        apply_chunk(chunk, lambda region, offset, size: held[region][offset : offset + size])

        spans = [Span(number, Kind.BF16, 0, old[number], data) for number, data in held.items()]
        (real,) = encode_spans(spans, codec, 1 << 20)
        assert (real.data, real.changed) == (chunk, changes.count)
        assert changes.sums(version)[list(held)].tolist() == [element_sum(Kind.BF16, data) for data in held.values()]
    assert not any(data.any() for data in held.values())
    files = [np.fromfile(tmp_path / "zeros" / file.path, np.uint8) for file in layout.files]
    assert synthetic.zero_digests(tmp_path / "zeros", layout) == b"".join(map(block_digest, files))


@pytest.mark.extended
def test_the_footprint_counts_cached_pages_and_deleted_files_that_are_open(tmp_path):
    with (tmp_path / "deleted").open("wb", buffering=0) as deleted, (tmp_path / "sparse").open("wb") as sparse:
        sparse.truncate(GIB)
        deleted.write(os.urandom(1 << 20))
        assert footprint.cached_bytes(tmp_path) == 1 << 20
        (tmp_path / "deleted").unlink()
        footprint.write_back(tmp_path, os.getpid())
        assert footprint.allocated_bytes(tmp_path) < 1 << 20 <= footprint.allocated_bytes(tmp_path, os.getpid())


def test_writing_back_skips_a_descriptor_that_has_been_reused(tmp_path, monkeypatch):
    with (tmp_path / "file").open("wb") as file, socket.socket() as other:
        listed = footprint.files_in(tmp_path, os.getpid())
        monkeypatch.setattr(footprint, "files_in", lambda *_: listed)
        monkeypatch.setattr(os, "fdatasync", (synced := []).append)
        os.dup2(other.fileno(), file.fileno())
        footprint.write_back(tmp_path, os.getpid())
    assert (len(listed), len(synced)) == (2, 1)


def test_made_up_subtrees_lie_where_real_ones_do():
    data, firsts = np.zeros(3000 << 10, np.uint8), np.array([0, 3001, 8191])
    real, _ = hash_runs(np.array([(first, data.ctypes.data, data.size) for first in firsts]), 4096)
    made, real = (
        np.frombuffer(each, SUBTREE)[["first", "count"]] for each in (subtrees_of(firsts, firsts + 3000), real)
    )
    assert made.tolist() == real.tolist()


FULL = {"bytes": 1024 * GIB, "patch bytes": 1.25e9, "delta bytes": 4e9, "stage": 3.0, "pause": 4.2, "pause GIL": 0.2}
FULL |= {"host until delta": 8.5, "host until delta GIL": 0.5, "stage GIL": 0.6, "changes": 8e8, "seeder GIL": 0.8}
NODE = {"begin": 0.2, "seal": 0.1, "join": 0.3, "relay": 0.1, "relay in gloo": 0.0, "report bytes": 2.5e7}
NODE |= {"encode": 0.75 / GIB, "scan": 0.5 / GIB, "encode GIL": 0.0, "threads": 64}
DEVICE = {
    "BF16, blocking": {"launches": 63_000, "waits": 500, "Python": 4.8},
    "NVFP4, blocking": {"launches": 80_000, "waits": 0, "Python": 14.0},
    "pause, FP8": {"launches": 0, "waits": 500},
    "pause, 4 bits": {"launches": 2000, "waits": 0},
}


def projection(rank=0.25, **node):
    small, large = (
        {"bytes": gib * GIB, "rank": rank * gib, "join": 0.01, "commit wall": 0.11, "changed": 0.0} for gib in (1, 4)
    )
    daemons, ranks = dict.fromkeys((1, 16), NODE | node), {"plan": 0.4, "columns": 1 / GIB}
    return Projection(small, large, 2, FULL, daemons, ranks, DEVICE)


def stages(columns=0.0, **options):
    return projection(**options).stages(16, columns)


def test_the_projection_has_the_launches_of_a_ranks_shards_and_of_the_pause():
    own = projection()
    assert own.stages(1, 0.0)["launches"] == pytest.approx(0.64 / 16 + 0.01)
    assert own.stages(16, 0.0, "NVFP4")["launches"] == pytest.approx(0.82)
    assert (own.python_s(1, 0.0), own.python_s(16, 0.0, "NVFP4")) == pytest.approx((0.3, 14.0))


def test_the_projection_overlaps_copying_encoding_and_the_transfer():
    expected = {"plan": 0.4, "begin": 0.2, "copy": 4.0, "encode": 0.6 / 4, "commit": 0.9, "transfer": 0.0}
    expected |= {"decode": 0.5 + 8 * (0.13 / 4 + 0.87 / 16), "stage": 0.6 + 2.4 / 8, "pause": 0.2 + 4 / 8}
    expected |= {"launches": 0.65}
    assert stages() == pytest.approx(expected)
    assert stages(columns=0.25) == pytest.approx(expected | {"copy": 6.0})
    assert stages(join=0.0, seal=0.0, **{"report bytes": 0})["transfer"] == pytest.approx(3.45 + 1 - 4.15 - 0.2)


def test_the_projected_ranks_wait_for_busy_threads_and_for_the_memory():
    assert stages(threads=32)["encode"] == pytest.approx(0.6)
    assert stages(rank=0.0)["encode"] == pytest.approx(6 * 64 * GIB / 200e9 + 0.15)
