"""A share is updated in place, and a publish that fails gives the old bytes back."""

import numpy as np
import pytest

from patchswarm.protocol.codec.chunk import CodecOptions, apply_chunk
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.sharding.records import Mode
from patchswarm.protocol.wire.layout import File, Layout, Region, Role
from patchswarm.storage.shares.baseline import Baseline, State
from patchswarm.storage.shares.batches import BatchLayout
from patchswarm.storage.shares.encoder import ShareEncoder

SIZES = (200_000, 64, 800)


class Share:
    """Opens its files anew for each publish, as after a restart."""

    def __init__(self, folder, kind):
        self.folder = folder
        regions = tuple(Region(Role.TENSOR, kind, 2 * size, f"t{size}") for size in SIZES)
        self.layout = BatchLayout(Layout((File("f", regions),)).encode())
        self.batch = self.layout.place([(number, size, size) for number, size in enumerate(SIZES)])

    def encode(self, data, parent, attempt=None):
        baseline = Baseline(self.folder / "state", self.folder / "data")
        baseline.rewind(parent)
        encoder = ShareEncoder(self.layout, baseline, None, Mode.INCREMENTAL, codec=CodecOptions(), chunks=4)
        encoder.add(self.batch, data)
        encoder.patches[0].flush()
        if attempt:
            baseline.prepare(State(attempt, b"", encoder.checksums))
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


@pytest.mark.parametrize("name", ["state/undo", "state/committed", "data/*"])
@pytest.mark.parametrize("damage", [lambda data: data[:-9], lambda data: data[:30] + bytes(len(data) - 30)])
def test_files_torn_by_a_power_loss_cost_bytes_but_never_exactness(tmp_path, name, damage):
    share, (first, second) = Share(tmp_path, Kind.BF16), versions(0.01)
    share.encode(first, b"", b"one")
    share.encode(second, b"one")
    (path,) = tmp_path.glob(name)
    path.write_bytes(damage(path.read_bytes()))

    assert np.array_equal(share.applied(share.encode(second, b"one"), first), second)
