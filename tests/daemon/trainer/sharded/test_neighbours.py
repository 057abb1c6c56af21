"""The ranks of one node read each other's shards from shared memory, and otherwise fail as they do over gloo."""

import contextlib
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from itertools import pairwise
from unittest import mock

import numpy as np
import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from support.ranks.rank_threads import Job, bytes_of, export_of, shard, small_slabs
from support.timing import MS

from patchswarm import Shard
from patchswarm.daemon.trainer.errors import ShardedPublishError
from patchswarm.daemon.trainer.link import Link
from patchswarm.daemon.trainer.sharded import group, neighbours, schedule
from patchswarm.daemon.trainer.tensors.arrays import Reader
from patchswarm.daemon.trainer.transport.ranges import copy_range

__all__ = ["small_slabs"]

WHOLE = torch.arange(64 * 40.0).view(64, 40).sin()
EXPECTED = bytes_of(export_of({"w": WHOLE}))


def columns(nodes, whole=WHOLE, dtype="bfloat16"):
    borders = pairwise(range(0, 41, 40 // len(nodes)))
    return Job([export_of({"w": shard(whole, (0, 64), each)}, dtype) for each in borders], nodes)


def gloo_share(job):
    """Publish twice, and return how much of the second exchange has crossed gloo."""
    for _ in range(2):
        for counter in job.gloo_bytes, job.sent, job.supplied:
            counter.clear()
        assert job.run() == EXPECTED
    return job.gloo_bytes.total() / job.sent.total()


@pytest.mark.parametrize("nodes", [(0, 0), (0,) * 8, (0, 0, 1, 1)])
def test_only_bytes_for_another_node_cross_gloo(nodes):
    assert gloo_share(job := columns(nodes)) == job.between_nodes / job.sent.total()


@pytest.mark.parametrize("step", ["bind", "connect", "accept", "offer", "attach", "memfd_create"])
def test_two_ranks_use_gloo_if_either_cannot_share_memory(step, monkeypatch):
    owner, first = neighbours.linux if step == "memfd_create" else neighbours._Line, threading.Lock()
    real = getattr(owner, step)

    def fail_once(*arguments):
        if first.acquire(blocking=False):
            raise PermissionError
        return real(*arguments)

    monkeypatch.setattr(owner, step, fail_once)
    assert gloo_share(columns((0, 0))) == 1


def test_so_they_do_for_a_round_that_outgrows_the_outbox(monkeypatch):
    monkeypatch.setattr(neighbours, "OUTBOX_BYTES", 400)
    assert 0 < gloo_share(columns((0, 0))) < 1


def test_so_they_do_once_a_plan_puts_them_on_different_nodes():
    job = columns((0, 0))
    assert gloo_share(job) == 0
    for rank, exchange in enumerate(job.exchanges):
        exchange._schedule.neighbours = frozenset({rank})
    assert gloo_share(job) == 1


def test_another_process_that_connects_first_gets_nothing(monkeypatch):
    connect = neighbours._Line.connect
    with socket.socket(socket.AF_UNIX) as other:
        monkeypatch.setattr(
            neighbours._Line, "connect", lambda line, peer: line._listens or other.connect(peer) or connect(line, peer)
        )
        assert gloo_share(columns((0, 0))) == 1
        assert other.recv(1, socket.MSG_DONTWAIT) == b""


def test_a_slab_is_joined_across_buffers_that_end_inside_its_rows():
    job, written = columns((0,) * 4), bytearray(len(EXPECTED["w"]))

    def supply(_, exchange):
        with exchange.running():
            for (name, offset, size), tensor, _ in exchange.sources():
                for start, end in pairwise(min(each, size) for each in (0, 6, 30, 250, size)):
                    out = memoryview(written)[offset + start : offset + end]
                    copy_range(Reader(), name, tensor, job.specs[name], start, out)

    assert [each.exception() for each in job.each(supply)] == [None] * 4
    assert written == EXPECTED["w"]


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.float32])
def test_every_bit_pattern_survives_the_join(dtype, monkeypatch):
    monkeypatch.setattr(schedule, "_SLAB_BYTES", (1 << 16, 1 << 16))
    whole = torch.arange(-(1 << 15), 1 << 15).short().view(256, 256).view(dtype)
    parts = {0: whole[:, :38].contiguous(), 38: whole[:, 38:].contiguous()}
    job = Job([export_of({"w": Shard(each, whole.shape, (0, at))}, None) for at, each in parts.items()], (0, 0))
    assert job.run() == {"w": whole.view(torch.uint8).numpy().tobytes()}


