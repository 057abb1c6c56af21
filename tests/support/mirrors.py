"""Stores that a mirror can be in: a folder, that folder behind a web server, an S3 server."""

from __future__ import annotations

import contextlib
import functools
import http.client
import http.server
import json
import os
import shutil
import signal
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from local_fleet import free_port

S3_BUCKET = "weights"
S3_ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "AKIA-of-the-tests",
    "AWS_SECRET_ACCESS_KEY": "a-secret-of-the-tests",
    "AWS_REGION": "us-east-1",
}


class _Quiet(http.server.SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 -- the base class's name
        pass


@contextlib.contextmanager
def serving(server: http.server.HTTPServer) -> Iterator[str]:
    """Run a server in a thread; its URL."""
    thread = threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def web_server(folder: Path) -> contextlib.AbstractContextManager[str]:
    """A plain web server for `folder`; its URL."""
    return serving(http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(_Quiet, directory=folder)))


@contextlib.contextmanager
def nginx(folder: Path, scratch: Path) -> Iterator[str]:
    """nginx for `folder`; its URL. Skips where Debian's package is not installed."""
    program = shutil.which("nginx", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
    if program is None:
        pytest.skip("nginx is not installed: apt-get install nginx-light")
    port = free_port()
    scratch.mkdir()
    (scratch / "nginx.conf").write_text(f"""
daemon off;
pid {scratch}/pid;
error_log {scratch}/error.log;
worker_processes 1;
{"user root;" if os.geteuid() == 0 else ""}
events {{}}
http {{
  access_log off;
  client_body_temp_path {scratch}/body; proxy_temp_path {scratch}/proxy; fastcgi_temp_path {scratch}/fastcgi;
  uwsgi_temp_path {scratch}/uwsgi; scgi_temp_path {scratch}/scgi;
  server {{ listen 127.0.0.1:{port}; root {folder}; }}
}}
""")
    with _running([program, "-p", str(scratch), "-c", str(scratch / "nginx.conf")], port, scratch / "said"):
        yield f"http://127.0.0.1:{port}"


@contextlib.contextmanager
def s3_server(scratch: Path) -> Iterator[dict[str, str]]:
    """An S3 server with an empty bucket; the environment that leads there.

    moto's, from the environment's own commands or from the one that PATCHSWARM_S3_SERVER names; else it skips.
    """
    program = os.environ.get("PATCHSWARM_S3_SERVER") or shutil.which("moto_server")
    if program is None:
        pytest.skip("no S3 server: pip install 'moto[server]' in any environment, PATCHSWARM_S3_SERVER=…/moto_server")
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    scratch.mkdir()
    with _running([program, "-H", "127.0.0.1", "-p", str(port)], port, scratch / "said"):
        request = urllib.request.Request(f"{url}/{S3_BUCKET}", method="PUT")  # moto asks nobody who he is
        urllib.request.urlopen(request, timeout=30).close()
        yield {**S3_ENVIRONMENT, "AWS_ENDPOINT_URL": url}


@contextlib.contextmanager
def seaweedfs(scratch: Path) -> Iterator[str]:
    """SeaweedFS on loopback with an empty bucket; its S3 endpoint. Skips where `weed` is not on the PATH."""
    if (program := shutil.which("weed")) is None:
        pytest.skip("SeaweedFS is not installed: micromamba install -c conda-forge seaweedfs")
    scratch.mkdir()
    key = {"accessKey": S3_ENVIRONMENT["AWS_ACCESS_KEY_ID"], "secretKey": S3_ENVIRONMENT["AWS_SECRET_ACCESS_KEY"]}
    users = [{"name": "tests", "credentials": [key]}, {"name": "anonymous"}]  # the second makes the bucket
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
        "s3.port.iceberg": 0,
        "s3.config": scratch / "s3.json",
    }
    command = [program, "-logtostderr", "server", "-s3", *(f"-{name}={value}" for name, value in options.items())]
    try:
        with _running(command, ports["s3.port"], scratch / "said", signal.SIGKILL):
            url = f"http://127.0.0.1:{ports['s3.port']}"
            urllib.request.urlopen(urllib.request.Request(f"{url}/{S3_BUCKET}", method="PUT"), timeout=30).close()
            yield url
    finally:
        for name, port in ports.items():  # no option moves these
            Path(f"/tmp/seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)


@contextlib.contextmanager
def _running(command: list[str], port: int, log: Path, stop: int = signal.SIGTERM) -> Iterator[None]:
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


class S3Front(http.server.ThreadingHTTPServer):
    """A proxy that gives an S3 server the habits of other stores. It records each request's method."""

    request_queue_size = 64

    def __init__(self, upstream: str) -> None:
        super().__init__(("127.0.0.1", 0), _Relay)
        self.upstream = upstream.removeprefix("http://")
        self.requests: list[str] = []
        self.may_list = True
        self.hides_missing = False  # answer 403 for a missing object, as S3 does without list permission
        self.bulk_delete_status = 0  # the error that a bulk delete gets
        self.dropped_header = ""  # it takes the signature along, which covers it
        self.lost_answers = 0  # so many writes take effect, and are answered with 503


class _Relay(_Quiet):
    def relay(self) -> None:
        front, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        front.requests.append(self.command)
        if front.bulk_delete_status and "?delete" in self.path:
            return self.send_error(front.bulk_delete_status)
        if not front.may_list and "list-type" in self.path:
            return self.send_error(403)
        if front.dropped_header in self.headers:
            del self.headers[front.dropped_header], self.headers["Authorization"]
        with contextlib.closing(http.client.HTTPConnection(front.upstream, timeout=60)) as upstream:
            upstream.request(self.command, self.path, body, dict(self.headers))
            answer = upstream.getresponse()
            data = answer.read()
        if self.command == "PUT" and front.lost_answers:
            front.lost_answers -= 1
            return self.send_error(503)
        if answer.status == 404 and front.hides_missing:
            return self.send_error(403)
        self.send_response_only(answer.status)
        for name, value in answer.getheaders():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)
        return None

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay  # noqa: N815 -- the base class's names
