"""An `sglang` program whose tokens are a checksum of the tensors that it loaded. It does not import patchswarm."""

import argparse
import asyncio
import os
import sys
import zlib
from pathlib import Path

from safetensors import deserialize

ENDLESS = 1_000_000
"""A request for this many tokens gets one, and then runs until it is aborted."""


def checksum(folder):
    """Return a number that depends on every tensor's bytes, but not on how they are spread over files."""
    tensors = (each for path in Path(folder).glob("*.safetensors") for each in deserialize(path.read_bytes()))
    return zlib.crc32(b"".join(tensor["data"] for _, tensor in sorted(tensors)))


def install(prefix):
    """Make `prefix` an environment with this program, and return the program."""
    program = prefix / "bin" / "sglang"
    program.parent.mkdir(parents=True)
    program.write_text(f'#!/bin/sh\nPYTHONPATH={Path(__file__).parents[1]} exec {sys.executable} -P {__file__} "$@"\n')
    program.chmod(0o755)
    return program


async def run(port, model):
    from aiohttp import web

    from daemon.gateway.drivers import contract_sglang

    class Engine(contract_sglang.ContractSglang):
        def routes(self, app):
            super().routes(app)
            app.router.add_get("/health", self.health)

        async def health(self, _request):
            return web.Response()

        async def tokens(self, rid, count):
            async for token in super().tokens(rid, count):
                yield token
                if count == ENDLESS:
                    async with self.changed:
                        await self.changed.wait_for(lambda: rid in self.aborted)

    contract_sglang.read_weights = checksum
    engine = Engine(model or "/boot", os.environ.get("SGLANG_ADMIN_API_KEY", ""))
    engine.port = port
    async with engine:
        engine.weights = checksum(model) if model else 0
        await asyncio.Event().wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--port", type=int)
    parser.add_argument("--model-path")
    arguments = parser.parse_known_args()[0]
    asyncio.run(run(arguments.port, arguments.model_path))
