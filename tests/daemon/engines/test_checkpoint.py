"""A worker reads a folder as safetensors does, and parses equal headers once."""

import json

import pytest

torch = pytest.importorskip("torch")

from daemon.engines.sharded_model import checkpoint, save  # noqa: E402
from safetensors.torch import load_file  # noqa: E402

from patchswarm.daemon.engines.checkpoint import MappedCheckpoint  # noqa: E402
from patchswarm.daemon.errors import BadInputError  # noqa: E402


def described(tensors):
    return {name: (t.dtype, t.shape, t.reshape(-1).view(torch.uint8).tolist()) for name, t in tensors.items()}


def test_it_equals_the_safetensors_library(tmp_path):
    odd = {"scalar": torch.tensor(3.0), "empty": torch.zeros(0, 2)}
    folders = [save(tmp_path / str(seed), checkpoint(seed) | odd) for seed in (0, 1)]
    for folder in folders:
        (folder / "unlisted.safetensors").touch()
        (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"q": "model.safetensors"}}))
    mapped = [MappedCheckpoint(str(folder)) for folder in folders]
    for each, folder in zip(mapped, folders, strict=True):
        assert described(each) == described(load_file(folder / "model.safetensors"))
        assert each.addresses[0] + each.places["q"][1] == each["q"].data_ptr()
    assert mapped[0].formats is mapped[1].formats
    assert list(MappedCheckpoint(str(folders[0]), {"q", "absent"})) == ["q"]


@pytest.mark.parametrize("size", [0, 5, 40, -1])
def test_a_truncated_file_is_named(tmp_path, size):
    file = save(tmp_path / "a", checkpoint(0)) / "model.safetensors"
    MappedCheckpoint(str(file.parent))
    file.write_bytes(file.read_bytes()[:size])
    with pytest.raises(BadInputError, match=r"model\.safetensors is"):
        MappedCheckpoint(str(file.parent))
