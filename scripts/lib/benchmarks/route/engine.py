"""A stand-in for SGLang that streams tokens, and answers `/generate` at once.

    python -m benchmarks.route.engine ADDRESS PORT [CONGESTION]

A long prompt gets an agent's turn on a model like Qwen3-235B. Its values are random, with skewed frequencies.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import socket
import sys
from typing import Final

import msgspec
import numpy as np
import uvloop
from numpy.typing import NDArray

from benchmarks.token_engine import Connection, TokenEngine

RATE: Final = 20.0
"""Tokens per second of each stream."""
PROMPT_TOKENS: Final = 100_000
TURNS: Final = 8
"""Different turns, so that a compressor does not find one in the last."""
_NEW_TOKENS: Final = 1000
_LAYERS, _EXPERTS, _CHOSEN = 94, 128, 8
_VOCABULARY: Final = 151_936


def _token_ids(random: np.random.Generator, count: int) -> NDArray[np.int64]:
    """Draw tokens by Zipf's law."""
    return (_VOCABULARY ** random.random(count)).astype(np.int64) + 10


def request_body(prompt_tokens: int, seed: int = 0) -> bytes:
    """Return a request for logprobs and for the experts of the new tokens."""
    return msgspec.json.encode(
        {
            "input_ids": _token_ids(np.random.default_rng(seed), prompt_tokens).tolist(),
            "sampling_params": {"max_new_tokens": _NEW_TOKENS},
            "return_logprob": True,
            "return_routed_experts": True,
            "routed_experts_start_len": prompt_tokens - 1,
        }
    )


def response_body(tokens: int, seed: int = 0) -> bytes:
    """Return an answer. The experts are int32 of the shape [tokens, layers, chosen], in Base64."""
    random = np.random.default_rng(seed)
    ids, logprobs = _token_ids(random, tokens).tolist(), -random.gamma(0.3, 1.5, tokens).astype(np.float32)
    # Each layer has its own popular experts, and a token takes distinct ones.
    popular = np.random.default_rng(0).permuted(np.tile(np.arange(_EXPERTS), (_LAYERS, 1)), axis=1)
    spread = (_EXPERTS - _CHOSEN + 1) * np.sort(random.random((tokens, _LAYERS, _CHOSEN))) ** 2
    ranks = random.permuted(spread.astype(int) + np.arange(_CHOSEN), axis=2)
    experts = np.take_along_axis(popular[None], ranks, axis=2).astype(np.int32)
    meta = {
        "id": random.bytes(16).hex(),
        "finish_reason": {"type": "length", "length": tokens},
        "completion_tokens": tokens,
        "output_token_logprobs": list(zip(logprobs.tolist(), ids, itertools.repeat(None))),
        "routed_experts": base64.b64encode(experts.tobytes()).decode(),
    }
    return msgspec.json.encode({"text": " ".join(f"{each:x}" for each in ids), "output_ids": ids, "meta_info": meta})


def _response(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


class _Engine(TokenEngine):
    def __init__(self) -> None:
        super().__init__(RATE)
        self.short = _response(b'{"text":" token","output_ids":[3950],"meta_info":{"finish_reason":{"type":"stop"}}}')
        self.turns = itertools.cycle([_response(response_body(_NEW_TOKENS, seed)) for seed in range(TURNS)])

    def connection(self) -> Connection:
        return _Connection(self)


class _Connection(Connection):
    _engine: _Engine

    def _answer(self, path: str, body: bytes) -> None:
        assert self._transport is not None
        if path == "/generate":
            self._transport.write(next(self._engine.turns) if len(body) > PROMPT_TOKENS else self._engine.short)
        else:
            super()._answer(path, body)


def tcp_socket(congestion: str) -> socket.socket:
    """Return a socket with this congestion control, or else with the kernel's default."""
    made = socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if congestion:
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, congestion.encode())
    return made


async def _serve(address: str, port: str, congestion: str = "") -> None:
    engine, listener = _Engine(), tcp_socket(congestion)
    listener.bind((address, int(port)))
    async with await asyncio.get_running_loop().create_server(engine.connection, sock=listener, backlog=4096):
        print("ready", flush=True)
        await engine.run()


if __name__ == "__main__":
    uvloop.run(_serve(*sys.argv[1:]))
