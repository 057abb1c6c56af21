"""Keep the folder that an engine starts on: copies of a version's small files, and links to its weights.

A slot is renamed at every step. The engine needs a path that stays, because it reads some processor files only at
their first use, and because its compiled kernels and the plugin's delta check are cached under the model's path.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import itertools
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from ...protocol.dtypes import FLOAT_FIELDS, Kind, width_bytes
from ...storage import lookup
from ...storage.checkpoint.file_kinds import TRAINING_STATE, is_weights, matches
from ...storage.checkpoint.safetensors import file_regions, header_length
from ...storage.cleaners import protected
from ...storage.errors import StorageError
from ..config.home import SERVE, Home
from ..engines import tensor_names
from ..errors import BadInputError
from ..gateway.version_policy import is_read_at_start

_SAMPLES: Final = 1024
_SAMPLE_BYTES: Final = 16384


@contextlib.contextmanager
def reserve(home: Home | None, stream: str) -> Iterator[Path]:
    """Yield the first path for this stream that no other process uses. Without a home, it is in the user's cache."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute()
    root = home.root / SERVE if home else cache / "patchswarm" / SERVE / os.uname().nodename  # hosts may share it
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    with contextlib.ExitStack() as stack:
        stack.enter_context(protected(home.root if home else root))  # also while the daemon restarts
        for number in itertools.count():
            lock = os.open(root / f".{stream}.{number}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            stack.callback(os.close, lock)
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
        folder = root / f"{stream}.{number}"
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        yield folder


def fill(folder: Path, slot: Path) -> None:
    """Fill `folder` with copies of a leased slot's small files, and links to its weights.

    Raises BadInputError if no engine can start on the version.
    """
    if not any(lookup.exists(slot / name) for name in ("config.json", "params.json")):
        raise BadInputError("it has no config.json", remedy="publish a whole model, as publish_model does")
    # SGLang would skip such tensors and keep its random ones.
    if wrapped := next(filter(tensor_names.is_wrapped, tensor_names.read_tensors(slot)[0]), None):
        raise BadInputError(f"the name {wrapped!r} comes from a training wrapper", remedy="publish it again")
    shutil.rmtree(folder, ignore_errors=True)
    for name in _names(slot):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (os.symlink if is_weights(name) else shutil.copyfile)(slot / name, folder / name)


@dataclass(frozen=True)
class Survey:
    """The properties of a version's files that decide whether an engine can start on them."""

    fingerprint: str
    """Equal for versions with the same start-up files, tensor names, shapes, dtypes and `has_nan`."""
    shapes: tensor_names.Shapes
    has_nan: bool = False
    """Whether a sample of the weights has a NaN. An optimizer step spreads one to nearly all tensors."""


def survey(slot: Path) -> Survey:
    """Read a version's small files, headers and some weights. What cannot be read is left to `fill` to report."""
    digest, has_nan = hashlib.sha256(), False
    shapes: tensor_names.Shapes = {}
    with contextlib.suppress(BadInputError, OSError, StorageError):
        for name in (each for each in _names(slot) if each == "params.json" or is_read_at_start(each)):
            with (slot / name).open("rb") as file:
                digest.update(os.fsencode(name) + hashlib.file_digest(file, "sha256").digest())
        shapes, dtypes = tensor_names.read_tensors(slot)
        has_nan = any(_has_nan(path, 1 + len(shapes) // _SAMPLES) for path in tensor_names.weight_files(slot))
        digest.update(repr((sorted(shapes.items()), sorted(dtypes.items()), has_nan)).encode())
    return Survey(digest.hexdigest(), shapes, has_nan)


def _has_nan(path: Path, step: int) -> bool:
    """Look at the start of every `step`th float tensor in a file. Quantized weights have their NaNs in the scales."""
    size = path.stat().st_size
    with path.open("rb") as file:
        regions = file_regions(file.read(header_length(file.read(8), size, str(path))), size, str(path))
        places = zip(regions, itertools.accumulate((each.size for each in regions), initial=0), strict=False)
        floats = [(region, offset) for region, offset in places if region.kind in {Kind.BF16, Kind.F16, Kind.F32}]
        for region, offset in floats[::step]:
            data = os.pread(file.fileno(), min(region.size, _SAMPLE_BYTES), offset)
            exponent, mantissa = FLOAT_FIELDS[region.kind]
            magnitudes = np.frombuffer(data, f"<u{width_bytes(region.kind)}") % (1 << (exponent + mantissa))
            if (magnitudes > ((1 << exponent) - 1) << mantissa).any():  # infinity itself is usual in masks
                return True
    return False


def _names(slot: Path) -> list[str]:
    names = (path.relative_to(slot).as_posix() for path in lookup.descendants(slot) if lookup.is_file(path))
    return sorted(name for name in names if not matches(name, (".patchswarm-*", *TRAINING_STATE)))
