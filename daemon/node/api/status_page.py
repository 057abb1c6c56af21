"""Serve the status page as one document without external assets. Its script is an ordinary API client."""

from __future__ import annotations

from importlib.resources import files
from typing import Final

from aiohttp import web

from .router import Call, EndpointGroup, Nothing, endpoint

PATH: Final = "/"
"""Served without a token: it contains no data. The script reads the token from the URL, after '#token='."""

_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cache-Control": "no-cache",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class PageEndpoint(EndpointGroup):
    """Serves page.html with its style sheet and script inlined."""

    def __init__(self) -> None:
        self._text = files(__package__).joinpath("page.html").read_text("utf-8")
        for name in ("page.css", "page.js"):
            self._text = self._text.replace(f"/* {name} */", files(__package__).joinpath(name).read_text("utf-8"))

    @endpoint("GET", PATH, media="text/html")
    async def page(self, _call: Call[Nothing, Nothing]) -> web.Response:
        """Status page."""
        return web.Response(text=self._text, content_type="text/html", charset="utf-8", headers=_HEADERS)
