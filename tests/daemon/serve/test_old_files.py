"""`patchswarm serve` starts its engine on the files as they are. Real daemons, and stand-ins for the engine."""

import asyncio
import contextlib
import json
import sys

import pytest
import xxhash
from daemon.serve.hosts import BAD, cluster_of, generated, starts
from local_fleet import LocalFleet, free_port
from local_fleet.served_host import Served
from support.engines import stand_in_engine
from support.timing import PATIENCE_S, wait_until

pytestmark = pytest.mark.extended


@pytest.fixture
def claims_plugin(root):
    """Make `serve` expect relative deltas of the stand-in. It takes none, so it catches up by a reload."""
    python = stand_in_engine.install(root / "env", forked=True) / "bin" / "python3"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)


async def step(cluster, *config):
    await cluster.publish(*config, numbered=False)
    assert await cluster.member.node.service.wait("qwen", cluster.count, PATIENCE_S)


@pytest.mark.slow
@pytest.mark.parametrize(("rebuild", "slots"), [("each_step", 1), ("each_step", 2), ("on_demand", 1)])
async def test_an_engine_without_the_plugin_starts_while_another_load_holds_a_step_up(root, rebuild, slots):
    async with cluster_of(root, slots=slots, rebuild=rebuild) as cluster:
        service = cluster.member.node.service
        await step(cluster)
        load = await service.lease("qwen", 1, 600)
        if slots == 2:
            await step(cluster)
        await cluster.publish(numbered=False)
        async with cluster.serve() as serve, asyncio.timeout(55):  # a stalled download is given up after a minute
            await serve.serving(slots)
            assert await generated(serve) == (slots, slots)
            await service.release("qwen", load.lease)
            await serve.serving(slots + 1)


@pytest.mark.slow
@pytest.mark.usefixtures("claims_plugin")
@pytest.mark.parametrize(("config", "expected"), [((), [1, 1, 2]), ((BAD,), [2])])
async def test_files_on_which_no_engine_starts_do_not_count_against_the_host_or_the_version(root, config, expected):
    async with cluster_of(root) as cluster:
        cluster.fail.write_text(json.dumps({"exit": 1, "weights": [1]}))
        await step(cluster, *config)
        await step(cluster)
        async with cluster.serve("--max-starts", "1") as serve:
            await serve.serving(2)
            assert (starts(serve), await generated(serve)) == (expected, (2, 2))
            assert "version refused" not in serve.log


class Run:
    """A head, and hosts that rebuild on demand and whose engines have the plugin's real workers."""

    def __init__(self, root, stack):
        self.root, self.stack, self.fleet, self.tokens = root, stack, stack.enter_context(LocalFleet(root)), {}
        self.fleet.add_head()
        self.hosts = []
        self.step()

    def step(self):
        import torch
        from daemon.engines.sharded_model import save

        version, tensor = len(self.tokens) + 1, torch.randn(64, 64, generator=torch.manual_seed(1)).bfloat16()
        tensor.view(torch.int16).view(-1)[5::61] += version
        folder = save(self.root / f"step-{version}", {"embed": tensor})
        (folder / "config.json").write_text("{}")
        self.tokens[version] = xxhash.xxh3_64(tensor.view(torch.uint8).numpy()).hexdigest()
        self.fleet.head.client.publish(folder, stream="qwen")
        assert all(each.client.wait("qwen", version, PATIENCE_S) for each in self.hosts)

    def host(self):
        self.hosts.append(node := self.fleet.add(f"h{len(self.hosts)}", "b", start=False))
        node.configure({"storage": {"rebuild": "on_demand", "slots": 1}})
        node.start()
        assert node.client.wait("qwen", len(self.tokens), PATIENCE_S)
        return node

    def serve(self, node, *options, engine=()):
        served = Served(node, "qwen", "--no-delta-check", *options, engine=engine)
        self.stack.callback(served.stop)
        return served

    def files(self):
        return [each.client.status("qwen").files.version for each in self.hosts]

    def assert_first_answer(self, served, version):
        assert served.answer(0) == (range(version, version + 1), self.tokens[version])
        assert served.noted("reload") == served.noted("absolute") == []


@pytest.fixture
def run(root):
    pytest.importorskip("torch")
    with contextlib.ExitStack() as stack:
        yield Run(root, stack)


@pytest.mark.slow
@pytest.mark.preload("torch._dynamo", "patchswarm.daemon.engines.worker")
def test_a_start_a_restart_and_a_second_engine_each_cost_one_load_and_no_rebuild(run):
    node = run.host()
    run.step()
    first = run.serve(node)
    run.assert_first_answer(first, 2)
    first.restart_engine()
    run.step()
    run.assert_first_answer(run.serve(node), 3)
    first.hold.unlink()
    run.assert_first_answer(first, 3)
    assert (len(first.noted("start")), run.files()) == (2, [1])


@pytest.mark.slow
@pytest.mark.preload("torch._dynamo", "patchswarm.daemon.engines.worker")
def test_the_nodes_of_an_engine_start_on_their_newest_files_and_keep_them_together(run):
    nodes, port = [run.host(), run.host()], str(free_port())
    for _ in range(3):
        run.step()
    with nodes[1].client.lease("qwen", 2):
        pass
    first, _ = (
        run.serve(node, "--group-port", port, engine=f"--nnodes 2 --node-rank {rank} --master-addr 127.0.0.1".split())
        for rank, node in enumerate(nodes)
    )
    run.assert_first_answer(first, 4)
    assert run.files() == [2, 2]
    with nodes[1].client.lease("qwen", 3):
        wait_until(lambda: run.files() == [3, 3])
