"""GGUF and torch files are split where their own libraries put the tensors, and scanning scales."""

import os
import struct
import tracemalloc

import numpy as np
import pytest
from fuzzing.weight_files import torch_file, torch_pickle
from support.storage.weight_formats import write_gguf, write_ranks, write_torch

from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.wire import layout as layouts
from patchswarm.storage.checkpoint import gguf, reader, torch_zip
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.errors import NotACheckpointError


def contents(folder):
    with scan(folder) as source:
        return {
            each.region.name: (each.region.kind, source.read(each.file, each.offset, each.region.size).tobytes())
            for each in source.layout.placed()
        }


@pytest.mark.parametrize("alignment", [None, 256])
def test_gguf_regions_are_the_tensors_that_the_library_reads(tmp_path, alignment):
    library = pytest.importorskip("gguf")
    found = contents(write_gguf(tmp_path, 0, first={"odd": np.ones(3, np.float32)}, alignment=alignment))
    for tensor in library.GGUFReader(tmp_path / "model.gguf").tensors:
        assert found[tensor.name] == (Kind.__members__.get(tensor.tensor_type.name, Kind.BYTES), tensor.data.tobytes())
    assert gguf._BLOCKS.items() <= library.GGML_QUANT_SIZES.items()


@pytest.mark.parametrize("protocol", [2, 4])
def test_torch_storages_get_their_names_and_kinds_without_unpickling(tmp_path, protocol):
    torch = pytest.importorskip("torch")

    class Trap:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "unpickled"),)

    kinds = {torch.bfloat16: Kind.BF16, torch.float8_e4m3fn: Kind.F8_E4M3, torch.float32: Kind.F32}
    state = {f"{dtype}.{n}": torch.randn(5000).to(dtype) for n in range(2) for dtype in kinds}
    state["parameter"] = torch.nn.Parameter(torch.randn(9))
    torch.save({"trap": Trap(), **state, "tied": state["parameter"][1:]}, tmp_path / "a.pt", pickle_protocol=protocol)
    found = contents(tmp_path)
    for name, tensor in state.items():
        assert found[name] == (kinds[tensor.dtype], tensor.detach().view(torch.uint8).numpy().tobytes())
    assert not (tmp_path / "unpickled").exists()


@pytest.mark.parametrize("write", [write_gguf, write_torch])
def test_a_damaged_or_truncated_file_is_still_covered_exactly(tmp_path, write):
    (path,) = write(tmp_path, 0).iterdir()
    good, random = path.read_bytes(), np.random.default_rng(0)
    for trial in range(200):
        data = bytearray(good if trial % 10 else good[: random.integers(80_000, len(good))])
        for around in (0, 0, 72_400):  # both ends, and GGUF's tensor table
            data[around + random.integers(-700, 700)] = random.integers(256)
        path.write_bytes(data)
        assert scan(tmp_path).layout.size == len(data)


def regions_of(path):
    with scan(path.parent) as source:
        return source.layout.files[0].regions


def test_a_zip_directory_of_a_damaged_size_is_not_read_into_memory(tmp_path):
    path, size = tmp_path / "model.pt", 256 << 20
    with path.open("wb") as file:
        file.write(torch_zip.MAGIC)
        file.seek(size)
        file.write(struct.pack("<4s4H2IH", b"PK\5\6", 0, 0, 1, 1, size, 0, 0))
    tracemalloc.start()
    try:
        assert len(regions_of(path)) == 1
        assert tracemalloc.get_traced_memory()[1] < size / 10
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("damage", [b"cbad\\escape\\q\nname\n", b"\x94" * 200], ids=["warning", "too many objects"])
def test_a_torch_file_with_an_unreadable_pickle_is_one_region(tmp_path, monkeypatch, damage):
    monkeypatch.setattr(torch_zip, "_MAX_MEMO_ENTRIES", 100)
    path = tmp_path / "model.pt"
    path.write_bytes(torch_file(torch_pickle(2)))
    assert len(regions_of(path)) > 1
    path.write_bytes(torch_file(torch_pickle(2)[:-1] + damage + b"."))
    assert len(regions_of(path)) == 1


@pytest.mark.parametrize("write", [write_ranks, write_gguf, write_torch])
def test_a_keyed_layout_survives_encoding(tmp_path, monkeypatch, write):
    layout = scan(write(tmp_path, 0)).layout
    monkeypatch.setattr(layouts, "_in_memory", layouts.WeakValueDictionary())
    decoded = layouts.decode_layout(layout.encode())
    assert decoded is not layout
    assert decoded == layout


def test_an_unchanged_layout_is_neither_parsed_nor_decoded_again(tmp_path, monkeypatch):
    layout = scan(write_ranks(tmp_path, 0)).layout
    monkeypatch.delattr(reader, "file_regions")
    monkeypatch.delattr(layouts, "unpack_as")
    assert scan(tmp_path).layout is layout
    assert layouts.decode_layout(layout.encode()) is layout
    assert scan(write_ranks(tmp_path, 1)).layout.size == layout.size + 1


@pytest.mark.parametrize("limit", ["MAX_REGIONS", "MAX_TOTAL_HEADER_BYTES", "MAX_CHECKPOINT_BYTES"])
def test_a_checkpoint_over_a_limit_is_refused_before_any_header_is_parsed(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(reader, limit, 15)
    monkeypatch.delattr(reader, "file_regions")
    with pytest.raises(NotACheckpointError, match="over the limit of"):
        scan(write_ranks(tmp_path, 0))


@pytest.mark.extended
def test_a_terabyte_with_150_000_tensors_is_within_the_limits(tmp_path):
    size, entry = 7 << 20, '"layers.{}.experts.{}.weight":{{"dtype":"U8","shape":[{}],"data_offsets":[{},{}]}}'
    for shard in range(150):
        entries = ",".join(entry.format(shard, n, size, n * size, (n + 1) * size) for n in range(1000))
        with (tmp_path / f"{shard}.safetensors").open("wb") as file:
            file.write((len(entries) + 2).to_bytes(8, "little") + f"{{{entries}}}".encode())
            file.truncate(file.tell() + 1000 * size)  # sparse
    layout = scan(tmp_path).layout
    for path in tmp_path.iterdir():
        path.unlink()
    assert layout.size > 1 << 40
    assert sum(len(file.regions) - 1 for file in layout.files) == 150_000
