"""A stand-in for SGLang whose tokens name the weights that it really read, for the soak run."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Mapping
from pathlib import Path

from token_engine import Connection, TokenEngine

UNKNOWN = -1
"""What tokens say before the first load, and after one of files that were never published."""


def fingerprint(folder: Path) -> bytes:
    """Return the hash of a checkpoint's weights."""
    return hashlib.sha256((folder / "model.safetensors").read_bytes()).digest()


class SoakEngine(TokenEngine):
    """`published` maps fingerprints to versions. Responses carry no label, so every label is the gateway's."""

    def __init__(self, rate: float, published: Mapping[bytes, int]) -> None:
        super().__init__(rate, together=True)
        self.published = published
        self.weights = UNKNOWN
        self.paused = False
        self.loads = 0

    def connection(self) -> Connection:
        """Return a protocol for one connection."""
        return _Connection(self)

    async def run(self) -> None:
        """Make tokens until cancelled. Late steps are made up for, so a busy machine does not lengthen generations."""
        loop = asyncio.get_running_loop()
        made_s = loop.time()
        while True:
            await asyncio.sleep(made_s + self.step_s - loop.time())
            steps = max(1, int((loop.time() - made_s) / self.step_s))
            made_s += steps * self.step_s
            for stream in [] if self.paused else list(self.streams):
                if not stream.is_closing():
                    self._send(stream, min(steps, self.streams[stream]))

    def _send(self, stream: asyncio.Transport, tokens: int) -> None:
        left = self.streams[stream] = self.streams[stream] - tokens
        event = b'data: {"choices":[{"index":0,"text":"w%d","finish_reason":%b}]}\n\n'
        data = event % (self.weights, b"null") * (tokens - 1) + event % (self.weights, b"null" if left else b'"length"')
        if not left:
            del self.streams[stream]
            data += b"data: [DONE]\n\n"
        stream.write(b"%x\r\n%b\r\n%b" % (len(data), data, b"" if left else b"0\r\n\r\n"))


class _Connection(Connection):
    _engine: SoakEngine

    def _answer(self, path: str, body: bytes) -> None:
        engine = self._engine
        if path in {"/pause_generation", "/continue_generation"}:
            engine.paused = path == "/pause_generation"
        elif path == "/update_weights_from_disk":
            engine.weights = engine.published.get(fingerprint(Path(json.loads(body)["model_path"])), UNKNOWN)
            engine.loads += 1
        super()._answer(path, body)
