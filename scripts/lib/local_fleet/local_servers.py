"""Run other projects' servers on loopback."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from .nodes import free_port

S3_BUCKET = "weights"
S3_ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "AKIA-of-the-tests",
    "AWS_SECRET_ACCESS_KEY": "a-secret-of-the-tests",
    "AWS_REGION": "us-east-1",
}


@contextlib.contextmanager
def run_seaweedfs(scratch: Path, host: str = "127.0.0.1") -> Iterator[str]:
    """Run `weed` with an empty bucket, and yield its S3 endpoint on loopback. That also listens on `host`."""
    scratch.mkdir()
    key = {"accessKey": S3_ENVIRONMENT["AWS_ACCESS_KEY_ID"], "secretKey": S3_ENVIRONMENT["AWS_SECRET_ACCESS_KEY"]}
    # The second user makes the bucket.
    users: list[dict[str, object]] = [{"name": "tests", "credentials": [key]}, {"name": "anonymous"}]
    (scratch / "s3.json").write_text(json.dumps({"identities": [each | {"actions": ["Admin"]} for each in users]}))
    ports = {
        f"{part}.port{kind}": free_port() for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")
    }
    options = ports | {
        "dir": scratch,
        "ip": "127.0.0.1",
        "ip.bind": "127.0.0.1",
        "master.telemetry": "false",
        "master.peers": "none",
        "master.volumeSizeLimitMB": 16,
        "volume.max": 32,
        "volume.minFreeSpace": "1MiB",
        "volume.preStopSeconds": 0,
        "filer.localSocket": scratch / "filer.sock",
        "s3.localSocket": scratch / "s3.sock",
        "s3.ip.bind": host,
        "s3.port.iceberg": 0,
        "s3.config": scratch / "s3.json",
    }
    command = ["weed", "-logtostderr", "server", "-s3", *(f"-{name}={value}" for name, value in options.items())]
    try:
        with running(command, ports["s3.port"], scratch / "said", signal.SIGKILL):
            url = f"http://127.0.0.1:{ports['s3.port']}"
            urllib.request.urlopen(urllib.request.Request(f"{url}/{S3_BUCKET}", method="PUT"), timeout=30).close()  # noqa: S310
            yield url
    finally:
        for name, port in ports.items():  # no option moves these
            Path(f"/tmp/seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)  # noqa: S108


@contextlib.contextmanager
def running(command: list[str], port: int, log: Path, stop: int = signal.SIGTERM) -> Iterator[None]:
    """A server as long as the context lasts, from when it answers."""
    with log.open("w") as said:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=said, stderr=subprocess.STDOUT)
    try:
        deadline = time.monotonic() + 60
        while True:
            assert process.poll() is None, f"{command[0]} ended:\n{log.read_text()}"
            assert time.monotonic() < deadline, f"{command[0]} does not answer"
            try:
                urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=5).close()
            except urllib.error.HTTPError as error:
                error.close()
                break
            except OSError:
                time.sleep(0.05)  # no event tells when another program has begun to listen
            else:
                break
        yield
    finally:
        process.send_signal(stop)
        process.wait(30)
