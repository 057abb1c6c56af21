"""Delta folders that were written once and are read for ever; what is written now says the same, unpacked."""

import json

import pytest
import zstandard
from daemon.trainer.slime.golden_examples import EXAMPLES, GOLDEN, tensors
from support.checkpoints import write
from support.trainers.slime_fleet import read_file

from patchswarm.daemon.trainer.slime.reader import apply_delta
from patchswarm.daemon.trainer.slime.writer import write_delta


def unpacked(folder):
    """Everything in a delta folder's files, its frames unpacked: zstd may pack the same bytes in other ways."""
    found = {}
    for path in folder.glob("*.safetensors"):
        checksums, places, data = read_file(path)
        for name, (_, _, first, last) in places.items():
            found[name] = path.name, checksums[name], zstandard.ZstdDecompressor().decompress(data[first:last])
    return found


@pytest.fixture(params=EXAMPLES, ids="-".join)
def golden(request, tmp_path):
    """A frozen folder: its encoding, checksum and path."""
    example = json.loads((GOLDEN / f"{'-'.join(request.param)}.json").read_text())
    folder = tmp_path / "weight_v000001"
    folder.mkdir()
    (folder / "model.safetensors.index.json").write_text(json.dumps(example["index"]))
    for name, content in example["files"].items():
        (folder / name).write_bytes(bytes.fromhex(content))
    return (*request.param, folder)


def test_a_frozen_folder_is_read(golden, tmp_path):
    _, _, folder = golden
    apply_delta(folder, write(tmp_path / "base", tensors(0)), tmp_path / "out")
    truth = write(tmp_path / "truth", tensors(1))
    for path in truth.iterdir():
        assert (tmp_path / "out" / path.name).read_bytes() == path.read_bytes()


def test_the_same_change_is_written_as_it_was_frozen(golden, tmp_path):
    encoding, checksum, folder = golden
    base, truth = write(tmp_path / "base", tensors(0)), write(tmp_path / "truth", tensors(1))
    assert write_delta(base, truth, tmp_path / "out", version=1, base_version=0, encoding=encoding, checksum=checksum)
    assert json.loads((tmp_path / "out" / "model.safetensors.index.json").read_text()) == json.loads(
        (folder / "model.safetensors.index.json").read_text()
    )
    assert unpacked(tmp_path / "out") == unpacked(folder)
