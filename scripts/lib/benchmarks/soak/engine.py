"""A stand-in for SGLang whose tokens name the weights that it really read, its host and the time.

    python -m benchmarks.soak.engine ROOT HOST PORT RATE

Responses carry no label, so every label is the gateway's. The file ROOT/HOST.label gives it a label at its start.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.token_engine import HEAD, Connection, TokenEngine

from .weights import UNKNOWN, version_of

DEADLY: Final = "deadly"
"""The prompt that ends the engine's process."""
DEADLY_EXIT: Final = 86
FAULT_PATH: Final = "/soak/fault"
_GENERATING: Final = {"/v1/completions", "/generate"}
_WITHOUT_WORKERS: Final = {"/model_info", "/v1/models", FAULT_PATH}
"""The routes that SGLang answers while its workers hang."""
_BOOT_S: Final = 2.0
"""No real engine is back sooner."""


@dataclass
class _Generation:
    rid: str
    is_native: bool
    is_streamed: bool
    is_deadly: bool
    is_aborted: bool = False
    tokens: list[str] = field(default_factory=list)

    def body(self, text: str, reason: str | None) -> dict[str, Any]:
        if not self.is_native:
            return {"id": self.rid, "choices": [{"index": 0, "text": text, "finish_reason": reason}]}
        meta = {"id": self.rid, "finish_reason": reason and {"type": reason}, "completion_tokens": len(self.tokens)}
        return {"text": "".join(self.tokens), "output_ids": [0] * len(self.tokens), "meta_info": meta}


class SoakEngine(TokenEngine):
    """`root` is the run's folder. `fault` is "" or one of the schedule's ways."""

    def __init__(self, rate: float, root: Path, host: str) -> None:
        super().__init__(rate)
        self.root, self.host = root, host
        self.weights = UNKNOWN
        self.paused = False
        self.loads = 0
        self.fault = ""
        self.generations: dict[asyncio.Transport, _Generation] = {}
        self.deferred: list[Callable[[], None]] = []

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
            for stream in [] if self.paused or self.fault == "hangs" else list(self.streams):
                if not stream.is_closing():
                    self._step(stream, steps)

    def _step(self, stream: asyncio.Transport, steps: int) -> None:
        generation = self.generations[stream]
        if generation.is_deadly:
            os._exit(DEADLY_EXIT)
        count = 0 if generation.is_aborted else min(steps, self.streams[stream])
        tokens = [f"w{self.weights}@{self.host}@{time.monotonic():.3f};"] * count
        generation.tokens += tokens
        self.streams[stream] -= count
        reason = "abort" if generation.is_aborted else None if self.streams[stream] else "length"
        if reason:
            del self.streams[stream], self.generations[stream]
        if generation.is_streamed:
            data = b"data: %b\n\n" % json.dumps(generation.body("".join(tokens), reason)).encode()
            data += b"data: [DONE]\n\n" if reason else b""
            stream.write(b"%x\r\n%b\r\n%b" % (len(data), data, b"0\r\n\r\n" if reason else b""))
        elif reason:
            _reply(stream, 200, generation.body("".join(generation.tokens), reason))

    def abort(self, rid: str | None = None) -> None:
        """End one request or all of them at the next step. As in SGLang, a paused engine ends nothing."""
        for generation in self.generations.values():
            generation.is_aborted |= rid in {None, generation.rid}


class _Connection(Connection):
    _engine: SoakEngine

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        assert self._transport is not None
        self._engine.generations.pop(self._transport, None)

    def _answer(self, path: str, body: bytes) -> None:
        engine, transport, asked = self._engine, self._transport, json.loads(body or b"{}")
        assert transport is not None
        is_probe = path.startswith("/health")
        if engine.fault == "hangs" and path not in _WITHOUT_WORKERS:
            engine.deferred.append(partial(self._answer, path, body))
        elif engine.fault == "fails /health" and is_probe:
            _reply(transport, 503, {})
        elif engine.fault in {"answers 500", "fails /health"} and path in _GENERATING:
            _reply(transport, 500, {"error": {"message": "the stand-in is broken"}})
        elif path in _GENERATING:
            self._generate(transport, asked, is_native=path == "/generate")
        else:
            self._control(path, asked)
            super()._answer(path, body)

    def _generate(self, transport: asyncio.Transport, asked: dict[str, Any], *, is_native: bool) -> None:
        if transport.is_closing():
            return
        prompt, is_streamed = asked.get("prompt"), bool(asked.get("stream"))
        tokens = asked["sampling_params"]["max_new_tokens"] if is_native else asked["max_tokens"]
        self._engine.streams[transport] = tokens
        self._engine.generations[transport] = _Generation(
            asked.get("rid", ""), is_native, is_streamed, prompt == DEADLY
        )
        if is_streamed:
            transport.write(HEAD)

    def _control(self, path: str, asked: dict[str, Any]) -> None:
        engine = self._engine
        if path in {"/pause_generation", "/continue_generation"}:
            engine.paused = path == "/pause_generation"
        elif path == "/abort_request":
            engine.abort(None if asked.get("abort_all") else asked.get("rid", ""))
        elif path == "/update_weights_from_disk":
            if asked.get("abort_all_requests"):
                engine.abort()
            engine.weights = version_of(engine.root, Path(asked["model_path"]))
            engine.loads += 1
        elif path == FAULT_PATH:
            engine.fault, deferred, engine.deferred = asked["way"], engine.deferred, []
            for call in deferred:
                call()


def _reply(transport: asyncio.Transport, status: int, body: object) -> None:
    data = json.dumps(body).encode()
    head = b"HTTP/1.1 %d \r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % (status, len(data))
    transport.write(head + data)


async def _serve(root: Path, host: str, port: int, rate: float) -> None:
    engine, label = SoakEngine(rate, root, host), root / f"{host}.label"
    if label.exists():
        engine.label, engine.path = label.read_text(), str(root / "other-weights")
        label.unlink()
    await asyncio.sleep(_BOOT_S)
    async with await asyncio.get_running_loop().create_server(engine.connection, "127.0.0.1", port, backlog=4096):
        await engine.run()


if __name__ == "__main__":
    asyncio.run(_serve(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), float(sys.argv[4])))
