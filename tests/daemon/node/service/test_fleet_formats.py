"""One fleet and one barrier for all formats of a stream, on real daemons."""

import asyncio
import contextlib
import re
import time
from functools import partial
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from daemon.single import head_of
from prometheus_client.parser import text_string_to_metric_families
from support.timing import takes, until

from patchswarm import AsyncClient, Client
from patchswarm.daemon.cli import main
from patchswarm.daemon.ipc.actual_settings import ActualSettings
from patchswarm.daemon.ipc.errors import BarrierTimeoutError, SettingsRefusedError
from patchswarm.daemon.ipc.fleet import GatewayName, Registration, RouterRegistration, ServedVersion, Turn
from patchswarm.daemon.node.service.control_rights import controllers
from patchswarm.daemon.node.service.fleet_views import fleet_hosts
from patchswarm.daemon.trainer.fleet_monitor import FleetMonitor
from patchswarm.protocol.gossip.barrier import PATIENCE_S
from patchswarm.protocol.gossip.fleet_table import HostState, Source
from patchswarm.protocol.gossip.formats import tags_of
from patchswarm.protocol.gossip.merged_fleet import GAP_S
from patchswarm.protocol.wire.manifest import Format, Phase, Reload
from patchswarm.protocol.wire.reports import Role, SettingsReport, StreamReport, gateway_id

pytestmark = pytest.mark.extended
STREAMS = {"bf16": "qwen", "fp8": "qwen.fp8", "int4": "qwen.int4"}
BOTH = "bf16", "fp8"


class Run:
    """A head, and the hosts `a` and `b`, which follow every stream. Each host's site is its name."""

    def __init__(self, head, client, a, b):
        self.head, self.client, self.a, self.b = head, client, a, b

    async def publish(self, step, names=BOTH, *, only=None):
        for name in only or names:
            own = Format(name, name != "bf16", step.to_bytes(8, "big"), tags_of(names))
            await self.head.publish_step(step, STREAMS[name], format=own)
            for host in self.a, self.b:
                await host.settled(STREAMS[name], step)

    async def rows(self, stream="qwen"):
        await asyncio.sleep(1.5)  # for the reports
        return [each for each in (await self.client.fleet(stream)).hosts if each.role != "publisher"]

    async def wait(self, version=None, **options):
        await self.rows()
        return await self.client.wait_fleet("qwen", version, **{"timeout_s": 0} | options)

    async def command(self, *words):
        return await asyncio.to_thread(CliRunner().invoke, main, [*words, "--socket", str(self.head.socket)])

    def samples(self, name):
        families = text_string_to_metric_families(self.head.node.service.metrics().decode())
        return next(each.samples for each in families if each.name == f"patchswarm_fleet_{name}")


def serve(host, name, version, *, url="", settings=None, held=None, **fields):
    stream = STREAMS.get(name, name)
    fields |= {"settings": {stream: settings} if settings else {}, "held": {stream: held} if held else {}}
    streams = {stream: ServedVersion(epoch=1, version=version)}
    url = url or f"http://{name}"
    host.node.service.hosts.register(name, Registration(url=url, streams=streams, ttl_s=3600, **fields))


@contextlib.asynccontextmanager
async def running(root):
    """Yield a run whose hosts serve version 1, `a` in bf16 and `b` in fp8."""
    async with head_of(root) as head, AsyncClient(head.socket) as client:
        run = Run(head, client, await head.add("a", site="a"), await head.add("b", site="b"))
        await run.publish(1)
        serve(run.a, "bf16", 1)
        serve(run.b, "fp8", 1)
        yield run


