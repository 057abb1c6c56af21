"""Read a checkpoint folder inside an engine worker."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open

from .tensor_names import weight_files


class MappedCheckpoint(Mapping[str, torch.Tensor]):
    """A checkpoint folder's tensors, memory-mapped on access."""

    def __init__(self, path: str) -> None:
        files: list[Any] = [safe_open(file, "pt") for file in weight_files(Path(path))]
        self._files = {name: file for file in files for name in file.keys()}  # noqa: SIM118 -- not a mapping

    def __getitem__(self, name: str) -> torch.Tensor:
        tensor: torch.Tensor = self._files[name].get_tensor(name)
        return tensor

    def __iter__(self) -> Iterator[str]:
        return iter(self._files)

    def __len__(self) -> int:
        return len(self._files)
