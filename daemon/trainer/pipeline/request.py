"""Define the values that every stage of a publish receives."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Any, Final

from ....protocol.wire.manifest import Format
from ...client.client import Client
from ...errors import BadInputError
from ...ipc.schemas import PublishProgress, PublishResult
from ...ipc.text import check_label
from ..layout_check import Known

RANKS_TIMEOUT_S: Final = 600.0


@dataclass(frozen=True)
class Target:
    """A publisher's settings and previous result. Create it after any background publish has ended and set `last`."""

    stream: str
    client: Client
    side_files: Path | None
    shard_bytes: int
    last: PublishResult | None
    format: Format | None = None
    """The format to publish, if any. `stream` and `last` then refer to that format."""


@dataclass(frozen=True)
class Request:
    """The arguments of one publish. `latest` holds the tensors of the stream's latest version, if there is one."""

    target: Target
    label: str
    latest: Known | None
    dtype: Any = None
    _: KW_ONLY
    layout_change: bool = False
    allow_incomplete: bool = False
    progress: Callable[[PublishProgress], None] | None = None
    base: bool = False
    timeout_s: float = RANKS_TIMEOUT_S
    held: ExitStack = field(default_factory=ExitStack)
    """Releases the copies of the weights, once no format may have to be sent again."""
    check_source: Callable[[], None] = lambda: None
    """Runs before each attempt to send a directory.

    Raises if the directory has changed since another format was sent.
    """

    def __post_init__(self) -> None:
        require_label(self.label)


def require_label(label: object) -> None:
    """Raise BadInputError unless `label` is text that a version can carry."""
    if not isinstance(label, str):
        raise BadInputError(f"label={label!r} is not a string: pass text, such as label=str(step)")
    check_label(label)
