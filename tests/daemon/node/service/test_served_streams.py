"""What a daemon follows and where it counts, as gateways come and go."""

import pytest
from daemon.single import EACH_STEP, member_of
from support.checkpoints import files_of
from support.streams import model, write_tree
from support.timing import PATIENCE_S, until

from patchswarm import AsyncClient
from patchswarm.daemon.config.schema import NOT_SERVED
from patchswarm.daemon.ipc.errors import BarrierTimeoutError, InvalidRequestError
from patchswarm.daemon.ipc.fleet import Registration, RouterRegistration, ServedVersion
from patchswarm.daemon.node.service import served_streams, stream_lifecycle
from patchswarm.daemon.node.service.served_streams import LINGER_S, ServedStreams
from patchswarm.protocol.gossip.presence import downloads

pytestmark = pytest.mark.virtual_clock


def serving(*streams):
    return Registration(streams=dict.fromkeys(streams, ServedVersion(epoch=1, version=1)), ttl_s=600)


async def publish(head, root, number, *streams):
    folder = write_tree(root / f"v{number}", model(number))
    for stream in streams:
        await head.publish(stream, folder)
    return files_of(folder)


@pytest.fixture
async def following(member):
    """Start the member again with this `streams.follow`."""
    await member.stop()

    def start(*follow, **storage):
        return member.again(streams={"follow": follow or ("*", NOT_SERVED)}, storage=storage)

    return start


@pytest.mark.extended
@pytest.mark.parametrize("storage", [EACH_STEP, {}])
async def test_a_host_moves_to_another_stream_and_back(head, root, following, storage):
    await publish(head, root, 1, "qwen", "llama", "adapter")
    async with following(**storage) as host, AsyncClient(host.config.local.socket) as client:

        async def serve(*streams):
            await client.register_gateway("g", serving(*streams))
            await until(lambda: host.driver.swarm.settings.follow == streams == tuple(sorted(host.node.replicas)))

        async def files(stream, version):
            assert await client.wait(stream, version, PATIENCE_S)
            async with client.lease(stream, version) as lease:
                return files_of(lease.path)

        await serve("adapter", "qwen")
        await host.committed("qwen", 1)
        second = await publish(head, root, 2, "qwen", "adapter")
        assert await files("adapter", 2) == second
        assert await client.wait("qwen", 2, PATIENCE_S)
        with pytest.raises(InvalidRequestError, match="serves only other streams"):
            await client.free_stream("adapter")

        await serve("llama")
        await until(lambda: host.driver.node not in head.driver.swarm.presence.assignable("qwen"))
        await client.free_stream("adapter")
        third = await publish(head, root, 3, "qwen")
        assert [(each.stream, each.followed, each.stored) for each in (await client.cluster_streams()).streams] == [
            ("adapter", False, False),
            ("llama", True, True),
            ("qwen", False, True),
        ]

        await serve("adapter", "qwen")
        assert (await files("adapter", 2), await files("qwen", 3)) == (second, third)


async def test_a_restart_and_a_lease_keep_a_stream_followed(head, root, following):
    await publish(head, root, 1, "qwen", "llama")
    async with following() as host:
        host.node.service.hosts.register("g", serving("qwen", "*"))
        await host.committed("qwen", 1)
        await until(lambda: served_streams.load(host.home.root))
    async with following() as host, AsyncClient(host.config.local.socket) as client:
        assert list(host.node.replicas) == ["qwen"]
        async with client.lease("qwen"):
            await client.register_gateway("g", serving("llama"))
            await host.committed("llama", 1)
            assert "qwen" in host.node.replicas
        await until(lambda: served_streams.load(host.home.root) == ("llama",))


async def test_a_host_with_a_hundred_adapters_is_no_relay_for_other_streams(head, following):
    names = ["qwen", *(f"adapter-{number}" for number in range(100))]
    async with following() as host:
        host.node.service.hosts.register("g", serving(*names))
        nodes, node = head.driver.swarm.gossip.nodes, host.driver.node
        await until(lambda: node in nodes and nodes[node].follow not in [(), ("*",)])
        assert [each for each in [*names, "llama"] if downloads(nodes[node], each)] == names


