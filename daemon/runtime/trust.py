"""Verify servers whose certificates the user has made."""

from __future__ import annotations

import os
import ssl


def client_tls(ca_file: str | os.PathLike[str] | None) -> ssl.SSLContext:
    """Return a context that trusts the CAs in `ca_file`, or else the system's. Raises OSError."""
    context = ssl.create_default_context(cafile=ca_file)
    # From Python 3.13 the default refuses a CA without a key usage, as `openssl req -x509` makes it. HAProxy does not.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
