"""Keep the gateway's successful probes out of an engine's access log.

An access log shows no headers, so the gateway marks its probes with a query parameter, which both engines ignore. The
plugin drops their log records, and `serve` drops their lines for an engine without it. Only the routes below can be
hidden, so the mark does nothing for a request that generates.
"""

from __future__ import annotations

import logging
import re
from typing import Final

_MARK: Final = "patchswarm=probe"
_ROUTES: Final = (
    "GET /health",
    "GET /is_sleeping",
    "GET /metrics",
    "GET /model_info",
    "GET /server_info",
    "GET /v1/loads?include=core",
    "GET /v1/models",
    "GET /weight_info",
    "POST /collective_rpc",
    "POST /weights_checker",
)
_SUCCESS: Final = re.compile(
    rf' - \\?"(?:{"|".join(map(re.escape, _ROUTES))})[?&]{_MARK} HTTP/[\d.]+\\?" 200\b'.encode()
)
"""uvicorn's format. In a JSON log, its quotes are escaped."""


def marked(method: str, path: str) -> str:
    """Return the path, with the mark if it is one that the gateway polls."""
    return f"{path}{'&' if '?' in path else '?'}{_MARK}" if f"{method} {path}" in _ROUTES else path


def without_probes(output: bytes) -> bytes:
    """Return an engine's output without the lines of successful probes."""
    return b"".join(line for line in output.splitlines(keepends=True) if not _SUCCESS.search(line))


def hide_probes() -> None:
    """Filter this process's access log. A logger keeps its filters when uvicorn configures it later."""
    logging.getLogger("uvicorn.access").addFilter(_is_shown)


def _is_shown(record: logging.LogRecord) -> bool:
    return not _SUCCESS.search(record.getMessage().encode(errors="replace"))
