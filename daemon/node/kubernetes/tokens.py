"""Keep the chart's tokens usable. A token is never withdrawn here, because its nodes would lose their rights."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from ....protocol.gossip.membership import Members
from ....protocol.wire.enrollment import Grant, decode_token, encode_token
from ....protocol.wire.signatures import peek
from ...config.home import Home
from ...config.schema import Config
from ..pki import enrollment, invites
from ..pki.identity import Identity
from ..pki.issuers import invite_key_id
from ..pki.known_peers import locator_of

TTL_S: Final = 2 * 365 * 86400.0
USES: Final = 100_000
"""A new token's uses. A token is replaced at half its lifetime or uses, so that copies in other clusters still work."""


def renewed(text: str, home: Home, own: Identity, config: Config, members: Members, publish: str = "") -> str:
    """Return a token with the head's present addresses, site and mirror, or else a new one. Raises DaemonError."""
    token = decode_token(text) if text else None
    if (
        token is None
        or (invite := invites.find(home.invites, token.invite.hex())) is None
        or members.is_revoked(invite_key_id(token.invite))
        or (token.grant and own.issuing and peek(token.grant, Grant).issuer != own.issuing.record)  # it ends with that
        or invite.uses_left < USES / 2
        or invite.expires_s < members.unix_s + TTL_S / 2
        or (token.publish and token.publish[0] != publish)
    ):
        token = decode_token(enrollment.invite(home, own, config, ttl_s=TTL_S, uses=USES, publish=publish))
    right, locator = (publish, config.node.site) if publish else None, locator_of(own, config.mirror.url, token.invite)
    return encode_token(replace(token, addresses=config.node.addresses, publish=right, locator=locator))
