"""Cache the daemon's answers that a publish needs, so that weights can be copied while the daemon restarts."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from ...ipc.schemas import PublishResult
from .. import staging
from ..layout_check import Known, Last, known_of, last_layout
from ..outage import TRANSIENT, Patience
from ..tensors.arrays import Spec
from .request import Target


class StreamCache:
    """The staging root, and the tensors of the stream's latest version. `root` is the one that the user has named."""

    def __init__(self, patience: Patience, root: Path | None) -> None:
        self._patience = patience
        self._root = root
        self._is_root_given = root is not None
        self._last: dict[str, Last | None] = {}  # by stream, because copies of a publisher share its stages

    def is_staging_named(self) -> bool:
        """Return whether the user has chosen the staging root, by argument or in the environment."""
        return self._is_root_given or bool(os.environ.get(staging.ENVIRONMENT))

    def staging_root(self, target: Target) -> Path:
        """Return the staging root. Raises LocalError if the daemon has to be asked and does not answer."""
        self._root = self._root or self._patience.call(partial(staging.root_of, target.client))
        return self._root

    def latest(self, target: Target) -> Known | None:
        """Return the latest version's tensors. While an outage is waited out, return the cached ones."""
        stream = target.stream
        self._last.setdefault(stream, None)

        def ask() -> None:
            if (last := last_layout(target.client, stream, self._last[stream])) is None or last is not self._last[
                stream
            ]:
                self._patience.require_caught_up()
            self._last[stream] = last

        if waits := self._patience.limit_s > 0:
            self.staging_root(target)  # learn it while the daemon is up
        if waits and self._last[stream]:
            with contextlib.suppress(*TRANSIENT):
                ask()
        else:
            self._patience.call(ask)
        return None if (last := self._last[stream]) is None else last.known

    def remember(self, result: PublishResult, specs: Mapping[str, Spec]) -> None:
        """Note the tensors of a version that has just been published."""
        self._last[result.stream] = Last(result.manifest, known_of(specs))
