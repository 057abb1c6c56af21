"""Note in a trainer node's home which stream its token lets it publish.

The note only tells the daemon whom to ask. The head decides from its own invites.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from ...config.home import write_private
from ...errors import HomeError

_NAME: Final = "publish.json"


class PublishRight(msgspec.Struct, frozen=True):
    """A stream, and the node ID of the head that signs its versions."""

    stream: str
    head: bytes
    job: str = ""
    """The job to which `patchswarm train` has given the home. All publishes of this node then belong to it."""
    attempt: str = ""
    """Identifies which attempt of the job this pod runs."""

    @classmethod
    def load(cls, keys: Path) -> PublishRight | None:
        """Return the note in a home's folder of keys, if there is one. Raises HomeError."""
        try:
            return msgspec.json.decode((keys / _NAME).read_bytes(), type=cls)
        except FileNotFoundError:
            return None
        except (OSError, msgspec.DecodeError) as error:
            raise HomeError(f"{keys / _NAME}: cannot read it: {error}; make a new home and join again") from None

    @staticmethod
    def delete(keys: Path) -> None:
        """Remove the note, if there is one."""
        (keys / _NAME).unlink(missing_ok=True)

    def save(self, keys: Path) -> None:
        """Write the note. Raises HomeError."""
        write_private(keys / _NAME, msgspec.json.encode(self), inherit_owner=True)
