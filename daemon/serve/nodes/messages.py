"""Define what a member and the leader tell each other.

A member posts a `Report` about twice a second, and the leader answers with an `Order`. Both are whole states, so a lost
message or a broken connection costs nothing. Unknown fields are ignored, for a rolling upgrade.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from ...gateway.version_policy import Order as Version

PATH: Final = "/patchswarm/nodes"
REPORT_S: Final = 0.5
SILENT_S: Final = 60.0
"""After this long without contact, each side counts the other as lost. It is long because a restart is costly."""
MAX_TEXT: Final = 400

_Word = Annotated[str, msgspec.Meta(max_length=256, pattern=r"^[ -~]*\Z")]
_Text = Annotated[str, msgspec.Meta(max_length=MAX_TEXT)]


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a member."""

    rank: int
    life: _Word
    """Random ID of the member's `serve` process."""
    host: _Word
    settings: dict[_Word, _Word]
    """The options that must be equal on all nodes, keyed by the names that the user knows."""
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    """The port on which the member accepts the leader's requests to lease a version."""
    token: _Word
    """The bearer token for those requests."""
    version: Version | None = None
    """The newest version that the member has committed."""
    files: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] | None = None
    """The version of the member's files, if it rebuilds them on demand."""
    state: _Text = ""
    """Why the member does not have the latest version, or ""."""
    start: _Word = ""
    """The `Order.start` of the engine process that the member runs, or ran last."""
    running: bool = False
    code: int | None = None
    """The exit code of that process, if it has ended by itself."""
    cause: _Text = ""
    leaving: bool = False
    """The member was told to stop, and waits for the leader to drain the engine."""
    proof: _Word = ""
    """The member's `GroupToken.proof`."""
    fixed: list[_Word] | None = None
    """The engine settings that the member's options decide. None from releases up to 0.4.0, which add none."""
    adds_room: bool = False
    """Whether the member applies `Order.adapter_room`."""


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """What a member should run."""

    start: _Word = ""
    """Random ID of one start of the engine, or "" for no engine."""
    version: int = 0
    manifest: _Word = ""
    """The version to start on, which the leader holds on the member."""
    served: _Word = ""
    """The manifest that the running engine served last."""
    engine_settings: str = ""
    """The encoded declaration of the settings to add."""
    adapter_room: dict[_Word, int] = {}
    """The limits on adapters to add, by option."""


class Refusal(msgspec.Struct, frozen=True):
    """Why a report is not accepted. If that is `final`, the member gives up."""

    reason: _Text
    final: bool = False
