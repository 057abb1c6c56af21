"""The `vllm` program of the lab image: tests/support/engines/stand_in_engine.py, without torch or a plugin.

It loads any checkpoint. Each token is the XXH3 of all tensors, in the order of their names, and takes `--token-s`.
No start or request finishes while the file of `--hold` exists.
"""

from __future__ import annotations

import asyncio
import importlib
import sys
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
    parser = program.command_line()
    parser.add_argument("--token-s", type=float, default=0)
    parser.set_defaults(hold=Path("/tmp/hold"))  # noqa: S108 - the pod's own
    given, at_once = parser.parse_known_args(["vllm", *sys.argv[1:]])[0], engine.tokens

    async def tokens(*arguments: object) -> AsyncIterator[str]:
        async for token in at_once(*arguments):
            yield token
            await asyncio.sleep(given.token_s)

    program.read_weights, engine.tokens = digest, tokens
    asyncio.run(program.run(given))
