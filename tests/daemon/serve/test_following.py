"""Which streams a host under `serve` fetches, and in which barriers it counts. The daemons are real."""

import pytest
from daemon.serve.hosts import generated
from local_fleet import clean_environment, free_port
from support.daemons.serving import Serve
from support.engines import stand_in_engine
from support.streams import write_tree

from patchswarm import AsyncClient

pytestmark = pytest.mark.extended


async def publish(head, root, number, *streams):
    folder = write_tree(root / f"step-{number}", {"weights.txt": b"%d" % number, "config.json": b"{}"})
    for stream in streams:
        await head.publish(stream, folder)


def stored(home):
    return sorted(each.name for each in (home / "slots").glob("[!.]*") if each.is_dir())


@pytest.fixture
def serve(head, root):
    token = head.invite(uses=8)
    engines = stand_in_engine.install(root / "env", forked=True)

    def start(home, stream, *more):
        line = ["--stream", stream, "--engine", "vllm", "--engine-env", engines, "--home", root / home]
        line += ["--join", token, "--site", "b", "--listen", "", *more]
        return Serve(root, line, clean_environment() | {"HOME": str(root)})

    return start


@pytest.mark.slow
async def test_a_new_host_fetches_what_it_serves_and_counts_only_there(head, root, serve):
    await publish(head, root, 1, "qwen", "llama")
    async with (
        serve("one", "qwen") as one,
        serve("two", "llama") as two,
        AsyncClient(head.config.local.socket) as client,
    ):
        for stream, host in ("qwen", one), ("llama", two):
            await host.serving(1)
            for stage in "serving", "committed":
                assert (await client.wait_fleet(stream, hosts="90%", until=stage)).total == 1
            hosts = [each for each in (await client.fleet(stream)).hosts if each.role != "publisher"]
            assert [[gateway.url for gateway in each.gateways] for each in hosts] == [[host.url]]
        assert (stored(root / "one"), stored(root / "two")) == (["qwen"], ["llama"])

        async with serve("two", "qwen") as second:
            await second.serving(1)
            assert await generated(second) == (1, 1)
            assert (await client.wait_fleet("qwen", hosts=2)).total == 2


@pytest.mark.slow
async def test_a_member_node_follows_its_engines_model_and_adapters_from_job_to_job(head, root, serve):
    await publish(head, root, 1, "qwen", "llama", "adapter")
    member = ["--group-port", free_port(), "--", "--nnodes", "2", "--node-rank", "1", "--master-addr", "127.0.0.1"]
    async with serve("node", "llama", *member) as node:
        await node.until(lambda: stored(root / "node") == ["llama"])
        node.process.terminate()
        await node.ended()
    async with (
        serve("node", "qwen", "--lora", "tuned=adapter", *member) as node,
        AsyncClient(head.config.local.socket) as client,
    ):
        await node.until(lambda: "patchswarm stream free llama" in node.log)
        for stream in "qwen", "adapter":
            assert (await client.wait_fleet(stream, until="committed")).total == 1
            assert sorted(each.role for each in (await client.fleet(stream)).hosts) == ["publisher", "worker"]
        assert [each.role for each in (await client.fleet("llama")).hosts] == ["publisher"]
        node.process.terminate()
        await node.ended()


@pytest.mark.slow
async def test_a_new_host_with_a_misspelled_stream_names_those_that_exist(head, root, serve):
    await publish(head, root, 1, "qwen")
    async with serve("host", "qwem") as host:
        await host.until(lambda: "so far the cluster has only qwen" in host.log)
        assert stored(root / "host") == []
