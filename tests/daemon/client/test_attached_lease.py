"""A real daemon reclaims the attached lease of a reader that was killed."""

import asyncio
import sys

import pytest
from daemon.gateway.host import checkpoint
from support.timing import until

from patchswarm import AsyncClient

READER = """
import sys, time
from patchswarm import Client
with Client(sys.argv[1]).lease("qwen", ttl_s=3600, attached=True):
    time.sleep(60)
"""


@pytest.mark.extended
@pytest.mark.preload("patchswarm.daemon")
async def test_a_killed_reader_loses_its_lease_and_a_living_one_keeps_it(head, tmp_path):
    await head.publish("qwen", checkpoint(tmp_path / "1", 1))
    await head.committed("qwen", 1)
    book = head.node.replicas["qwen"].slots._book
    socket = head.config.local.socket
    reader = await asyncio.create_subprocess_exec(sys.executable, "-P", "-c", READER, socket)
    async with AsyncClient(socket) as client, client.lease("qwen", attached=True) as mine:
        try:
            await until(lambda: sum(held.attached for held in list(book._leases.values())) == 2)
        finally:
            reader.kill()
            await reader.wait()
        await until(lambda: book.holders(1, 1) == [mine.info.lease])
    assert book.count() == 0
