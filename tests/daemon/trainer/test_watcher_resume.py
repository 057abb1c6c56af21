"""A resumed run's update call brings the fleet back to an earlier step, and the later steps follow."""

import asyncio
import contextlib
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from daemon.gateway.drivers.contract_vllm import ContractVllm
from support import checkpoints
from support.daemons.homes import STREAM, Cluster
from support.streams import model, read_tree
from support.timing import MS, PATIENCE_S, until
from support.trainers.slime_fleet import Trainer

from daemon.gateway import host
from patchswarm.daemon.gateway import registration
from patchswarm.daemon.gateway.control import update_calls
from patchswarm.daemon.ipc.fleet import Registration
from patchswarm.daemon.trainer.watch.awaited import Awaited
from patchswarm.protocol.gossip.merged_fleet import Span
from patchswarm.protocol.wire.reports import UpdateCall


@pytest.fixture
async def cluster(root, monkeypatch):
    monkeypatch.setattr(registration, "RENEW_S", 50 * MS)
    monkeypatch.setattr(update_calls, "_REPORT_AFTER_S", 0)
    async with Cluster(root) as running:
        await running.join("host")
        yield running


@contextlib.asynccontextmanager
async def calling(cluster, on_event=None):
    """Yield an engine, and a function that makes an update call while a watcher runs and returns its version."""

    async def call(path, **body):
        answer = asyncio.create_task(gateway.ask(path, body))
        while not (await asyncio.wait([answer], timeout=50 * MS))[0]:
            for event in await cluster.watch():
                if on_event:
                    await on_event(event)
        assert answer.result().status == 200, answer.result().body
        return answer.result().json()["version"]

    socket, settings = (
        cluster.nodes["host"].config.local.socket,
        {"wait_on_update_calls": True, "load_timeout_s": PATIENCE_S},
    )
    async with (
        ContractVllm() as engine,
        host.gateway(socket, engine="vllm", engine_url=engine.url, **settings) as gateway,
    ):
        yield engine, call


def save(cluster, step, weights):
    cluster.save(f"step_{step}", {**model(1, weights), "weights.txt": b"%d" % weights})


@pytest.mark.slow
async def test_an_unchanged_folder_is_served_again_and_the_new_runs_steps_follow(cluster):
    async with calling(cluster) as (engine, call):

        async def update(step):
            return await call("/update_weights", weight_dir=f"{cluster.output}/step_{step}"), engine.weights

        for step in (1, 2, 3, 4):
            save(cluster, step, step)
        assert await update(4) == (4, 4)
        assert await update(2) == await update(2) == (5, 2)
        save(cluster, 3, 7)
        assert await update(3) == (6, 7)
        save(cluster, 4, 4)  # a deterministic run writes the same bytes again
        assert await update(4) == (7, 4)
        save(cluster, 5, 5)  # the run dies before this one is published
        assert await update(3) == (9, 7)
        assert await cluster.watch() == []
    assert cluster.labels() == [f"step_{step}" for step in (1, 2, 3, 4, 2, 3, 4, 5, 3)]


@pytest.mark.extended
async def test_slime_resumes_from_its_export_and_never_from_the_old_base(cluster, root):
    base, random = checkpoints.model(layers=1, width=32), np.random.default_rng(0)

    def files(tensors, name):
        return {**read_tree(checkpoints.write(root / name, tensors)), "weights.txt": b"0"}

    async def publish_base(event):
        if "publish the trainer's --hf-checkpoint with --label weight_v000000" in event.text:
            await cluster.publish(files(base, "export"), label="weight_v000000")

    await cluster.publish(files(base, "base"), label="weight_v000000")
    async with calling(cluster, publish_base) as (_, call):
        for first in (1, 3):
            for folder in cluster.output.iterdir():
                shutil.rmtree(folder)
            trainer = Trainer(cluster.output, {name: each.data.tobytes() for name, each in base.items()})
            assert await call("/pull_weights", source_dir=str(cluster.output), target_version=0) == first
            assert await cluster.served("host", first) == files(base, f"start-{first}")
            base = tensors = checkpoints.stepped(base, random)
            trainer.publish({name: each.data.tobytes() for name, each in tensors.items()})
            assert await call("/pull_weights", source_dir=str(cluster.output), target_version=1) == first + 1
            assert await cluster.served("host", first + 1) == files(tensors, f"truth-{first}")


async def test_a_minority_another_runs_call_or_an_old_report_takes_nobody_back(cluster, root):
    for step in (1, 2):
        save(cluster, step, step)
    await cluster.watch()
    epoch = (await asyncio.to_thread(cluster.client().fleet, STREAM)).epoch

    async def after_report(folder, latest=2, node="host"):
        calls = [UpdateCall(STREAM, str(folder), (epoch, latest))]
        cluster.nodes[node].node.service.hosts.register(
            "g", Registration(streams={STREAM: None}, calls=calls, ttl_s=99)
        )
        observe = partial(cluster.head.node.service.hosts._observe, Span(cluster.head.driver.view.records, STREAM))
        await until(lambda: sum(each.online for each in observe()) == len(cluster.nodes))
        await until(lambda: (node, calls[0]) in [(each.record.site, each.call) for each in observe()])
        return "\n".join(each.text for each in await cluster.watch())

    assert await after_report(cluster.output / "step_1", latest=1) == ""
    assert "which is not in" in await after_report(root / "step_1")
    assert "--hf-checkpoint with --label" in await after_report(cluster.output / "weight_v000000")
    await cluster.join("other")
    assert "only 1 of 2 hosts" in await after_report(cluster.output / "step_1")
    shutil.rmtree(cluster.output / "step_2")
    await cluster.stop("other")
    assert "only 1 of 2 hosts" in await after_report(cluster.output / "step_1")
    await cluster.join("third")
    assert "published step_1 as version 3" in await after_report(cluster.output / "step_1", node="third")


def test_a_path_that_does_not_exist_here_is_compared_by_its_end(tmp_path):
    def means(folder):
        return Awaited(Path(folder), 1, 1).is_in(tmp_path / "run17/broadcasts")

    assert all(map(means, (tmp_path / "mount/run17/broadcasts/step_2", "../broadcasts/step_2", "step_2")))
    assert not any(map(means, (tmp_path / "run18/broadcasts/step_2", "weights/step_2")))
