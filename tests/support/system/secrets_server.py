"""The part of a Kubernetes API server that the chart's head uses, on loopback."""

import itertools
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import msgspec
from support.system.certificates import write_certificate

from patchswarm.daemon.node.kubernetes.api import Metadata, Secret, Secrets


class SecretsServer(HTTPServer):
    """Has the three Secrets of the release "run". `refuses` takes a method and a suffix, and may return a status."""

    def __init__(self, account):
        super().__init__(("127.0.0.1", 0), _Handler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*write_certificate(account / "ca"))
        self.socket = context.wrap_socket(self.socket, server_side=True)
        (account / "token").write_text("account\n")
        self.client = Secrets("run", f"https://127.0.0.1:{self.server_port}", account)
        self.secrets, self.writes, self.refuses = {}, [], lambda *_: None
        self._numbers = map(str, itertools.count())
        for suffix in "head", "join", "publish":
            self.put(suffix, {})
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def __getitem__(self, suffix):
        return self.secrets[suffix].data

    def put(self, suffix, data):
        self.secrets[suffix] = Secret(Metadata(f"run-{suffix}", next(self._numbers)), data)


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        server, suffix = self.server, self.path.rpartition("-")[2]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        assert self.headers["Authorization"] == "Bearer account"
        if status := server.refuses(self.command, suffix) or (suffix not in server.secrets and 404):
            return self.send_error(status, explain=body.decode())
        if body:
            patch = msgspec.json.decode(body, type=Secret)
            if patch.metadata != server.secrets[suffix].metadata:
                return self.send_error(409)
            server.put(suffix, server[suffix] | patch.data)
            server.writes.append(suffix)
        answer = msgspec.json.encode(server.secrets[suffix])
        self.send_response(200)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        return self.wfile.write(answer)

    def do_PATCH(self):
        self.do_GET()

    def log_message(self, *_):
        pass
