"""Connect the stages of one publisher."""

from __future__ import annotations

from pathlib import Path

from ..declarer import Declarer
from ..export.model_export import ModelExporter
from ..outage import Patience
from ..sharded.group import RankGroup
from ..tensors.arrays import Reader
from .cache import StreamCache
from .checker import Checker
from .dispatcher import Dispatcher
from .distributed import DistributedPipeline
from .planner import Planner
from .sender import CheckpointSender, Mappings
from .stager import Stager


class Stages:
    """One publisher's stages, with the state that they keep between publishes."""

    def __init__(
        self,
        exporter: ModelExporter,
        reader: Reader,
        patience: Patience,
        declarer: Declarer,
        staging: Path | None,
        mappings: Mappings,
        groups: dict[str, RankGroup],
    ) -> None:
        self.exporter = exporter
        self.cache = cache = StreamCache(patience, staging)
        checker = Checker(exporter)
        self.planner = Planner(exporter, cache, patience)
        self.stager = Stager(checker, cache, reader)
        self.sender = CheckpointSender(cache, reader, patience, declarer, mappings)
        self.dispatcher = Dispatcher(checker, self.stager, self.sender, cache)
        self.distributed = DistributedPipeline(
            self.planner, checker, self.dispatcher, cache, reader, patience, declarer, mappings, groups
        )
