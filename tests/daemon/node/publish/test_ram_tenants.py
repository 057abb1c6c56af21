"""Idle baselines and shares leave the RAM to a live one, and lose nothing by it."""

import asyncio
import errno
import math
import shutil
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from click.testing import CliRunner
from daemon.node.formats.runs import BOTH, new_step, stream_of
from daemon.single import Single, head_of
from safetensors.numpy import load_file
from support.running.ram import use_as_ram
from support.timing import until

from patchswarm import Client, Publisher
from patchswarm.daemon.cli.app import main
from patchswarm.daemon.cli.cluster import setup
from patchswarm.daemon.config.home import Home
from patchswarm.daemon.node.publish import ram_tenants

SIZE = 1 << 18


class Runs:
    """Publishes one version a minute, with RAM that admits `room` baselines."""

    def __init__(self, root, monkeypatch):
        self.now_s, self.room, self.weights = 0.0, 1, {}
        self.ram = use_as_ram(root / "ram", monkeypatch, self.free_bytes)
        monkeypatch.setattr(ram_tenants, "time", SimpleNamespace(monotonic=lambda: self.now_s))

    def free_bytes(self):
        return int((3.5 + self.room) * SIZE) - sum(path.lstat().st_size for path in self.ram.rglob("*"))

    async def publish(self, node, streams):
        for stream in streams:
            # A baseline that its head is still looking at is not idle.
            await until(lambda: not any(each.building_lock.locked() for each in node.node.replicas.values()))
            self.now_s += 60
            weights = self.weights.setdefault(stream, np.random.default_rng(ord(stream)).random(SIZE // 4, "f4"))
            weights[int(self.now_s)] += 1
            publisher = Publisher(stream, client=Client(node.config.local.socket))
            version = await asyncio.to_thread(publisher.publish, {"w": weights})
            assert version == 1 or publisher.last.changed_elements == 1

    def in_ram(self, node):
        streams = node.node.service.streams()
        assert not any(each.last_error or each.doubts for each in streams)
        names = "".join(each.stream for each in streams if each.baseline == "ram")
        assert len(list(self.ram.iterdir())) == len(names)
        return names

    def check_files(self, node):
        for stream, weights in self.weights.items():
            (file,) = node.node.replicas[stream].current().path.glob("*.safetensors")
            assert (load_file(file)["w"] == weights).all()


@pytest.fixture
def runs(root, monkeypatch):
    return Runs(root, monkeypatch)


@pytest.mark.extended
async def test_the_oldest_run_gives_way_and_resumes_with_an_ordinary_step(root, runs):
    runs.room = 2
    async with head_of(root) as head:
        await runs.publish(head, "aabbcc")
        assert runs.in_ram(head) == "bc"
        shown = await asyncio.to_thread(CliRunner().invoke, main, ["status", "--home", str(head.home.root)])
        assert {"a: the baseline is on disk", "c: the baseline is in RAM"} < set(shown.stdout.splitlines())
    async with head.again() as head:
        await runs.publish(head, "ca")
        assert runs.in_ram(head) == "ac"
        runs.check_files(head)


@pytest.mark.extended
async def test_two_live_runs_do_not_displace_each_other(head, runs):
    await runs.publish(head, "aa")
    for stream in "babbab":
        await runs.publish(head, stream)
        assert runs.in_ram(head) == "a"
    runs.now_s += 600
    await runs.publish(head, "b")
    assert runs.in_ram(head) == "b"


@pytest.mark.extended
async def test_a_format_gives_way_to_another_only_once_it_is_dropped(root, head, runs):
    async def step(*names):
        for name, own in new_step(*names).items():
            await until(lambda: not any(each.building_lock.locked() for each in head.node.replicas.values()))
            runs.now_s += 60
            (root / name).mkdir(exist_ok=True)
            (root / name / "weights").write_bytes(np.random.default_rng(0).bytes(SIZE))
            await head.publish(stream_of(name), root / name, format=own)
        return [each.stream for each in head.node.service.streams() if each.baseline == "ram"]

    assert [await step(*BOTH) for _ in range(2)] == [["qwen"], ["qwen"]]
    assert [await step("fp8") for _ in range(4)][-1] == ["qwen.fp8"]


@pytest.mark.parametrize("obstacle", ["reader", "full disk", "failed copy", "no gain"])
async def test_a_baseline_that_cannot_help_stays_and_the_publish_goes_on(head, runs, monkeypatch, obstacle):
    await runs.publish(head, "a")
    if obstacle == "reader":
        await head.node.service.lease("a", None, 60.0)
    elif obstacle == "full disk":
        monkeypatch.setattr(ram_tenants, "Files", lambda: Mock(free_bytes=lambda _: 2 * SIZE))
    elif obstacle == "failed copy":
        monkeypatch.setattr(shutil, "copytree", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    else:
        runs.room = 0
    await runs.publish(head, "b")
    assert runs.in_ram(head) == "a"
    runs.check_files(head)


async def test_a_baseline_that_no_chain_restores_is_kept_as_the_only_copy(head, runs, monkeypatch):
    await runs.publish(head, "a")
    monkeypatch.setattr("patchswarm.daemon.node.publish.baseline.BaselinePlacement.chain", AsyncMock(return_value=None))
    await runs.publish(head, "b")
    slots = head.node.replicas["a"].slots
    assert (slots.is_only_copy, slots.folder.is_in_ram) == (True, False)
    await until(lambda: not head.node.replicas["b"].slots.folder.is_in_ram)  # it has no chain either
    await head.settled("b")
    runs.check_files(head)


async def test_an_idle_share_gives_way_to_a_live_one(root, runs, monkeypatch):
    monkeypatch.setattr(
        "patchswarm.daemon.node.sharded.trainer_node._TIDY_S", math.inf
    )  # it would delete the share of "b"
    async with head_of(root, baseline="slot_dir") as head:
        token = head.invite(uses=1, publish="a")
        home = Home.at(root / "trainer")
        _, config = await asyncio.to_thread(setup.enroll, token, home, site="a", listen="", advertise=(), quiet=True)
        async with Single(home, config).running() as node:
            await runs.publish(node, "a")
            assert runs.in_ram(node) == "a"
            runs.now_s += 60
            tenants, other = node.node._context.ram, node.node._trainer._baseline("b")
            other.rewind(b"")
            await until(lambda: not node.node._trainer._locks["a"].locked())
            await tenants.claim(other.place, SIZE, 0)
            assert node.node.service.status("a").baseline == "disk"
            other.settle(SIZE, 1, may_use_ram=True)
            assert other.place.is_in_ram
            (other.place.path / "batch").write_bytes(b"b" * SIZE)
            await runs.publish(node, "aa")
            assert runs.in_ram(node) == "a"
            assert (other.place.path / "batch").read_bytes() == b"b" * SIZE
