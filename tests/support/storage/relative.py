"""Relative deltas between made-up tensors, computed with NumPy alone, as a reference for the code that makes them."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from support.streams import Tensor, safetensors_bytes

from patchswarm.daemon.client.delta import Delta
from patchswarm.daemon.ipc.schemas import RELATIVE_FORMAT
from patchswarm.protocol.codec.hashing.element_sum import element_sum
from patchswarm.protocol.dtypes import BITS, FLOAT_FIELDS, NUMPY, TORCH, WIDTHS, Kind
from patchswarm.protocol.wire.layout import Role
from patchswarm.storage.checkpoint.reader import scan

STEP = {"stream": "qwen", "from": "1", "from_manifest": "a" * 64, "to": "2", "to_manifest": "b" * 64, "label": "step 2"}


def as_tensor(array: Any) -> Tensor:
    """(dtype, shape, bytes) of a torch tensor, a NumPy array or such a tuple."""
    if isinstance(array, tuple):
        return array
    if isinstance(array, np.ndarray):
        named = {np.dtype(code): name for name, code in NUMPY.items() if "F8" not in name and name != "BF16"}
        return named[array.dtype], array.shape, array.tobytes()
    import torch

    dtype = {f"torch.{code}": name for name, code in TORCH.items()}[str(array.dtype)]
    shape = (*array.shape[:-1], 2 * array.shape[-1]) if dtype == "F4" else tuple(array.shape)
    return dtype, shape, array.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()


def kinds_of(tensors: Mapping[str, Any]) -> dict[str, Kind]:
    """The kind that a publisher gives each tensor."""
    with tempfile.TemporaryDirectory() as root:
        Path(root, "model.safetensors").write_bytes(safetensors_bytes({k: as_tensor(v) for k, v in tensors.items()}))
        with scan(Path(root)) as source:
            return {each.name: each.kind for each in source.layout.files[0].regions if each.role is Role.TENSOR}


def sums_of(tensors: Mapping[str, Any], kinds: Mapping[str, Kind] | None = None) -> dict[str, int]:
    """Each tensor's element sum."""
    kinds = {**kinds_of(tensors), **(kinds or {})}
    return {name: element_sum(kinds[name], np.frombuffer(as_tensor(v)[2], np.uint8)) for name, v in tensors.items()}


def steps_between(kind: Kind, old: np.ndarray, new: np.ndarray) -> np.ndarray:
    """The steps from unsigned elements to others, lane by lane."""
    bits, steps = BITS[kind], np.zeros_like(old)
    mask = (1 << bits) - 1
    flip = mask >> 1 if kind in FLOAT_FIELDS and kind is not Kind.F8_E8M0 else 0
    for shift in range(0, 8 * old.itemsize, bits):
        before, after = (lane ^ (lane >> bits - 1) * flip for lane in (old >> shift & mask, new >> shift & mask))
        steps |= (after - before & mask) << shift
    return steps


def relative_bytes(
    old: Mapping[str, Any], new: Mapping[str, Any], kinds: Mapping[str, Kind] | None = None, **words: str
) -> bytes:
    """The delta's whole file. `kinds` overrides the kinds of some tensors, and `words` the metadata."""
    kinds = {**kinds_of(old), **(kinds or {})}
    entries, formats, sums = {}, {}, ([], [])
    for name in old:
        (dtype, shape, before), (_, _, after) = as_tensor(old[name]), as_tensor(new[name])
        ends = [np.frombuffer(data, f"<u{WIDTHS.get(dtype, 1)}") for data in (before, after)]
        if (indices := np.flatnonzero(ends[0] != ends[1])).size:
            entries[f"{name}.indices"] = indices.astype("<i4")
            entries[f"{name}.values"] = steps_between(kinds[name], ends[0][indices], ends[1][indices])
            formats[name] = dtype, list(shape)
            for column, elements in zip(sums, ends, strict=True):
                column.append(f"{element_sum(kinds[name], elements):016x}")
    given = {
        "format": RELATIVE_FORMAT,
        **STEP,
        "tensors": json.dumps(formats),
        "kinds": bytes(kinds[name] for name in formats).hex(),
        "from_sums": "".join(sums[0]),
        "to_sums": "".join(sums[1]),
    }
    header, body = {"__metadata__": given | words}, bytearray()
    for name, array in sorted(entries.items(), key=lambda entry: -entry[1].itemsize):
        dtype, offsets = f"{array.dtype.kind.upper()}{8 * array.itemsize}", [len(body), len(body) + array.nbytes]
        header[name] = {"dtype": dtype, "shape": [array.size], "data_offsets": offsets}
        body += array.tobytes()
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text + body


def relative_delta(
    old: Mapping[str, Any], new: Mapping[str, Any], kinds: Mapping[str, Kind] | None = None, **words: str
) -> Delta:
    """The same, as its reader has it."""
    return Delta(np.frombuffer(bytearray(relative_bytes(old, new, kinds, **words)), np.uint8))
