"""The step benchmark's models, its checks and meters, and the arithmetic of its projection."""

import os
from types import SimpleNamespace

import numpy as np
import pytest
from benchmarks.engine_cost import Moe
from benchmarks.step import footprint, model
from benchmarks.step.projection import Projection
from benchmarks.step.terabyte import synthetic

from patchswarm.protocol.codec.chunk import CodecOptions, Span, apply_chunk, encode_spans
from patchswarm.protocol.codec.hashing.element_sum import element_sum
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.wire.layout import Role
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.verify import block_digest

GIB = 1 << 30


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


def test_the_footprint_counts_cached_pages_and_deleted_files_that_are_open(tmp_path):
    with (tmp_path / "deleted").open("wb", buffering=0) as deleted, (tmp_path / "sparse").open("wb") as sparse:
        sparse.truncate(GIB)
        deleted.write(os.urandom(1 << 20))
        assert footprint.cached_bytes(tmp_path) == 1 << 20
        (tmp_path / "deleted").unlink()
        footprint.write_back(tmp_path, os.getpid())
        assert footprint.allocated_bytes(tmp_path) < 1 << 20 <= footprint.allocated_bytes(tmp_path, os.getpid())


def figures(gib, **changes):
    """Every time is 10 ms plus a rate per GiB."""
    rates = {"rank": 0.1, "trainer1": 0.33, "trainer1 GIL": 0.01, "join": 0.001}
    sizes = {"bytes": gib * GIB, "patch bytes": gib * 1.25e6, "chunks": 4 * gib}
    rest = {"commit wall": 0.114, "changed": 0.0015, "downloaded early": 0.0}
    return {name: 0.01 + rate * gib for name, rate in rates.items()} | sizes | rest | changes


FULL = {"bytes": 1024 * GIB, "patch bytes": 1.28e9, "delta bytes": 4e9, "stage": 3.0, "pause": 0.7}
FULL |= {"host until delta": 8.5, "host until delta GIL": 0.5, "stage GIL": 0.6, "changes": 8e8}


def test_the_projection_scales_slopes_and_overlaps_only_what_was_measured():
    def stages(nodes=16, **changes):
        return Projection(figures(1), figures(4, **changes), 2, FULL).stages(nodes)

    plain = stages()
    expected = {"copy": 1.61, "encode": 1.29 + 1.28, "commit": 1.134, "transfer": 1.024}
    assert plain == pytest.approx(expected | {"decode": 0.5 + 8 / 16, "stage": 0.6 + 2.4 / 8, "pause": 0.7})
    assert stages(1)["encode"] == pytest.approx(0.01 + 16 * 2.56)
    assert stages(**{"downloaded early": 0.75}) == pytest.approx(plain | {"transfer": 0.256})
    assert stages(rank=0.0)["copy"] == pytest.approx(3 * 64 * GIB / 200e9)


def test_time_under_the_gil_that_may_be_per_chunk_grows_with_the_chunks():
    projection = Projection(figures(1, chunks=16), figures(4, chunks=16), 2, FULL)
    chunks = projection.chunks(1024 * GIB, 16)
    assert chunks == pytest.approx(16 * 32 * 2)
    assert projection.stages(16)["encode"] == pytest.approx(0.01 / 16 * chunks / 8 + 1.28 + 1.28)
