"""Replace TLS with an exchange of certificates in the clear. Real handshakes would take a third of the CPU time."""

from __future__ import annotations

import json
import ssl
from asyncio import selector_events, sslproto
from pathlib import Path
from typing import Any, Final

from .system import Replacements

_HANDSHAKE: Final = b"\x16"  # a listener tells TLS from data connections by this first byte
_BUFFER_BYTES: Final = 16 << 10


class _Session:
    """The part of `SSLObject` that asyncio and the daemon use. Each side begins with one line about itself."""

    def __init__(self, context: Any, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> None:
        self._incoming, self.write, self._protocols = incoming, outgoing.write, context.protocols
        self.cipher = self.compression = self.unwrap = lambda: None
        self.write(_HANDSHAKE + json.dumps([vars(context).get("chain"), context.protocols]).encode() + b"\n")

    def do_handshake(self) -> None:
        line, is_whole, rest = self._incoming.read().partition(b"\n")
        self._incoming.write(rest if is_whole else line)
        if not is_whole:
            raise ssl.SSLWantReadError
        self._chain, self._offered = json.loads(line[1:])

    def selected_alpn_protocol(self) -> str | None:
        return next((each for each in self._protocols if each in self._offered), None)

    def getpeercert(self, binary_form: bool = False) -> bytes | None:
        if not (binary_form and self._chain):
            return None
        return ssl.PEM_cert_to_DER_cert("".join(self._chain.partition(ssl.PEM_FOOTER)[:2]))

    def read(self, size: int) -> bytes:
        if not self._incoming.pending:
            raise ssl.SSLWantReadError
        return self._incoming.read(size)


def replacements() -> Replacements:
    """Yield each owner, attribute and new value."""
    yield ssl.SSLContext, "load_verify_locations", lambda *_, **__: None
    yield ssl.SSLContext, "load_cert_chain", lambda self, path, _: setattr(self, "chain", Path(path).read_text())
    yield ssl.SSLContext, "set_alpn_protocols", lambda self, protocols: setattr(self, "protocols", protocols)
    yield ssl.SSLContext, "wrap_bio", lambda self, incoming, outgoing, **_: _Session(self, incoming, outgoing)
    yield sslproto.SSLProtocol, "max_size", _BUFFER_BYTES
    yield vars(selector_events)["_SelectorTransport"], "max_size", _BUFFER_BYTES
