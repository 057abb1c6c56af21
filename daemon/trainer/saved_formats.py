"""Publish saved checkpoints in several formats, for the commands `publish` and `watch`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from ..client.client import Client
from ..errors import BadInputError
from ..ipc.engine_settings import Declarable, Declaration
from ..ipc.formats import Formats, formats_in
from ..ipc.job import as_trainer
from ..ipc.schemas import PublishResult, StreamFormat
from .export.model_export import open_reference
from .publisher import Publisher
from .saved import SavedCheckpoint


class FolderPublisher(Publisher):
    """A publisher that does not wait out outages, and leaves warnings to the calling command. Raises BadInputError."""

    def __init__(
        self,
        stream: str,
        client: Client,
        staging: Path | None,
        formats: Formats,
        engine_settings: Declarable | None,
        *,
        power_of_two: bool,
    ) -> None:
        super().__init__(stream, client=client, staging=staging, retry_s=0, formats=formats)
        if isinstance(engine_settings, Declaration):
            self.declare(engine_settings.settings, binding=engine_settings.binding)
        elif engine_settings is not None:
            self.declare(engine_settings)
        self._references = {}
        for name, recipe in self.formats.items():
            if isinstance(recipe, int):
                remedy = "name a quantized checkpoint instead"
                raise BadInputError(f"the format {name} has a block size, which needs a live model", remedy=remedy)
            if recipe is not None:
                self._references[name] = open_reference(recipe)
        self._rounded = {name for name, each in self._references.items() if each.scaling.has_square_blocks}
        if power_of_two and not self._rounded:
            raise BadInputError("--fp8-power-of-two needs a format in block FP8", remedy="leave it out")
        self._power_of_two = power_of_two

    @as_trainer(is_job=False)
    def send(self, folder: Path, **options: Any) -> PublishResult:
        """Like `publish`, but return the result for all formats."""
        self.publish(folder, fp8_power_of_two=self._power_of_two, **options)
        assert self.last is not None
        return self.last

    def standing(self) -> tuple[StreamFormat | None, bool]:
        """Return the format that results describe, if it exists, and whether all formats are at the same version."""
        listed = formats_in(self.client.cluster_streams(), self.stream)
        known = {each.name: each for each in listed if each.name in self.formats}
        named = [known[name] for name in self.formats if name in known]
        first = next((each for each in named if each.stream == self.stream), next(iter(named), None))
        return first, len(named) == len(self.formats) and len({each.version for each in named}) == 1

    def in_format(self, saved: SavedCheckpoint, own: StreamFormat) -> SavedCheckpoint:
        """Return a checkpoint as it would be published in one format."""
        rounds = self._power_of_two and own.name in self._rounded
        return replace(saved, stream=own.stream).quantized_like(self._references.get(own.name), power_of_two=rounds)

    def _record(self, result: PublishResult, measure: Callable[[PublishResult], None] | None = None) -> int:  # noqa: ARG002
        self.last = self._declarer.published(result)
        return result.version
