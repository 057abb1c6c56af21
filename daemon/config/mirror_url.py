"""Validate mirror URLs and the environment variables that configure their stores."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlsplit

WEB: Final = ("http", "https")
"""Schemes of read-only stores."""

SCHEMES: Final = ("s3", "gs", "az", "file", *WEB)

_HAS_CREDENTIALS: Final = (
    "url holds credentials or a query: set credentials in the environment (docs/reference/mirror.md)"
)
_AWS_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ENDPOINT_VARIABLES: Final = {
    "s3": ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"),
    "az": ("AZURE_ENDPOINT", "AZURE_STORAGE_ENDPOINT"),
    "gs": (),
}


def check_url(url: str) -> None:
    """Raise ValueError unless `url` is a valid mirror URL. The message never quotes credentials."""
    try:
        _check_parts(url)
    except ValueError:
        if "@" in url:  # a "/" in a secret key ends the host early, so the parser does not see a password
            raise ValueError(_HAS_CREDENTIALS) from None
        raise


def _check_parts(url: str) -> None:
    parts = urlsplit(url)
    if parts.username or parts.password or parts.query or parts.fragment:
        raise ValueError(_HAS_CREDENTIALS)
    if parts.scheme not in SCHEMES:
        raise ValueError(
            f"url {url!r} is not supported: write s3://BUCKET/PATH, gs://…, az://…, file:///DIR or https://…"
        )
    if parts.scheme == "file" and (parts.netloc or not parts.path.startswith("/")):
        raise ValueError(f"url {url!r} is not an absolute path: write file:///DIR")
    if parts.scheme != "file" and not parts.netloc:
        raise ValueError(f"url {url!r} names no bucket or host")
    if parts.scheme in WEB and not _is_http_url(url):
        raise ValueError(f"url {url!r} has a malformed host or port: write https://HOST[:PORT]/PATH")
    if parts.scheme in _ENDPOINT_VARIABLES and not re.fullmatch(r"[A-Za-z0-9$._-]+", parts.netloc):
        raise ValueError(f"url {url!r} has an invalid bucket name: set a server's address in the environment instead")


def environment_problem(url: str, environment: Mapping[str, str]) -> str | None:
    """Name a malformed variable of the URL's store, without quoting its value. obstore panics on these."""
    scheme = urlsplit(url).scheme
    for name in _ENDPOINT_VARIABLES.get(scheme, ()):
        if name in environment and not _is_http_url(environment[name]):
            return f"{name} must have the form http://HOST[:PORT] or https://HOST[:PORT]"
    if scheme == "s3":
        for name in (*_AWS_KEYS, "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"):
            value = environment.get(name, "")
            if value != value.strip() or not value.isprintable():
                return f"{name} contains a line break or surrounding spaces"
        if sum(name in environment for name in _AWS_KEYS) == 1:
            return f"{' and '.join(_AWS_KEYS)} must be set together"
    return None


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        has_host = re.fullmatch(r"[\w.:-]+", parts.hostname or "") is not None
        return parts.scheme in WEB and has_host and parts.port != 0 and url == url.strip()
    except ValueError:
        return False


def is_writable(url: str) -> bool:
    """Return whether a head with this `mirror.url` writes to a mirror."""
    return bool(url) and urlsplit(url).scheme not in WEB
