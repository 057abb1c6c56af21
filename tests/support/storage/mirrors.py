"""Stores that a mirror can be in: a folder, that folder behind a web server, an S3 server."""

from __future__ import annotations

import contextlib
import functools
import http.client
import http.server
import math
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

import pytest
from local_fleet.local_servers import find_nginx, run_nginx, run_seaweedfs


class _Quiet(http.server.SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:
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
    if find_nginx() is None:
        pytest.skip("nginx is not installed: apt-get install nginx-light")
    with run_nginx(folder, scratch) as (url, _):
        yield url


def seaweedfs(scratch: Path):
    """SeaweedFS on loopback with an empty bucket; its S3 endpoint. Skips where `weed` is not on the PATH."""
    if shutil.which("weed") is None:
        pytest.skip("SeaweedFS is not installed: micromamba install -c conda-forge seaweedfs")
    return run_seaweedfs(scratch)


class S3Front(http.server.ThreadingHTTPServer):
    """A proxy that gives an S3 server the habits of other stores. It records the methods of all requests but pings."""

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
        self.write_interval_s = 1.0  # between two writes to one object, as on GCS and R2; others get 429
        self.written_s: dict[str, float] = {}
        self.if_match: Callable[[str], str | None] = lambda tag: tag  # what it makes of that header; None ignores it
        self.refusal: Callable[[str], tuple[int, str] | None] = lambda _method: None  # a status and an error code
        self.on_request: Callable[[str], object] = lambda _method: None  # may block
        self.send: Callable[[BinaryIO, bytes], object] = lambda to, body: to.write(body)
        self.downloads: list[str] = []  # the paths whose contents were sent
        self.lock = threading.Lock()

    def handle_error(self, *details: Any) -> None:
        if not isinstance(sys.exception(), OSError):  # a client has given up
            super().handle_error(*details)


class _Relay(_Quiet):
    def relay(self) -> None:
        front, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if not (self.command == "HEAD" and self.path.endswith("/patchswarm-probe")):  # sent while a request is slow
            front.requests.append(self.command)
        front.on_request(self.command)
        if refusal := front.refusal(self.command):
            return self.refuse(*refusal)
        if self.command in ("PUT", "DELETE"):
            with front.lock:
                if time.monotonic() < front.written_s.get(self.path, -math.inf) + front.write_interval_s:
                    return self.refuse(429, "SlowDown")
                front.written_s[self.path] = time.monotonic()
        if (tag := self.headers["If-Match"]) and (taken := front.if_match(tag)) != tag:
            del self.headers["If-Match"], self.headers["Authorization"]
            if taken is not None:
                self.headers["If-Match"] = taken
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
        if self.command == "GET" and answer.status == 200:
            front.downloads.append(self.path)
        front.send(self.wfile, data)
        return None

    def refuse(self, status: int, code: str) -> None:
        body = f"<Error><Code>{code}</Code></Error>".encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay  # noqa: N815 -- the base class's names


def only_without_quotes(tag):
    """Ceph's `S3Front.if_match`."""
    return '"no match"' if tag.startswith('"') else f'"{tag}"'


def set_mirror(node, url):
    node.configure({"mirror": {"url": url, "poll_s": 0.2}})
