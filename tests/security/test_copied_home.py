"""A home that runs twice, or came back from a backup: noticed by its incarnation, said by both, harmless."""

import contextlib
import time
from types import SimpleNamespace

import pytest
from daemon.nodes import free_port
from support.daemons.copied_home import copy_of, said
from support.timing import until

from patchswarm.daemon.errors import RefusedError
from patchswarm.daemon.node.net import node_record
from patchswarm.daemon.node.pki import copies
from patchswarm.protocol.swarm.effects import Rival
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.storage.catalog.database import Catalog


@pytest.mark.extended
@pytest.mark.parametrize("meet", ["through a member", "face to face"])
async def test_two_daemons_on_copies_of_one_home_both_stop_publishing_and_say_so(head, root, checkpoints, meet):
    await head.publish("qwen", next(checkpoints))
    member = await head.add(listen=f"127.0.0.1:{free_port()}")
    await member.committed("qwen", 1)
    await head.settled("qwen")
    seeds = (member.config.node.listen,) if meet == "through a member" else (head.config.node.listen,)
    async with copy_of(head, root / "copy", seeds=seeds).running() as copy:
        await until(lambda: head.driver.renewal.is_copied and copy.driver.renewal.is_copied)
        for node in (head, copy):
            assert "from a copy of its home: neither publishes" in said(node)
            with pytest.raises(RefusedError, match="delete its home"):
                await node.publish("qwen", next(checkpoints))
        assert member.node.replicas["qwen"].newest().version == 1


@pytest.mark.parametrize(("serial", "stands_by"), [(9002, True), (8000, False)])
def test_a_copy_waits_for_the_daemon_that_serves_and_not_for_another_that_stands_by(monkeypatch, serial, stands_by):
    clock = SimpleNamespace(time=time.time, monotonic=lambda: 0)
    monkeypatch.setattr(copies, "time", clock)
    record = SimpleNamespace(started_ms=2, incarnation=b"own", behind=None, supersede=lambda _: None)
    copy = copies.Copies(record, lambda: None, lambda: None)
    for each in (9000, 9001):
        copy.hear(Rival(b"first", each, 1), is_newest=True)
    assert copy.stands_by
    clock.monotonic = lambda: copies.GONE_S + 1
    copy.hear(Rival(b"first" if stands_by else b"third", serial, 1), is_newest=stands_by)
    copy.tick()
    assert copy.stands_by == stands_by


@pytest.mark.extended
async def test_a_home_from_a_backup_is_told_and_goes_on(head, root, monkeypatch):
    member = await head.add()
    await until(lambda: list(head.driver.swarm.connected()))
    await member.stop()
    # Its serial and the clock went back: the fleet knows a later record of it.
    monkeypatch.setattr(node_record, "time", SimpleNamespace(time=lambda: time.time() - 600, monotonic=time.monotonic))
    with contextlib.closing(Catalog(member.home.catalog)) as catalog:
        catalog.put("node serial", (1).to_bytes(8, "big"))
        catalog.forget([name for kind, name, _ in catalog.objects() if kind is ObjectKind.NODE])
    async with member.again() as again:
        await until(lambda: "restored from a backup" in said(again))
        await until(lambda: list(again.driver.swarm.connected()))
        assert not again.driver.renewal.is_copied


async def test_a_restart_is_no_copy(head):
    member = await head.add()
    await until(lambda: list(head.driver.swarm.connected()))
    await member.stop()
    async with member.again() as again:
        await until(lambda: list(again.driver.swarm.connected()))
        assert said(again) == ""
