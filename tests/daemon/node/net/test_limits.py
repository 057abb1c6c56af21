"""Rate and thread limits in whole daemons, including versions that are published faster than the limit allows."""

import asyncio
import os
import threading
import time

import numpy as np
import pytest
from daemon.single import STREAM, head_of, member_of
from support.checkpoints import files_of, model, stepped, write
from support.timing import MS, PATIENCE_S, until

from patchswarm.daemon.client.client import Client
from patchswarm.daemon.config.schema import Config, Limits
from patchswarm.daemon.node.node import _threads
from patchswarm.daemon.runtime.threads import Reserved

MB = 1_000_000


def checkpoint(directory, number, size=4 * MB):
    """A model plus `size` bytes that differ for each number."""
    return write(directory / str(number), model(), side={"big.bin": np.random.default_rng(number).bytes(size)})


@pytest.mark.extended
@pytest.mark.parametrize("side", ["upload", "download"])
async def test_traffic_stays_within_the_limit(tmp_path, side, head, member):
    rate = 4 * MB
    limited = head if side == "upload" else member
    limited.driver.peers.chunk_io.set_limits(Limits(**{side: rate}))
    began_s = time.monotonic()
    published = await head.publish(STREAM, checkpoint(tmp_path, 1, 12 * MB))
    await member.committed(STREAM, 1)
    took_s = time.monotonic() - began_s
    least_s = published.patch_bytes / rate
    assert took_s > 0.8 * least_s  # test_rate_limit.py checks in virtual time that the limit is also reached


@pytest.mark.slow
async def test_a_member_keeps_committing_while_versions_are_published_faster_than_it_downloads(head, member, tmp_path):
    await head.publish(STREAM, checkpoint(tmp_path, 1))
    await member.committed(STREAM, 1)
    rate, reached_while_behind = 16 * MB, set()
    for number in range(2, 60):
        await head.publish(STREAM, checkpoint(tmp_path, number))
        if (reached := member.node.replicas[STREAM].newest().version) < number - 1:
            reached_while_behind.add(reached)
        else:  # slow the link down until it is slower than this machine's publishes
            rate = rate * 2 // 3
            member.driver.peers.chunk_io.set_limits(Limits(download=rate))
        if len(reached_while_behind) == 4:
            break
        await asyncio.sleep(300 * MS)
    assert len(reached_while_behind) == 4
    member.driver.peers.chunk_io.set_limits(Limits())
    slot = await member.committed(STREAM, number)
    assert files_of(slot.path) == files_of(tmp_path / str(number))
    await until(lambda: member.node.replicas[STREAM].failures.last is None)


@pytest.mark.parametrize(("asked", "cores", "threads"), [("auto", 1, 1), ("auto", 4, 2), (3, 64, 3), (8, 2, 2)])
def test_the_thread_count_follows_the_setting_up_to_the_number_of_cores(asked, cores, threads):
    assert Limits(threads=asked).threads_of(cores, is_head=False) == threads


async def test_a_rollout_host_leaves_most_cores_to_its_engine(root, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    for limit in "_quota_cores", "affordable_threads":  # the tests may run in a container
        monkeypatch.setattr(f"patchswarm.storage.limits.{limit}", lambda: 64)
    async with head_of(root) as head, member_of(head, root) as member:
        assert [(await each.node.open_replica(STREAM)).threads for each in (head, member)] == [64, 16]


@pytest.mark.parametrize(("asked", "threads"), [("auto", 3), (12, 12)])
def test_a_quota_lowers_only_the_automatic_thread_count(monkeypatch, asked, threads):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    monkeypatch.setattr("patchswarm.storage.limits._quota_cores", lambda: 3)
    assert _threads(Config(limits=Limits(threads=asked)), is_head=True) == threads


@pytest.mark.extended
async def test_an_engine_is_answered_while_long_work_occupies_all_default_threads(head, tmp_path):
    first, client = model(), Client(head.config.local.socket)
    await head.publish(STREAM, write(tmp_path / "1", first))
    service, engine, over = head.node.service, Reserved("engine"), threading.Event()
    held = await service.lease(STREAM, None, 60.0)
    await head.publish(STREAM, write(tmp_path / "2", stepped(first, np.random.default_rng(1))))
    long_work = [asyncio.get_running_loop().run_in_executor(None, over.wait) for _ in range(64)]
    try:
        async with asyncio.timeout(PATIENCE_S):
            await service.renew(STREAM, held.lease, 60.0)
            assert len((await engine.do(client.tensor_list, STREAM, 2)).tensors) == len(first)
            async with service.open_delta(STREAM, 1, 2) as delta:
                assert delta.size_bytes
            await service.release(STREAM, held.lease)
    finally:
        over.set()
        await asyncio.gather(*long_work)
