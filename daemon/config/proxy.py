"""Parse the settings of an HTTP proxy: its URL, and the hosts that are dialed without it."""

from __future__ import annotations

import base64
import ipaddress
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote, urlsplit

from .units import format_address

_FORM: Final = "write http://[USER:PASSWORD@]HOST:PORT"
_NAME: Final = re.compile(r"(\*?\.)?[\w-]+(\.[\w-]+)*\.?")


@dataclass(frozen=True)
class Proxy:
    """An HTTP proxy. `authorization` is the value of the Proxy-Authorization header, or ""."""

    host: str
    port: int
    authorization: str = field(default="", repr=False)

    def __str__(self) -> str:
        return format_address(self.host, self.port)

    @classmethod
    def parse(cls, url: str) -> Proxy:
        """Parse a URL in which the scheme may be left out. The ValueError does not quote it, as it may be secret."""
        try:
            parts = urlsplit(url.strip() if "://" in url else f"http://{url.strip()}")
            host, port = parts.hostname, parts.port
        except ValueError:
            raise ValueError(f"the proxy's URL has an invalid host or port; {_FORM}") from None
        if parts.scheme != "http":
            raise ValueError(f"only http:// proxies are supported, not {parts.scheme[:16]}://; {_FORM}")
        if not host or re.search(r"\s", host) or port == 0 or parts.path.strip("/") or parts.query or parts.fragment:
            raise ValueError(f"the proxy's URL is not valid; {_FORM}, with special characters percent-encoded")
        if parts.username is None:
            return cls(host, port or 80)
        login = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        return cls(host, port or 80, f"Basic {base64.b64encode(login.encode()).decode()}")


def split_exceptions(values: tuple[str, ...]) -> tuple[str, ...]:
    """Return the entries in the values of --no-proxy, which may be lists with commas."""
    return tuple(entry for each in values for entry in each.replace(",", " ").split())


def check_exception(entry: str) -> None:
    """Raise ValueError unless an entry of `node.no_proxy` is an IP address, a network or a domain."""
    if _network(entry) is None and not _NAME.fullmatch(entry):
        raise ValueError(f"{entry!r} is neither a network, such as '10.0.0.0/8', nor a domain")


def is_excepted(host: str, entries: Iterable[str]) -> bool:
    """Whether a host, as written, lies in one of these networks or domains. A name is not resolved."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        name = f".{host.lower().rstrip('.')}"
        return any(name.endswith(f".{entry.lower().strip('*.')}") for entry in entries)
    return any(address in network for network in map(_network, entries) if network is not None)


def environment_variable() -> str | None:
    """Return the name of a variable that points other programs to a proxy, if one is set."""
    names = ("HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy", "HTTP_PROXY", "http_proxy")
    return next((name for name in names if os.environ.get(name)), None)


def _network(entry: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    try:
        return ipaddress.ip_network(entry, strict=False)
    except ValueError:
        return None
