"""Read a hook's settings from the trainer's arguments or the environment."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from ..client.client import Client
from ..errors import BadInputError
from ..ipc.formats import Formats, Recipe, read_formats
from ..trainer.collective import distributed
from ..trainer.outage import seconds_in
from ..trainer.publisher import Publisher, patience_of
from ..trainer.staging import root_of

STREAM: Final = "PATCHSWARM_STREAM"
REGISTER_BASE: Final = "PATCHSWARM_REGISTER_BASE"
FORMATS: Final = "PATCHSWARM_FORMATS"
EVAL_FORMATS: Final = "PATCHSWARM_EVAL_FORMATS"
WAIT_S: Final = "PATCHSWARM_WAIT_S"
_FALSE: Final = ("", "0", "false", "no", "off")
_DEFAULT_WAIT_S: Final = 600.0


@dataclass(frozen=True)
class Settings:
    """The stream, the local daemon and the staging directory of a hook."""

    stream: str
    socket: str | None = None
    staging: Path | None = None
    register_base: bool = False
    """The hosts have the base checkpoint already, so it is registered and not sent."""

    def client(self) -> Client:
        """Return a client of the daemon. If `socket` is not set, `Client` finds the daemon in its usual way."""
        return Client(self.socket)

    def publisher(self, formats: Formats | None = None) -> Publisher:
        """A publisher of the stream."""
        return publisher_for(
            Publisher(self.stream, client=self.client(), staging=self.staging, formats=formats or None)
        )

    def root(self) -> Path:
        """The staging folder."""
        return root_of(self.client(), self.staging)


def settings_of(args: Any = None) -> Settings:
    """Read `args.patchswarm_stream` or $PATCHSWARM_STREAM, and likewise socket, staging and register_base.

    Raises BadInputError if no stream is named.
    """
    stream = getattr(args, "patchswarm_stream", None) or os.environ.get(STREAM)
    if not stream:
        raise BadInputError(
            f"no stream to publish to: set {STREAM} for the trainer, or patchswarm_stream in its arguments"
        )
    staging = getattr(args, "patchswarm_staging", None)
    base = getattr(args, "patchswarm_register_base", None)
    return Settings(
        stream=stream,
        socket=getattr(args, "patchswarm_socket", None),
        staging=Path(staging) if staging else None,
        register_base=is_set(REGISTER_BASE) if base is None else bool(base),
    )


def setting_of(args: Any, variable: str) -> Any:
    """Return the attribute of `args` that has an environment variable's name in lower case, the variable, or None."""
    return getattr(args, variable.lower(), None) or os.environ.get(variable) or None


def formats_of(publisher: object) -> Mapping[str, Recipe]:
    """Return a publisher's formats. A user's subclass or stand-in may have no `formats`, or its own."""
    return getattr(getattr(publisher, "_formats", None), "recipes", {})


def formats_for(stream: str | Publisher | None, formats: Formats | None, **single: Any) -> dict[str, Recipe]:
    """Return the formats in which a hook publishes: its own setting, or its Publisher's. Raises BadInputError.

    `single` has the hook's settings for one format, such as `quantize_like`.
    """
    own = dict(formats_of(stream))
    found = own if formats is None else read_formats(formats, stream if isinstance(stream, str) else "")
    if isinstance(stream, Publisher) and found != own:
        raise BadInputError(
            "the hook's formats differ from those of its Publisher", remedy="pass formats to the Publisher"
        )
    if found and (given := [name for name, value in single.items() if value is not None]):
        raise BadInputError(
            f"{given[0]} cannot be used with formats", remedy="pass its value as one of the formats instead"
        )
    return found


def publisher_for(
    stream: str | Publisher | None, *, awaits_copy: bool = False, formats: Formats | None = None
) -> Publisher:
    """Return the given publisher, one for a stream's name, or the environment's, and let it wait out outages.

    A hook whose next rollouts need the very version that it publishes sets `awaits_copy`; see `Attempts.is_lost`.
    `formats` is the result of `formats_for`.
    """
    if isinstance(stream, Publisher):
        publisher = stream
    else:
        publisher = Publisher(stream, formats=formats or None) if stream else settings_of().publisher(formats)
    patience = patience_of(publisher)
    patience.use_hook_default()
    patience.awaits_copy |= awaits_copy
    return publisher


def is_set(variable: str) -> bool:
    """Return whether an environment variable turns something on."""
    return os.environ.get(variable, "").lower() not in _FALSE


def global_rank() -> int:
    """Return this process's rank: from torch.distributed, else $RANK, else 0."""
    if module := distributed():
        return int(module.get_rank())
    return int(os.environ.get("RANK", "0"))


def wait_s() -> float:
    """Return how long a hook waits for weights: $PATCHSWARM_WAIT_S, or ten minutes. Raises BadInputError."""
    return seconds_in(WAIT_S, _DEFAULT_WAIT_S)
