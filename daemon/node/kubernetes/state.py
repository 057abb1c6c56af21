"""Define the head's settings from the chart, the state file in its home, and the stamp beside its backup."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from ....protocol.ids import digest
from ....protocol.wire.enrollment import Token, TokenError, decode_token
from ...config.home import Home, write_private
from ...errors import BadInputError, HomeError
from ..admin import backup
from ..pki.identity import Identity
from .api import Secret, Secrets

BACKUP: Final = "head.tar.gz"
STAMP: Final = "stamp"
STATE: Final = "kubernetes.json"


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The options of `patchswarm head`."""

    secrets: Secrets
    pod: str
    stream: str
    site: str
    listen: str
    advertise: tuple[str, ...]
    mirror: str = ""
    keep_copy: bool = False
    trust_hosts: bool = False
    no_fence: bool = False


class State(msgspec.Struct, frozen=True):
    """A file among the keys, and so a part of each backup. Its methods raise HomeError."""

    join_token: str = ""
    publish_token: str = ""
    group_token: str = ""
    witnesses: tuple[str, ...] = ()
    """The grants that `trust_hosts` has made."""
    mirror: str = ""
    """The mirror URL that the chart has set. The chart does not remove a URL that the operator set."""
    pod: str = ""
    """The last pod in which this home was saved."""
    serial: int = 0
    """An upper bound on the serials of all stamps that this home has written."""

    @classmethod
    def load(cls, home: Home) -> State:
        """Return a home's state, which is empty at first."""
        try:
            return msgspec.json.decode((home.keys / STATE).read_bytes(), type=cls)
        except FileNotFoundError:
            return cls()
        except (OSError, msgspec.DecodeError) as error:
            raise HomeError(f"{home.keys / STATE}: cannot read it: {error}; delete it") from None

    def store(self, home: Home, **changes: Any) -> State:
        """Change some fields durably, and return the result."""
        if (changed := msgspec.structs.replace(self, **changes)) != self:
            write_private(home.keys / STATE, msgspec.json.encode(changed))
        return changed


class Stamp(msgspec.Struct, frozen=True):
    """Says which home wrote the backup beside it. A backup that was put there by hand has none."""

    term: int = 0
    serial: int = 0

    @classmethod
    def of(cls, secret: Secret) -> Stamp:
        """Return a Secret's stamp."""
        try:
            return msgspec.json.decode(secret.data.get(STAMP, b""), type=cls)
        except msgspec.DecodeError:
            return cls()


def archive_in(secret: Secret) -> backup.Archive:
    """Return the backup in a Secret. Raises BadInputError."""
    return backup.read(f"the Secret {secret.metadata.name}", secret.data.get(BACKUP, b""))


def token_in(secret: Secret) -> Token | None:
    """Return the token in a Secret, if it has one."""
    with contextlib.suppress(TokenError):
        return decode_token(secret.data.get("token", b"").decode(errors="replace"))
    return None


def require_own(secret: Secret, own: Identity) -> None:
    """Raise HomeError if a Secret has the token of another cluster, or the backup of another node."""
    is_foreign = (token := token_in(secret)) is not None and token.authority != digest(own.ca_der)
    with contextlib.suppress(BadInputError, ValueError):  # a damaged backup is of use to nobody
        is_foreign |= not archive_in(secret).is_of(own)
    if is_foreign:
        raise HomeError(
            f"the Secret {secret.metadata.name} belongs to another cluster than the head's home",
            remedy="to keep the home's cluster, delete that Secret and run 'helm upgrade'; "
            "to restore the other one, delete the head's claim and pod",
        )
