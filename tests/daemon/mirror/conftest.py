"""Keep object-store clients on loopback: without credentials they would query a cloud metadata address."""

import os
import secrets
import socket

import pytest
from support.mirrors import S3_BUCKET, S3_ENVIRONMENT, S3Front, s3_server, serving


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


@pytest.fixture(scope="session")
def s3_endpoint(tmp_path_factory):
    with s3_server(tmp_path_factory.mktemp("s3") / "server") as environment:
        yield environment["AWS_ENDPOINT_URL"]


@pytest.fixture
def s3(s3_endpoint, closed_endpoint, monkeypatch):
    """An S3 server behind an `S3Front`, whose `mirror_url` is an unused prefix."""
    front = S3Front(s3_endpoint)
    front.mirror_url = f"s3://{S3_BUCKET}/{secrets.token_hex(4)}/fleet"
    with serving(front) as url:
        monkeypatch.setenv("AWS_ENDPOINT_URL", url)
        yield front
