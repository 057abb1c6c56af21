"""GET /readyz and the probe, on running nodes."""

import asyncio
import re
import time

import pytest
from daemon.single import each_step, member_of
from support.streams import model, write_tree
from support.timing import MS, until

from patchswarm.daemon.client import probe
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.ipc.errors import InvalidRequestError
from patchswarm.protocol.wire.manifest import StreamRecord
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.protocol.wire.signatures import sign


async def test_only_a_head_is_ready_without_weights(head, root):
    assert head.node.service.ready().ready
    await head.stop()
    async with member_of(head, root) as alone:
        assert "no weights yet" in await asyncio.to_thread(probe.ask, alone.config.local.socket, "readyz")


async def test_an_empty_stream_counts_only_when_named(head, member, root):
    await head.driver.accept(ObjectKind.STREAM, sign(StreamRecord("qwne", 1, bytes(32)), head.identity.ca_key))
    await until(lambda: "qwne" in member.node.replicas)
    async with AsyncClient(member.config.local.socket) as client:
        assert not (await client.ready()).ready
        await head.publish("qwen", write_tree(root / "1", model(1)))
        await member.committed("qwen", 1)
        assert (await client.ready()).ready
        empty, unknown = (await client.ready(["qwen", "qwne", "other"], max_lag=9)).reasons
        assert re.search("qwne: .*committed", empty)
        assert re.search("other: .*not followed", unknown)
        with pytest.raises(InvalidRequestError, match="try 'Qwen-Qwen3-8B'"):
            await client.ready("Qwen/Qwen3-8B")


@each_step
async def test_a_probe_tolerates_the_lag_that_it_names(head, member, root, monkeypatch):
    for step in range(4):
        await head.publish("qwen", write_tree(root / str(step), model(1, step)))
        if step < 2:  # leases on both slots keep the member at version 2
            await member.committed("qwen", step + 1)
            await member.node.service.lease("qwen", step + 1, 600)
    service = member.node.service
    await until(lambda: any(each.version == 4 and "announced" in each.moments for each in service.lives("qwen")))
    announced_s = time.monotonic()
    await asyncio.sleep(10 * MS)
    waited_s = time.monotonic() - announced_s
    assert service.status("qwen").lag_s >= waited_s  # counted from the announcement, not from the first query
    await until(lambda: service.status("qwen").lag == 2)
    monkeypatch.setenv("PATCHSWARM_SOCKET", str(member.config.local.socket))
    for flags, code in {
        "": 1,
        "--max-lag 1": 1,
        "--max-lag 2 --stream qwen": 0,
        "--max-lag-time 30min": 0,
        "--max-lag-time 30min --max-lag 1": 1,
        "--max-lag-time 0s --max-lag 2": 1,
    }.items():
        assert await asyncio.to_thread(probe.main, ["readyz", *flags.split()]) == code, flags
