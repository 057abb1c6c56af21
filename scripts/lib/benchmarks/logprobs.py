"""Measure the gateway's CPU time and memory for a large body of logprobs, with and without one -Infinity."""

from __future__ import annotations

import json
import math
import time
import timeit
import tracemalloc
from collections.abc import Callable

from measuring.options import Parser
from measuring.targets import Target, close

from patchswarm.daemon.gateway.proxy.request_body import parse_body
from patchswarm.daemon.gateway.response_stamp import Mark, StreamStamper, assemble, stamp

LIMIT = 1.5
CHUNK_BYTES = 1 << 16


def body(size_bytes: int, last: bytes) -> bytes:
    """Return a response in SGLang's format whose last logprob is `last`, so that a reader meets it late."""
    rows = json.dumps([[-math.log(token), token, None] for token in range(2, 150_000, 150)])[1:-1].encode()
    logprobs = b",".join([rows] * max(1, size_bytes // len(rows)))
    return b'{"text":"I","meta_info":{"finish_reason":{},"output_token_logprobs":[%b,[%b,1,null]]}}' % (logprobs, last)


def stream(data: bytes) -> None:
    """Label `data` as a stream's last event, which arrives in chunks."""
    stamper, event = StreamStamper(lambda _: Mark(1, 1)), b"data: %b\n\n" % data
    for start in range(0, len(event), CHUNK_BYTES):
        stamper.feed(event[start : start + CHUNK_BYTES])


WORK: dict[str, Callable[[bytes], object]] = {
    "response": lambda data: stamp(data, lambda _: Mark(1, 1)),
    "stream": stream,
    "request": lambda data: assemble(parse_body(data, strict=True) or {}),
}


def cost(work: Callable[[bytes], object], data: bytes) -> tuple[float, float]:
    """Return the least CPU seconds of five runs, and the most MiB that one allocates."""
    cpu_s = min(timeit.repeat(lambda: work(data), timer=time.process_time, number=1, repeat=5))
    tracemalloc.start()
    work(data)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return cpu_s, peak_bytes / 2**20


def main() -> int:
    parser = Parser("bench logprobs", __doc__)
    parser.add_number("--megabytes", 32.0, "size of the body")
    options = parser.parse_args()
    figures, targets = {}, []
    for name, work in WORK.items():
        plain, odd = (cost(work, body(int(options.megabytes * 1e6), last)) for last in (b"-1.0", b"-Infinity"))
        print(f"{name}: {plain[0]:.2f} s and {plain[1]:.0f} MiB; with -Infinity {odd[0]:.2f} s and {odd[1]:.0f} MiB")
        figures[name] = {"cpu_s": [plain[0], odd[0]], "peak_mib": [plain[1], odd[1]]}
        for what, without, with_one in zip(("CPU time", "memory"), plain, odd, strict=True):
            targets.append(Target(f"{name}: {what} with -Infinity over without", with_one / without, LIMIT, unit="x"))
    return close({"figures": figures}, targets, options.json)
