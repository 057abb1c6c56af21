"""Incomplete checkpoints are named as such, and the complete forms that people use pass."""

import json
import struct

import pytest
from support.checkpoints import model, write

from patchswarm.storage.checkpoint.completeness import IncompleteCheckpointError, check_complete, find_problem
from patchswarm.storage.checkpoint.reader import scan

INDEX = "model.safetensors.index.json"
TENSOR = "model.embed_tokens.weight"
SHARD = object()
GGUF = struct.pack("<4sIQQQ1sIQIQ", b"GGUF", 3, 1, 0, 1, b"x", 1, 8, 0, 0).ljust(64 + 32, b"\0")  # 8 floats


def index(*shards, **more):
    return json.dumps({"weight_map": {TENSOR + "x" * n: shard for n, shard in enumerate(shards)}, **more}).encode()


@pytest.mark.parametrize(
    ("files", "says"),
    [
        ({"a.safetensors": SHARD, INDEX: index("a.safetensors", "b.safetensors")}, "missing b.safetensors"),
        ({"a.safetensors": SHARD, INDEX: index("a.safetensors", "a.safetensors")}, f"no shard holds tensor {TENSOR}x"),
        ({"a.safetensors": SHARD, INDEX: index("a.safetensors")[:-3]}, "not a valid shard index"),
        ({"a.safetensors": SHARD, INDEX: b""}, "not a valid shard index"),
        ({"a.safetensors": SHARD, f"text/{INDEX}": index("a.safetensors")}, "missing text/a.safetensors"),
        ({"a.bin": b"x", "pytorch_model.bin.index.json": index("a.bin", "b.bin")}, "missing b.bin"),
        ({"model-00002-of-00002.safetensors": SHARD}, "missing model-00001-of-00002.safetensors"),
        ({"q4-00001-of-00009.gguf": b"x"}, "q4-00004-of-00009.gguf and more"),
        ({"model_world_size_2_rank_1.pt": b"x"}, "missing model_world_size_2_rank_0.pt"),
        ({"a.gguf": GGUF[:-1]}, "a.gguf is truncated"),
        ({"a.gguf": GGUF}, None),
        ({"pytorch_model.bin": b""}, "is empty"),
        ({"pytorch_model.bin": b"PK\x03\x04abc"}, "is truncated"),
        ({"pytorch_model.bin": b"version https://git-lfs.github.com/spec/v1\n"}, "Git LFS pointer"),
        ({"model.safetensors": SHARD, "tokenizer.json": b""}, "tokenizer.json is empty"),
        ({"model.safetensors": SHARD, "config.json": b'{"vocab_size": 1'}, "config.json is truncated"),
        ({"model.safetensors": SHARD, "config.json": b'{"limit": Infinity}\n', "results.json": b""}, None),
        ({INDEX: index(metadata={"delta_encoding": "xor"})}, "--slime-delta"),
        ({"model-00000-of-00002.safetensors": SHARD, "model-00001-of-00002.safetensors": SHARD}, None),
        ({"model-00001-of-00009.safetensors": SHARD, INDEX: index("./model-00001-of-00009.safetensors")}, None),
        ({"model.safetensors": SHARD, "pytorch_model.bin.index.json": index("a.bin")}, None),
        ({"model.safetensors": SHARD, "train-00000-of-00004.parquet": b"x", "optimizer.pt": b"PK\x03\x04"}, None),
    ],
)
def test_what_is_missing_is_named(tmp_path, files, says):
    tensor = next(iter(model(layers=1, width=16).values()))
    shard = (write(tmp_path / "shard", {TENSOR: tensor}) / "model.safetensors").read_bytes()
    for name, data in files.items():
        (tmp_path / "checkpoint" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "checkpoint" / name).write_bytes(shard if data is SHARD else data)
    with scan(tmp_path / "checkpoint") as source:
        problem = find_problem(source)
    assert problem is None if says is None else says in problem


@pytest.mark.parametrize("header", [b"{}", b'{"w": {"dtype": "BF16", "shape": [0], "data_offsets": [0, 0]}}'])
def test_a_weight_file_without_tensor_data_does_not_replace_weights(tmp_path, header):
    with scan(folder := write(tmp_path / "step", model(layers=1, width=16))) as source:
        previous = source.layout
    (folder / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header)
    with scan(folder) as source, pytest.raises(IncompleteCheckpointError, match="holds no tensor data"):
        check_complete(source, previous)
