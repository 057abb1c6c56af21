"""The step benchmark's model, its check of deltas, and the arithmetic of its projection."""

from types import SimpleNamespace

import numpy as np
import pytest
from benchmarks.step import model
from benchmarks.step.projection import Projection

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


def figures(gib, **changes):
    """Every time is 10 ms plus a rate per GiB."""
    rates = {"rank": 0.1, "trainer1": 0.33, "trainer1 GIL": 0.01, "join": 0.001, "reader": 0.002}
    rates |= {"host until delta": 0.065, "host until delta GIL": 0.001}
    sizes = {"bytes": gib * GIB, "patch bytes": gib * 1.25e6, "delta bytes": gib * 5e6, "chunks": 4 * gib}
    rest = {"commit wall": 0.114, "changed": 0.0015, "downloaded early": 0.0, "host while copying": 0.0}
    return {name: 0.01 + rate * gib for name, rate in rates.items()} | sizes | rest | changes


def test_the_projection_scales_slopes_and_overlaps_only_what_was_measured():
    def stages(nodes=16, **changes):
        return Projection(figures(1), figures(4, **changes), 2).stages(1024 * GIB, nodes)

    plain = stages()
    expected = {"copy": 1.61, "encode": 1.29 + 1.28, "commit": 1.134, "transfer": 1.024, "decode": 1.034 + 4.096}
    assert plain == pytest.approx(expected | {"read delta": 2.058})
    assert stages(1)["encode"] == pytest.approx(0.01 + 16 * 2.56)
    assert stages(**{"downloaded early": 0.75}) == pytest.approx(plain | {"transfer": 0.256})
    assert stages(**{"host while copying": 0.27})["decode"] == pytest.approx(5.13 - 1.61 - 2.57)
    assert stages(rank=0.0)["copy"] == pytest.approx(3 * 64 * GIB / 200e9)


def test_time_under_the_gil_that_may_be_per_chunk_grows_with_the_chunks():
    projection = Projection(figures(1, chunks=16), figures(4, chunks=16), 2)
    chunks = projection.chunks(1024 * GIB, 16)
    assert chunks == pytest.approx(16 * 32 * 2)
    assert projection.stages(1024 * GIB, 16)["decode"] == pytest.approx(0.01 / 16 * chunks + 1.024 + 4.096)
