"""Keep object-store clients on loopback: without credentials they would query a cloud metadata address."""

import os
import socket

import pytest
from support.mirrors import S3_ENVIRONMENT


@pytest.fixture(autouse=True)
def closed_endpoint(monkeypatch):
    """Dummy credentials, and an endpoint on a port that the test holds without listening."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{held.getsockname()[1]}"
        for name, value in {**S3_ENVIRONMENT, "AWS_ENDPOINT_URL": url, "AWS_METADATA_ENDPOINT": url}.items():
            monkeypatch.setenv(name, value)
        yield url
