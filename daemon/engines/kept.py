"""Keep a copy in host memory of the checkpoint tensors that cannot be read back from an engine's parameters.

The copy is a safetensors file in memory. A folder links to it, so that an engine's own loader can reload from it.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import shutil
import tempfile
import weakref
from collections.abc import Collection
from math import prod
from pathlib import Path

import torch

from ...protocol.safetensors import LENGTH_BYTES
from ...storage import linux
from ...storage.cleaners import protected
from .checkpoint import DTYPE_NAMES, formats_of
from .placement.layout import Checkpoint
from .placement.tracing import Axis, Placement


class LinkedFile:
    """A checkpoint folder for one open safetensors file. Both last as long as this object."""

    def __init__(self, descriptor: int) -> None:
        """Take over the descriptor. Raises OSError."""
        weakref.finalize(self, os.close, descriptor)
        self.folder = tempfile.mkdtemp(prefix="patchswarm-kept-")
        weakref.finalize(self, shutil.rmtree, self.folder, ignore_errors=True)
        protection = contextlib.ExitStack()
        protection.enter_context(protected(Path(self.folder)))
        weakref.finalize(self, protection.close)
        Path(self.folder, "model.safetensors").symlink_to(f"/proc/self/fd/{descriptor}")


class KeptCopy(LinkedFile):
    """The copy of some checkpoint tensors. It has placements like a model, so the same code patches it."""

    def __init__(self, checkpoint: Checkpoint, names: Collection[str]) -> None:
        """Copy the named tensors. Raises OSError."""
        formats, header, size_bytes = formats_of(checkpoint), {}, 0
        self.placements: dict[str, list[Placement]] = {}
        names = sorted(names, key=lambda name: (-formats[name][0].itemsize, name))  # this aligns every tensor
        for name in names:
            dtype, shape = formats[name]
            if count := prod(shape):
                place = size_bytes // dtype.itemsize
                self.placements[name] = [Placement(name, _parameter(dtype), 0, place, (Axis(1, count, 1),))]
            shape = (*shape[:-1], 2 * shape[-1]) if DTYPE_NAMES[dtype] == "F4" else shape
            span = size_bytes, (size_bytes := size_bytes + count * dtype.itemsize)
            header[name] = {"dtype": DTYPE_NAMES[dtype], "shape": shape, "data_offsets": span}
        text = json.dumps(header).encode()
        text += b" " * (-len(text) % 8)
        descriptor = linux.memfd_create("patchswarm-kept")
        super().__init__(descriptor)
        with os.fdopen(descriptor, "wb", closefd=False) as file:
            file.write(len(text).to_bytes(LENGTH_BYTES, "little") + text)
            for name in self.placements:
                file.write(checkpoint[name].reshape(-1).view(torch.uint8).numpy().data)
        body = torch.frombuffer(mmap.mmap(descriptor, 0), dtype=torch.uint8)[LENGTH_BYTES + len(text) :]
        self.parameters = {
            _parameter(dtype): body[: size_bytes // dtype.itemsize * dtype.itemsize].view(dtype)
            for dtype in {formats[name][0] for name in self.placements}
        }
        """The whole copy as a flat tensor of each dtype, by the name that the placements use."""


def _parameter(dtype: torch.dtype) -> str:
    return f"kept copy as {dtype}"
