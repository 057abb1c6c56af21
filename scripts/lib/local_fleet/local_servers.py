"""Run other projects' servers on loopback."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path

from .nodes import CommandError, free_port
from .polling import WAIT_S, request, until

S3_BUCKET = "weights"
S3_ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "AKIA-of-the-tests",
    "AWS_SECRET_ACCESS_KEY": "a-secret-of-the-tests",
    "AWS_REGION": "us-east-1",
}


@contextlib.contextmanager
def run_seaweedfs(scratch: Path, host: str = "127.0.0.1", room_mb: int = 512) -> Iterator[str]:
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
        "idleTimeout": 3600,  # on a slow link, it would cut downloads short
        "s3.idleTimeout": 3600,
        "master.telemetry": "false",
        "master.peers": "none",
        "master.volumeSizeLimitMB": room_mb // 32,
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
def run_varnish(scratch: Path, host: str, origin: tuple[str, int], room_mb: int) -> Iterator[tuple[str, int]]:
    """Cache `origin` in memory, and yield the cache's address on `host`. It streams a miss to all who wait for it."""
    scratch.mkdir()
    port = free_port()
    command = ["varnishd", "-F", "-j", "none", "-T", "none", "-n", str(scratch), "-s", f"malloc,{room_mb}m"]
    command += ["-a", f"127.0.0.1:{port}", "-a", f"{host}:{port}", "-b", "{}:{}".format(*origin)]
    waits = "timeout_idle", "backend_idle_timeout", "send_timeout", "first_byte_timeout", "between_bytes_timeout"
    command += [part for limit in ("default_ttl", *waits) for part in ("-p", f"{limit}=86400")]
    with running(command, port, scratch / "said"):
        yield host, port


def find_nginx() -> str | None:
    """Return the path of nginx, which Debian keeps off a user's PATH."""
    return shutil.which("nginx", path=f"{os.environ.get('PATH', '')}:/usr/sbin")


@contextlib.contextmanager
def run_nginx(folder: Path, scratch: Path, identity: Path | None = None) -> Iterator[tuple[str, int]]:
    """Serve `folder` from one process, and yield its URL and ID. `identity` is a PEM certificate with its key."""
    port = free_port()
    scratch.mkdir()
    tls = f"ssl; ssl_protocols TLSv1.3; ssl_certificate {identity}; ssl_certificate_key {identity}" if identity else ""
    (scratch / "nginx.conf").write_text(f"""
daemon off;
master_process off;
pid {scratch}/pid;
error_log {scratch}/error.log;
events {{}}
http {{
  access_log off;
  client_body_temp_path {scratch}/body; proxy_temp_path {scratch}/proxy; fastcgi_temp_path {scratch}/fastcgi;
  uwsgi_temp_path {scratch}/uwsgi; scgi_temp_path {scratch}/scgi;
  server {{ listen 127.0.0.1:{port} {tls}; root {folder}; }}
}}
""")
    command = [find_nginx() or "nginx", "-p", str(scratch), "-c", str(scratch / "nginx.conf")]
    with running(command, port, scratch / "said") as pid:
        yield f"http{'s' if identity else ''}://127.0.0.1:{port}", pid


@contextlib.contextmanager
def running(
    command: list[str],
    port: int,
    log: Path,
    stop: int = signal.SIGTERM,
    *,
    health: str = "",
    environment: Mapping[str, str] | None = None,
) -> Iterator[int]:
    """Run a server, and yield its process ID once it answers. An engine's path `health` must answer with 200."""
    with log.open("a") as said:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=said, stderr=said, env=environment)

    def is_up() -> bool:
        if process.poll() is not None:
            raise CommandError(f"{command[0]} ended:\n{log.read_text()[-4000:]}")
        status, _ = request(port, health or "/")
        return status == 200 if health else status != 0

    try:
        until(is_up, f"{command[0]} answers", 1800 if health else 60)
        yield process.pid
    finally:
        process.send_signal(stop)
        process.wait(WAIT_S)
