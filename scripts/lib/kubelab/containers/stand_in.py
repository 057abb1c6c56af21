"""The `vllm` program of the lab image: tests/support/engines/stand_in_engine.py, without torch or a plugin.

It loads any checkpoint. Each token is the XXH3 of all tensors, in the order of their names, and takes `--token-s`.
No start or request finishes while the file of `--hold` exists.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import xxhash


def digest(folder: str) -> str:
    """Hash a checkpoint's tensors."""
    read = importlib.import_module("safetensors").deserialize
    tensors = dict(each for file in Path(folder).glob("*.safetensors") for each in read(file.read_bytes()))
    return str(xxhash.xxh3_64_hexdigest(b"".join(tensors[name]["data"] for name in sorted(tensors))))


def main() -> None:
    """Serve until SIGTERM. Unknown options are ignored."""
    program: Any = importlib.import_module("support.engines.stand_in_engine")
    engine = importlib.import_module("daemon.gateway.drivers.contract_vllm").ContractVllm
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("command")
    parser.add_argument("model")
    for name in ("--port", "--node-rank", "--nnodes", "--stall"):
        parser.add_argument(name, type=int)
    for name in ("--master-addr", "--master-port"):
        parser.add_argument(name, default="")
    parser.add_argument("--hold", type=Path, default="/tmp/hold")  # noqa: S108 - the pod's own
    parser.add_argument("--token-s", type=float, default=0)
    parser.set_defaults(kind="vllm", nnodes=1, model_path=None, dist_init_addr="", logprobs_mode=None)
    given, at_once = parser.parse_known_args()[0], engine.tokens

    async def tokens(*arguments: object) -> AsyncIterator[str]:
        async for token in at_once(*arguments):
            yield token
            await asyncio.sleep(given.token_s)

    program.read_weights, engine.tokens = digest, tokens
    asyncio.run(program.run(given))
