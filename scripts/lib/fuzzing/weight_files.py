"""Damaged GGUF and torch files, read as a publish reads them."""

from __future__ import annotations

import io
import pickle
import struct
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from patchswarm.protocol.wire.layout import MAX_LAYOUT_BYTES, Layout
from patchswarm.protocol.wire.serialization import unpack_as
from patchswarm.storage.checkpoint.completeness import check_complete
from patchswarm.storage.checkpoint.reader import scan

from .mutate import NUMBERS, Mutator

TENSOR_BYTES: Final = 20_480
"""Two of these make a file large enough to be split at its tensors."""


class BFloat16Storage:
    """Stands for torch's class of this name; the reader looks at nothing but the name."""


class _StoragePickler(pickle.Pickler):
    def persistent_id(self, obj: object) -> object:
        return ("storage", BFloat16Storage, obj.decode(), "cpu", TENSOR_BYTES // 2) if isinstance(obj, bytes) else None


def gguf_header() -> bytes:
    """Return a valid header with each kind of metadata value, for a plain and a quantized tensor."""

    def text(value: str) -> bytes:
        return struct.pack("<Q", len(value)) + value.encode()

    values = [
        text("general.alignment") + struct.pack("<II", 4, 64),
        text("general.name") + struct.pack("<I", 8) + text("model"),
        text("tokens") + struct.pack("<IIQ", 9, 8, 2) + text("a") + text("b" * 1100),
        text("nested") + struct.pack("<IIQIQff", 9, 9, 1, 6, 2, 0.5, 1.5),
    ]
    tensors = [
        text("a.weight") + struct.pack("<IQQIQ", 2, 128, TENSOR_BYTES // 256, 1, 0),
        text("b.weight") + struct.pack("<IQIQ", 1, TENSOR_BYTES // 34 * 32, 8, TENSOR_BYTES),
    ]
    header = b"GGUF" + struct.pack("<IQQ", 3, len(tensors), len(values)) + b"".join(values + tensors)
    return header + bytes(-len(header) % 64)


def torch_pickle(protocol: int) -> bytes:
    """Return a state dict of two tensors that refers to its storages as `torch.save` does."""
    out = io.BytesIO()
    _StoragePickler(out, protocol).dump({"step": 7, "a.weight": (b"0", 0, (8, 8)), "b.weight": (b"1", 0, (64,))})
    return out.getvalue()


def torch_file(pickled: bytes, *, zip64: bool = False) -> bytes:
    """Return a zip file in the form of `torch.save`, with this pickle."""
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        for name, data in {"data.pkl": pickled, "data/0": bytes(TENSOR_BYTES), "data/1": bytes(TENSOR_BYTES)}.items():
            info = zipfile.ZipInfo(f"model/{name}")
            if zip64:  # an extra field, which a damaged size or offset of 0xFFFFFFFF refers to
                info.extra = struct.pack("<HHQQQ", 1, 24, 2**63, 2**40, 2**64 - 1)
            archive.writestr(info, data)
    return out.getvalue()


def gguf(mutator: Mutator) -> Iterator[Callable[[], None]]:
    """GGUF files with a damaged header, or cut short."""
    header = gguf_header()
    with tempfile.TemporaryDirectory() as folder:
        while True:
            whole = _damaged(mutator, header) + bytes(2 * TENSOR_BYTES)
            yield partial(_read, Path(folder) / "model.gguf", _sometimes_cut(mutator, whole))


def torch(mutator: Mutator) -> Iterator[Callable[[], None]]:
    """Torch files with a damaged pickle, first local header or central directory, or cut short."""
    chance, pickles = mutator.chance, [torch_pickle(protocol) for protocol in (2, 4)]
    with tempfile.TemporaryDirectory() as folder:
        while True:
            pickled = chance.choice(pickles)
            if chance.random() < 0.5:
                whole = torch_file(_damaged(mutator, pickled))
            else:
                good = torch_file(pickled, zip64=chance.random() < 0.5)
                start, end = (0, 48) if chance.random() < 0.2 else (good.index(b"PK\1\2"), len(good))
                whole = good[:start] + _damaged(mutator, good[start:end]) + good[end:]
            yield partial(_read, Path(folder) / "pytorch_model.bin", _sometimes_cut(mutator, whole))


def _damaged(mutator: Mutator, data: bytes) -> bytes:
    """Mutate freely, or overwrite little-endian fields with extreme numbers, which keeps the rest parseable."""
    chance = mutator.chance
    if chance.random() < 0.4:
        return mutator.bent(data)
    bad = bytearray(data)
    for _ in range(chance.randrange(1, 4)):
        width = chance.choice((1, 2, 4, 8))
        # Long strings hold no fields, so most changes go near the ends.
        at = chance.choice((chance.randrange(len(bad)), chance.randrange(200), len(bad) - chance.randrange(250)))
        at = max(0, min(at, len(bad) - width))
        bad[at : at + width] = (chance.choice(NUMBERS) % 256**width).to_bytes(width, "little")
    return bytes(bad)


def _sometimes_cut(mutator: Mutator, data: bytes) -> bytes:
    return data[: mutator.chance.randrange(len(data))] if mutator.chance.random() < 0.1 else data


def _read(path: Path, data: bytes) -> None:
    """Scan the file. Whatever it says, its regions must cover it, and hosts must be able to decode the layout."""
    path.write_bytes(data)
    with scan(path.parent) as source:
        (file,) = source.layout.files
        assert sum(region.size for region in file.regions) == len(data)
        unpack_as(source.layout.encode(), Layout, limit=MAX_LAYOUT_BYTES)  # `decode_layout` would use its cache
        check_complete(source, None)
