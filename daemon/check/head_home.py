"""Make the keys and the configuration of a check's temporary head."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from ..config.home import Home
from ..node.pki import enrollment, identity

_TOKEN_S: Final = 86400.0


def create(home: Home, site: str, listen: str, socket: Path) -> str:
    """Make a head with one slot, and return a token for one host. Raises DaemonError."""
    config = identity.init(home, site=site, listen=listen, storage={"slots": 1}, local={"socket": socket})
    return enrollment.invite(home, identity.Identity.load(home), config, ttl_s=_TOKEN_S)