@pytest.mark.virtual_clock
async def test_each_host_counts_once_under_the_format_that_it_serves(root):
    async with running(root) as run:
        assert [(each.site, each.format, each.lag) for each in await run.rows()] == [("a", "bf16", 0), ("b", "fp8", 0)]
        for until_ in "committed", "serving":
            assert (await run.wait(until=until_)).total == 2
        alone = await run.client.fleet("qwen.fp8")
        assert (alone.formats, {each.format for each in alone.hosts}) == ([], {""})
        lines = (await run.command("fleet", "--stream", "qwen")).stdout.splitlines()
        assert [line.split()[4] for line in lines if "http" in line or "HOST" in line] == ["FORMAT", *BOTH]
        assert lines[-2:] == [f"format {name}: version 1, 1 host online" for name in BOTH]
        assert "FORMAT" not in (await run.command("fleet", "--stream", "qwen.fp8")).stdout

        serve(run.a, "fp8", 1)  # a second engine on that machine
        await run.publish(2)
        serve(run.a, "bf16", 2)
        serve(run.b, "fp8", 2)
        assert [(each.format, each.serving) for each in await run.rows()] == [("bf16", 2), ("fp8", 1), ("fp8", 2)]
        with pytest.raises(BarrierTimeoutError, match=r"1 of 2 hosts.*1 in fp8.*format fp8, a, committed 2, serving 1"):
            await run.wait()
        counts = {(each.labels["stream"], each.labels["state"]): each.value for each in run.samples("hosts")}
        assert list(counts.values()) == [2, 0, 2, 1]
        assert [(each.labels["site"], each.value) for each in run.samples("serving_version")] == [("a", 1), ("b", 2)]
        assert len(run.samples("gateway_ready")) == 3
        serving = (each for each in run.samples("format_hosts") if each.labels["state"] == "serving")
        assert {each.labels["format"]: each.value for each in serving} == {"bf16": 1, "fp8": 1}


@pytest.mark.virtual_clock
async def test_a_publish_that_dies_between_two_formats_holds_up_all_but_not_most(root):
    async with running(root) as run:
        await run.publish(2, only=["bf16"])
        serve(run.a, "bf16", 2)
        assert [(each.lag, each.problem) for each in await run.rows()] == [(0, ""), (1, "")]
        with takes(PATIENCE_S, PATIENCE_S + 1):
            (left_out,) = (await run.client.wait_fleet("qwen", hosts="most")).stragglers
        assert left_out.problem.startswith("version 2 is not published in the format fp8")
        for until_ in "committed", "serving":
            with pytest.raises(BarrierTimeoutError, match=r"1 of 2 hosts.*not published in the format fp8"):
                await run.wait(until=until_)
        await asyncio.sleep(GAP_S)
        assert [(each.problem, each.gateways[0].ready) for each in await run.rows()][1] == (left_out.problem, True)
        assert (
            "fp8: version 1, 1 host online, lacks version 2" in (await run.command("fleet", "--stream", "qwen")).stdout
        )
        await run.publish(3)
        serve(run.b, "fp8", 3)
        assert (await run.wait(2)).reached == 2


@pytest.mark.virtual_clock
async def test_another_format_is_no_copy_of_a_version_that_is_asked_for_alone(root):
    async with running(root) as run:
        await run.publish(2, only=["fp8"])
        assert (await run.wait(2, hosts=1, until="committed")).reached == 1
        with pytest.raises(BarrierTimeoutError, match="the latest version is 1"):
            await run.wait(2, hosts=1, until="committed", alone=True)


@pytest.mark.virtual_clock
async def test_a_version_is_timed_until_every_format_serves_it_whatever_its_own_epoch(root):
    async with running(root) as run:
        monitor = FleetMonitor(partial(Client(run.head.socket).fleet, "qwen"))
        await run.publish(2)
        serve(run.a, "bf16", 2)
        monitor.expect((5, 2), time.monotonic())
        await run.rows()
        assert await asyncio.to_thread(monitor.collect) == {"serving_hosts": 2}
        serve(run.b, "fp8", 2)
        await run.rows()
        assert (await asyncio.to_thread(monitor.collect))["served_version"] == 2


@pytest.mark.virtual_clock
async def test_a_format_is_added_dropped_and_brought_back(root):
    async with running(root) as run:
        await run.publish(2, STREAMS, only=BOTH)
        serve(run.a, "bf16", 2)
        serve(run.b, "fp8", 2)
        assert (await run.wait(hosts="most")).reached == 2
        with pytest.raises(BarrierTimeoutError, match="named a new format"):
            await run.wait()
        await run.publish(2, STREAMS, only=["int4"])
        assert (await run.wait()).total == 2

        await run.publish(3, ["fp8"])
        serve(run.b, "fp8", 3)
        (gateway,) = (await run.rows())[0].gateways
        assert (gateway.ready, gateway.problem) == (False, "the format bf16 was dropped after version 2")
        for until_ in "committed", "serving":
            assert (await run.wait(until=until_)).total == 1
        with pytest.raises(BarrierTimeoutError, match="dropped formats do not count: bf16, int4"):
            await run.wait(hosts=2)
        serve(run.a, "bf16", 2, held=2)
        assert (await run.rows())[0].gateways[0].ready

        await run.publish(4)
        serve(run.a, "bf16", 2)
        assert [(each.gateways[0].ready, each.gateways[0].lag) for each in await run.rows()] == [(True, 2), (True, 1)]


