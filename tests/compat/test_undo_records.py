"""An in-place update that a crash of commit 907d539 interrupted is rolled back.

`undo_records.json` is this program's output for that commit:

    PYTHONPATH=CHECKOUT/.tooling:tests python -P tests/compat/test_undo_records.py > tests/compat/undo_records.json
"""

import json
import tempfile
from pathlib import Path

import numpy as np
import pytest
from support.streams import Stream, safetensors_bytes

from patchswarm.protocol.codec.chunk import CodecOptions
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.sharding.records import Mode
from patchswarm.protocol.wire.layout import File, Layout, Region, Role
from patchswarm.storage.shares.baseline import Baseline, State
from patchswarm.storage.shares.batches import BatchLayout
from patchswarm.storage.shares.encoder import ShareEncoder

OLD = (np.arange(256) * 37 % 251).astype(np.uint8)
NEW = {"sparse": OLD ^ (np.arange(256) % 100 == 2), "dense": np.zeros(256, np.uint8)}


def crash_slot(folder, new):
    """Return a single slot that was overwritten and not committed, and its journal."""
    stream = Stream(folder, count=1)
    for version, data in enumerate((OLD, new), 1):
        tensors = {name: ("BF16", (64,), half.tobytes()) for name, half in zip("ab", np.split(data, 2), strict=True)}
        stream.add(version, {"model.safetensors": safetensors_bytes(tensors)})
    stream.commit(None, 1)
    return stream, stream.build(1, 2).journal.path


def crash_share(folder, new):
    """Return the batch of a share that was overwritten and not committed, and its undo log."""
    regions = tuple(Region(Role.TENSOR, Kind.BF16, 128, name) for name in "ab")
    layout = BatchLayout(Layout((File("f", regions),)).encode())
    batch, baseline = layout.place([(0, 0, 128), (1, 0, 128)]), Baseline(folder / "state", folder / "data")
    for parent, attempt, data in ((b"", b"one", OLD), (b"one", b"two", new)):
        baseline.rewind(parent)
        encoder = ShareEncoder(layout, baseline, None, Mode.INCREMENTAL, codec=CodecOptions(), chunks=1)
        encoder.add(batch, data.copy())
        baseline.prepare(State(attempt, parent, encoder.checksums))
    return batch, folder / "state" / "undo"


def released(kind, update):
    return bytes.fromhex(json.loads(Path(__file__).with_name("undo_records.json").read_text())[f"{kind} {update}"])


@pytest.mark.parametrize("update", NEW)
def test_a_slot_is_rolled_back_from_a_released_journal(tmp_path, update):
    stream, journal = crash_slot(tmp_path, NEW[update])
    assert (journal.parent / "model.safetensors").read_bytes().endswith(NEW[update].tobytes())
    journal.write_bytes(released("slot", update))
    assert stream.holds(stream.reopen().current(), 1)


@pytest.mark.parametrize("update", NEW)
def test_a_share_is_rolled_back_from_a_released_undo_log(tmp_path, update):
    batch, log = crash_share(tmp_path, NEW[update])
    assert (tmp_path / "data" / batch.key).read_bytes() == NEW[update].tobytes()
    log.write_bytes(released("share", update))
    restarted = Baseline(tmp_path / "state", tmp_path / "data")
    restarted.rewind(b"one")
    assert np.array_equal(restarted.open(batch.key, batch.size), OLD)


if __name__ == "__main__":
    logs = {}
    for kind, crash in {"slot": crash_slot, "share": crash_share}.items():
        for update, new in NEW.items():
            with tempfile.TemporaryDirectory() as folder:
                logs[f"{kind} {update}"] = crash(Path(folder), new)[1].read_bytes().hex()
    print(json.dumps(logs, indent=1))