@pytest.mark.parametrize("nodes", [(0, 0), (0, 1)])
def test_the_exchange_after_a_failed_one_is_right(nodes):
    job = columns(nodes, whole := WHOLE.clone(), "float16")
    whole[0, -1] = 1e6
    assert all(job.attempt())
    whole[0, -1] = 1
    job.supplied.clear()
    assert job.run() == bytes_of(export_of({"w": whole}, "float16"))


def over_real_gloo(pool, size, knows_beats=False):
    store = torch.distributed.HashStore()

    def link(rank):
        made = Link.__new__(Link)
        gloo = torch.distributed.ProcessGroupGloo(store, rank, size, timedelta(seconds=60))
        vars(made).update(rank=rank, size=size, waits_together=True, _torch=torch, _group=gloo)
        vars(made).update(knows_beats=knows_beats, _beats={})
        return made

    with mock.patch.object(group, "Link", side_effect=list(pool.map(link, range(size)))):
        return [group.RankGroup(60) for _ in range(size)]


@pytest.mark.parametrize("has_released_rank", [False, True])
def test_large_parts_go_to_another_node_from_the_trainers_own_memory(has_released_rank, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(schedule, "ROUND_BYTES", 4096)
    monkeypatch.setattr(schedule, "_SLAB_BYTES", (560, 560))
    wholes = {"a": WHOLE[:61], "small": WHOLE[:2] * 2, "b": WHOLE[:33] * 3}
    states = [
        {name: Shard(each[:, first:end].bfloat16(), each.shape, (0, first)) for name, each in wholes.items()}
        for first, end in pairwise((0, 10, 20, 30, 40))
    ]
    job = Job(list(map(export_of, states)), (0, 0, 1, 1))
    job._turn = contextlib.nullcontext()
    with ThreadPoolExecutor(4) as pool:
        for exchange, own in zip(job.exchanges, over_real_gloo(pool, 4), strict=True):
            exchange._group, own._link.waits_together = own, not has_released_rank
    with mock.patch.object(Link, "_start", autospec=True, side_effect=Link._start) as start:
        assert job.run() == bytes_of(export_of(wholes))
    live = [each.local.view(torch.uint8).numpy() for state in states for each in state.values()]
    is_direct = any(np.shares_memory(call.args[2], each) for call in start.call_args_list for each in live)
    assert is_direct != has_released_rank


@pytest.mark.extended
def test_ranks_that_only_wait_for_each_other_give_up(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(group, "_GRACE_S", 0)

    def receive(own):
        own.outbox([], 0)
        own.swap({}, {1 - own.rank: np.empty(8, np.uint8)})

    with ThreadPoolExecutor(2) as pool:
        groups = over_real_gloo(pool, 2, knows_beats=True)
        groups[0].timeout_s = groups[1].timeout_s = 0.2
        for each in [pool.submit(own.phase, "encoding", partial(receive, own), list) for own in groups]:
            assert isinstance(each.exception(30), ShardedPublishError)


@pytest.mark.parametrize("beats", [False, pytest.param(True, marks=pytest.mark.extended)])
@pytest.mark.parametrize("is_reading", [False, True])
@pytest.mark.parametrize("is_dead", [False, True])
def test_a_dead_or_late_neighbour_ends_every_call_and_what_it_reads_stays(is_dead, is_reading, beats, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(group, "_GRACE_S", 0)

    def swap(own, value):
        peers = {0, 1, 2} - {own.rank}
        shared, received = own.outbox(peers, 8), {peer: np.empty(8, np.uint8) for peer in peers}
        (message := np.empty(8, np.uint8) if shared is None else shared).fill(value)
        own.swap(dict.fromkeys(peers, message), received)
        return received

    def publish(own):
        own.phase("encoding", lambda: swap(own, 2), list)

    with ThreadPoolExecutor(3) as pool:
        groups = over_real_gloo(pool, 3)
        held = list(pool.map(swap, groups, [1] * 3))[1]
        for each in groups:
            each._link.knows_beats = beats
        for each in groups[:: 1 + is_reading]:
            each.release()
        if is_dead:
            groups[1].close()
        else:
            groups[0].timeout_s = groups[2].timeout_s = 1000 * MS if beats else 0
        errors = [each.exception(30) for each in [pool.submit(publish, own) for own in groups[::2]]]
        assert "rank 1 died or did not answer" in str(errors[0])
        assert isinstance(errors[1], ShardedPublishError)
        assert not is_reading or all((each == 1).all() for each in held.values())
        if not is_dead:
            assert isinstance(pool.submit(publish, groups[1]).exception(30), ShardedPublishError)
