"""Mirrors for tests. Their clients stay on loopback: without credentials they would query a cloud metadata address."""

import json
import os
import secrets
import socket

import pytest
from daemon.node.mirror.mirrored import Heads, Place
from local_fleet.local_servers import S3_BUCKET, S3_ENVIRONMENT
from support.storage.memory_store import MemoryStore
from support.storage.mirrors import S3Front, seaweedfs, serving
from support.timing import MS

from patchswarm.daemon.node.mirror import audit, reader, service, writer
from patchswarm.daemon.node.replica.upkeep import maintenance
from patchswarm.protocol.swarm import mirror_fallback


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
        for name in "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE":
            monkeypatch.setenv(name, os.devnull)
        yield url


@pytest.fixture(scope="session")
def s3_endpoint(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("s3") / "server") as endpoint:
        yield endpoint


@pytest.fixture
def s3(s3_endpoint, closed_endpoint, monkeypatch):
    """An S3 server behind an `S3Front`, whose `mirror_url` is an unused prefix."""
    front = S3Front(s3_endpoint)
    front.mirror_url = f"s3://{S3_BUCKET}/{secrets.token_hex(4)}/fleet"
    with serving(front) as url:
        monkeypatch.setenv("AWS_ENDPOINT_URL", url)
        yield front


@pytest.fixture
def front(closed_endpoint, monkeypatch):
    """An `S3Front` before a `MemoryStore`, to which s3://, gs:// and az:// URLs lead."""
    for name in [name for name in os.environ if name.startswith(("GOOGLE_", "AZURE_"))]:
        monkeypatch.delenv(name)
    with serving(store := MemoryStore()) as upstream, serving(made := S3Front(upstream)) as url:
        account = {
            "gcs_base_url": url,
            "disable_oauth": True,
            "client_email": "",
            "private_key": "",
            "private_key_id": "",
        }
        for name, value in {
            "AWS_ENDPOINT_URL": url,
            "GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(account),
            "AZURE_STORAGE_ENDPOINT": url,
            "AZURE_STORAGE_ACCOUNT_NAME": "tests",
            "AZURE_STORAGE_ACCOUNT_KEY": "dGVzdHM=",
        }.items():
            monkeypatch.setenv(name, value)
        made.objects = store.objects
        yield made


@pytest.fixture(autouse=True)
def quick(monkeypatch, request):
    """Shorten the waits of the tests that run in real time."""
    if request.node.get_closest_marker("virtual_clock"):
        return
    for module in (reader, service, writer):
        monkeypatch.setattr(module, "TURN_S", 20 * MS)
    monkeypatch.setattr(service, "RETRY_S", 100 * MS)
    monkeypatch.setattr(mirror_fallback, "RETRY_S", 200 * MS)
    monkeypatch.setattr(mirror_fallback, "PATIENCE_S", 200 * MS)
    monkeypatch.setattr(maintenance, "RETENTION_S", 50 * MS)


@pytest.fixture
def place(root):
    (root / "mirror").mkdir()
    return Place(root / "mirror")


@pytest.fixture
def frequent_listings(monkeypatch):
    monkeypatch.setattr(audit, "MIN_INTERVAL_S", 50 * MS)
    monkeypatch.setattr(audit, "SECONDS_PER_CHUNK", 0)


@pytest.fixture
def heads(root, place):
    return Heads(root, place)
