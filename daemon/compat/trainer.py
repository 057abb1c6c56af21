"""Keep released functions and methods of `daemon.trainer` that no publish calls."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..client.client import Client
from ..ipc.schemas import PublishResult
from ..trainer import ranks
from ..trainer.saved import SavedCheckpoint
from ..trainer.tensors.arrays import spec_of
from ..trainer.tensors.description import Export
from ..trainer.tensors.shard_writer import Written


def gather(folders: Sequence[Path], timeout_s: float) -> list[Written]:
    """Call `ranks.take_parts` on the ranks' own folders, without moving them."""
    ranks.wait_for(folders, timeout_s)
    return ranks.join_parts([(own, ranks.read_marker(own)) for own in folders])


@contextlib.contextmanager
def selected(directory: Path, exclude: Sequence[str], root: Path, stream: str) -> Iterator[Path]:
    """Yield `directory` if nothing in it is excluded, otherwise a temporary tree of links under `root`."""
    with SavedCheckpoint(directory, Client(), stream, root, exclude).prepared() as prepared:
        yield prepared.path


def quantized(export: Export, model: Any, block: int, *, power_of_two: bool = False) -> tuple[Export, dict[str, Any]]:
    """Return the FP8 view of a model's export, and the `quantization_config` for its config.json."""
    from ..trainer.export.fp8 import choose  # imports torch

    choice = choose(export, model, block, power_of_two=power_of_two)
    return choice.applied_to(export), choice.config


class CastMembers:
    """Released members of `Cast`."""

    def applies(self: Any, name: str, dtype: str) -> bool:
        """Return whether a matrix of this safetensors dtype is converted."""
        return self.target(name, dtype, 2) is not None


class WriterMembers:
    """Released members of `shard_writer.Writer`."""

    def write(self: Any, tensors: Mapping[str, Any], metadata: Mapping[str, str]) -> Any:
        """Call `write_planned` for a mapping of tensors."""
        specs = {name: spec_of(name, tensor, self._cast) for name, tensor in tensors.items()}
        return self.write_planned(specs, tensors.items(), metadata)


class ShardedPublisherMembers:
    """Released members of `ShardedPublisher`."""

    def publish(self: Any, job: Any) -> PublishResult:
        """Run both halves of a publish."""
        result: PublishResult = self.begin(job)()
        return result
