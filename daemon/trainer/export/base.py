"""Read the side files and the tensor descriptions of a checkpoint that a model or its versions start from."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ....storage import lookup
from ....storage.checkpoint.file_kinds import is_index, is_weights
from ...errors import BadInputError
from ..layout_check import Known
from ..ranks import INDEX_NAME
from . import side_files
from .precision import tensors_in, tensors_of


@dataclass(frozen=True)
class Base:
    """The side files and tensor descriptions of the checkpoint that a model was loaded from."""

    tensors: Known
    files: Mapping[str, bytes]
    paths: Mapping[str, Path] = field(default_factory=dict)
    """The file of each tensor that engines load."""
    left_out: Sequence[str] = ()
    """Files that may belong to the model, but are not copied into versions."""

    def loaded(self) -> Known:
        """Return the tensors that engines load."""
        return {name: self.tensors[name] for name in self.paths}


def read_base(directory: Path | None, *, everything: bool) -> Base:
    """Read a checkpoint, with all side files or only the known kinds. None is an empty one. Raises BadInputError."""
    try:
        return Base({}, {}) if directory is None else _read(directory, everything=everything)
    except OSError as error:
        raise BadInputError(
            f"cannot read {error.filename}: {error.strerror}", remedy="check the base checkpoint's path and permissions"
        ) from None


def _read(directory: Path, *, everything: bool) -> Base:
    files = side_files.inherited_files(directory, everything=everything)
    side_files.check_files(files, directory)
    others = [path for path in side_files.model_files(directory) if path not in files and not is_index(path)]
    shards = [path for path in others if path.endswith(".safetensors") and "/" not in path]
    if lookup.is_file(directory / INDEX_NAME) and "model.safetensors" not in shards:
        listed = (directory / INDEX_NAME).read_text(encoding="utf-8", errors="replace")
        shards = [path for path in shards if path in listed]
    paths = {name: directory / path for path in shards for name in tensors_of(directory / path)}
    loaded = shards or [path for path in others if is_weights(path) and path.startswith("pytorch_model")]
    return Base(tensors_in(directory), files, paths, [path for path in others if path not in loaded])