@pytest.mark.parametrize("follow", [("*",), ("qwen", "llama")])
async def test_a_list_keeps_its_streams_and_a_barrier_waits_only_for_their_engines(head, root, following, follow):
    await publish(head, root, 1, "qwen", "llama")
    fleet = head.node.service.hosts
    fleet.register("g", serving("qwen"))
    async with following(*follow) as host, AsyncClient(head.config.local.socket) as client:
        await client.wait_fleet("qwen", hosts=2, until="committed")
        with pytest.raises(BarrierTimeoutError, match=r"1 of 2 .*no gateway"):
            await client.wait_fleet("qwen", timeout_s=0)
        assert (await client.wait_fleet("qwen", hosts="most", timeout_s=0)).required == 1
        host.node.service.hosts.register("g", serving("llama"))
        assert (await client.wait_fleet("qwen")).total == (await client.wait_fleet("llama")).total == 1

        host.node.service.hosts.register("g", None)
        await publish(head, root, 2, "qwen")
        await client.wait_fleet("qwen", 2, hosts=2, until="committed")
        assert (await client.wait_fleet("qwen", 1)).total == 1
        with pytest.raises(BarrierTimeoutError, match=r"0 of 1 .*no gateway"):
            await client.wait_fleet("llama", timeout_s=0)


@pytest.mark.extended
@pytest.mark.parametrize("limit", ["START_S", "LINGER_S"])
async def test_a_barrier_waits_for_the_second_gateway_after_a_restart(head, root, following, monkeypatch, limit):
    monkeypatch.setattr(served_streams, limit, 600.0)
    await publish(head, root, 1, "qwen", "llama")
    head.node.service.hosts.register("g", serving("qwen"))
    async with following("*") as host, AsyncClient(head.config.local.socket) as client:
        hosts = host.node.service.hosts
        hosts.register("first", serving("llama"))
        if limit == "LINGER_S":
            hosts.register("second", serving("qwen"))
            hosts.register("second", None)
        await client.wait_fleet("llama")
        await client.wait_fleet("qwen", hosts=2, until="committed")
        with pytest.raises(BarrierTimeoutError, match=r"1 of 2 .*no gateway"):
            await client.wait_fleet("qwen", timeout_s=0)


@pytest.mark.extended
async def test_a_host_adds_what_it_carries_and_keeps_its_exclusions(head, root, following, monkeypatch):
    monkeypatch.setattr(stream_lifecycle, "streams_to_carry", lambda *_: {"llama"})
    await publish(head, root, 1, "qwen", "llama")
    async with following("!adapter", NOT_SERVED) as host:
        host.node.service.hosts.register("g", serving("qwen", "adapter"))
        for stream in "qwen", "llama":
            await host.committed(stream, 1)
        assert host.driver.swarm.settings.follow == ("llama", "qwen")


async def test_a_routers_own_node_holds_up_no_barrier(head, root):
    await publish(head, root, 1, "qwen")
    head.node.service.hosts.register("g", serving("qwen"))
    async with member_of(head, root) as router, AsyncClient(head.config.local.socket) as client:
        await client.wait_fleet("qwen", hosts=2, until="committed")
        await router.node.service.hosts.register_router("r", RouterRegistration(stream="qwen"))
        assert (await client.wait_fleet("qwen")).total == 1


@pytest.mark.extended
def test_a_stream_is_abandoned_only_after_others_were_served_without_it():
    now_s = 0.0
    served = ServedStreams(lambda: now_s)
    for streams, abandoned in [("", []), ("", []), ("b", []), ("ab", []), ("b", []), ("b", ["a"])]:
        served.put("g", Registration(worker=True, holds=list(streams), ttl_s=1))
        assert served.abandoned(["a", "b"]) == abandoned
        now_s += LINGER_S
    assert (served.abandoned(["a", "b"]), served.latest()) == ([], {"b"})
