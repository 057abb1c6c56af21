"""Compute element sums without the product's kernels, and make files with every kind of element."""

import json

import numpy as np
from support.streams import safetensors_bytes

from patchswarm.protocol.dtypes import BITS
from patchswarm.protocol.wire.layout import BLOCK_BYTES, Role

# The bits of a summed element, which for C64 is one half of a value.
ELEMENT_BITS = {"F4": 4, "F8_E4M3": 8, "U8": 8, "BF16": 16, "F32": 32, "C64": 32, "I64": 64}


def plain_sum(data, bits, offset=0):
    """Return the sum of the bytes `data`, which begin at byte `offset` of their tensor."""
    values = np.column_stack((data & 15, data >> 4)).ravel() if bits == 4 else data.view(f"<u{bits // 8}")
    numbers = np.arange(len(values), dtype=np.uint64) + np.uint64(offset * 8 // bits + 1)
    mixed = numbers * np.uint64(0x9E3779B97F4A7C15) + values.astype(np.uint64)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        mixed = (mixed ^ mixed >> np.uint64(shift)) * np.uint64(factor)
    return int(mixed.sum())


def sums_of_files(layout, folder):
    """Return the table that a version with these files must have."""
    files = [np.fromfile(folder / file.path, np.uint8) for file in layout.files]
    sums = [
        plain_sum(files[each.file][each.offset :][: each.region.size], BITS[each.region.kind])
        if each.region.role is Role.TENSOR
        else 0
        for each in layout.placed()
    ]
    return np.array(sums, "<u8").tobytes()


def sums_of_tree(tree):
    """Return the sum of each tensor in a dict of paths to file contents, by name."""
    sums = {}
    for data in (data for path, data in tree.items() if path.endswith(".safetensors")):
        start = 8 + int.from_bytes(data[:8], "little")
        for name, entry in json.loads(data[8:start]).items():
            if name != "__metadata__":
                first, end = entry["data_offsets"]
                sums[name] = plain_sum(
                    np.frombuffer(data[start + first : start + end], np.uint8), ELEMENT_BITS[entry["dtype"]]
                )
    return sums


def named_sums(layout, table):
    """Return a signed table by tensor name, after checking that all other regions have 0."""
    pairs = list(zip((each.region for each in layout.placed()), np.frombuffer(table, "<u8").tolist(), strict=True))
    assert not any(value for region, value in pairs if region.role is not Role.TENSOR)
    return {region.name: value for region, value in pairs if region.role is Role.TENSOR}


def every_kind(step, *, large=False, moved=False):
    """Return files with tensors of every width, of which some are empty, unchanged or wholly replaced at each step.

    With `large`, an unaligned tensor straddles two blocks. With `moved`, the tensors are in other files and in another
    order, one is new, one is gone and one has another size.
    """
    sizes = {dtype: (dtype, 4000) for dtype in ELEMENT_BITS} | {"odd": ("U8", 3), "empty": ("F32", 0)}
    sizes |= {"still": ("BF16", 600), "noise": ("BF16", 200_000), "wide": ("I64", BLOCK_BYTES if large else 800)}
    sizes |= {"resized": ("F4", 70 if moved else 50), "new" if moved else "gone": ("F32", 40), "last": ("F32", 0)}
    tensors = {}
    for name, (dtype, size) in sizes.items():
        rng = np.random.default_rng([*name.encode(), step if name == "noise" else 0])
        data = np.frombuffer(rng.bytes(size), np.uint8).copy()
        for _ in range(step if size and name != "still" else 0):
            data[rng.integers(size, size=40)] += 0x13
        if name == "wide":
            data[-250_000::97] += step
        count = size // 8 if dtype == "C64" else size * 8 // ELEMENT_BITS[dtype]
        tensors[name] = dtype, (count,), data.tobytes()
    items = list(tensors.items())[:: -1 if moved else 1]
    files = {"a.safetensors": items[:5], "c.safetensors": items[5:]} if moved else {"b.safetensors": items}
    return {"config.json": b"{}", "empty.txt": b""} | {
        path: safetensors_bytes(dict(own)) for path, own in files.items()
    }