@pytest.mark.virtual_clock
async def test_engines_are_compared_within_a_format_and_refusals_span_all(root):
    def report(cache, **fields):
        return SettingsReport(ActualSettings("vllm", {"kv_cache_dtype": cache}).encode(), **fields)

    async with running(root) as run:
        serve(run.a, "bf16", 1, settings=report("auto"))
        serve(run.b, "fp8", 1, settings=report("fp8"))
        assert [each.warning for each in await run.rows()] == ["", ""]
        serve(run.a, "fp8", 1, settings=report("auto"))
        assert [bool(each.warning) for each in await run.rows()] == [False, True, True]
        warnings = re.findall(r"(?m)^warning: (\S+): on \S+ \(fp8\): the engine", (await run.command("status")).stdout)
        assert warnings == ["qwen", "qwen"]
        run.a.node.service.hosts.register("fp8", None)

        refused = report("auto", verdict="refused", note="no", refused_through=(1, 1))
        serve(run.a, "bf16", 1, settings=refused)
        assert [each.format for each in (await run.wait(timeout_s=60)).refused] == ["bf16"]
        serve(run.b, "fp8", 1, settings=refused)
        with pytest.raises(SettingsRefusedError, match=r"no rollouts on \S+ \(bf16\).* \(fp8\): no"):
            await run.wait(timeout_s=60)


@pytest.mark.virtual_clock
async def test_a_barrier_ends_the_turns_in_every_format(root):
    async with running(root) as run:
        await run.publish(2)
        turn = Turn(stream="qwen.fp8", id="1", phase=Phase.RUNNING, setup="a", reload=Reload.WAITING, serves=(1, 1))
        serve(run.b, "fp8", 1, turn=turn)
        await run.rows()
        assert run.b.node.service.hosts.turns("qwen.fp8").awaited == (0, 0)
        with pytest.raises(BarrierTimeoutError):
            await run.wait(timeout_s=2)
        assert run.b.node.service.hosts.turns("qwen.fp8").awaited == (1, 2)


@pytest.mark.virtual_clock
async def test_the_right_for_a_stream_covers_its_formats_and_no_namesake(root):
    async with running(root) as run:
        await run.head.publish_step(1, "qwen.other")
        trainer = await run.head.add("job", publishes="qwen")
        await run.b.settled("qwen.other")
        right = await until(lambda: controllers(run.b.driver.view.records).get(trainer.driver.node))
        assert [right.controls({each}) for each in ("qwen", "qwen.fp8", "qwen.other")] == [True, True, False]


@pytest.mark.parametrize(("committed", "lag"), [((3, 9), 0), ((3, 4), 2), ((2, 6), 1), ((2, 50), 3), ((4, 10), 0)])
def test_lag_counts_steps_also_while_only_some_formats_have_a_new_epoch(committed, lag):
    record, report = SimpleNamespace(site=""), StreamReport("qwen.fp8", Role.ROLLOUT, committed)
    host = HostState(b"node", "a", record, report, Source.REPORT, True, 0.0, format="fp8")
    assert fleet_hosts([host], [(3, 4), (3, 6), (3, 9)])[0].lag == lag


async def test_a_router_of_the_main_stream_reaches_a_format_through_a_tunnel_and_no_namesake(root):
    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async def status_through(port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            return (await reader.readline())[9:12]

    async with running(root) as run, await asyncio.start_server(answer, "127.0.0.1") as gateway:
        await run.head.publish_step(1, "qwen.other")
        await run.b.settled("qwen.other")
        node, names = run.b.driver.node, ("fp8", "qwen.other")
        for name in names:
            serve(run.b, name, 1, listen=f"127.0.0.1:{gateway.sockets[0].getsockname()[1]}")
        tunnels = [GatewayName(node=node.hex(), url=f"http://{name}") for name in names]
        keys = [gateway_id(node, each.url).hex() for each in tunnels]

        def route(reached):
            router = RouterRegistration(stream="qwen", tunnels=tunnels, reached=reached)
            return run.head.node.service.hosts.register_router("r", router)

        async with asyncio.timeout(60):
            while node.hex() not in (found := await route([])).connected:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert [await status_through(found.ports[key]) == b"200" for key in keys] == [True, False]
        with pytest.raises(BarrierTimeoutError, match=r"format fp8, b, .*not reachable from the router"):
            await run.client.wait_fleet("qwen", hosts=1, timeout_s=0)
        await route(keys[:1])
        assert [each.site for each in (await run.client.wait_fleet("qwen", hosts=1)).stragglers] == ["a"]
