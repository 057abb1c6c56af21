"""Name each version of an adapter in the engine, and hide those names from clients."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection
from typing import Final

import msgspec

from ...protocol.ids import digest
from .version_policy import Applied

_SUFFIX: Final = r"@v\d+-[0-9a-f]{8}"
_AT_END: Final = re.compile(_SUFFIX + r"\Z")
_IN_JSON: Final = re.compile(rf'("(?:model|id)":\s*"(?:[^"\\]|\\.)*?){_SUFFIX}"'.encode())
"""Quotes inside a JSON string are escaped, so generated text never matches."""


def engine_name(adapter: str, version: Applied, history: str) -> str:
    """Return a version's name in the engine. Loads with another `history` share no cached prefix."""
    return f"{adapter}@v{version.version}-{digest(f'{version.manifest} {history}'.encode()).hex()[:8]}"


def public_name(name: str) -> str:
    """Return the name by which clients know the adapter that has this name in the engine."""
    return _AT_END.sub("", name)


def hide_versions(data: bytes) -> bytes:
    """Replace the engine's names of adapters in a JSON body or in events."""
    return _IN_JSON.sub(rb'\1"', data) if b"@v" in data else data


def list_once(models: bytes, retired: Collection[str]) -> bytes:
    """Remove the `retired` adapter versions from the response to GET /v1/models."""
    with contextlib.suppress(msgspec.DecodeError, LookupError, TypeError):
        listing = msgspec.json.decode(models)
        return msgspec.json.encode(listing | {"data": [each for each in listing["data"] if each["id"] not in retired]})
    return models
