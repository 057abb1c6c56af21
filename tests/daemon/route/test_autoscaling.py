"""The router's metrics, and the chart's autoscaling query in a real Prometheus."""

import asyncio
import contextlib
import json
import shutil
import subprocess

import pytest
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.route.reported import samples_of
from daemon.route.routers import router_of, succeeds
from daemon.single import member_of
from support.system.chart import render
from support.timing import until

from daemon.gateway import host
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.gateway.load import LoadReport
from patchswarm.daemon.ipc.fleet import Registration
from patchswarm.daemon.route.config import METRICS_PATH
from patchswarm.daemon.route.haproxy import ServerStats, Stats
from patchswarm.daemon.route.metrics import render_metrics


def values(text):
    return {
        each.labels.get("state") or each.name.removeprefix("patchswarm_route_"): each.value for each in samples_of(text)
    }


@pytest.mark.extended
async def test_the_metrics_follow_a_fleet_from_no_host_to_a_busy_one(head, root, monkeypatch):
    monkeypatch.setattr("patchswarm.daemon.route.haproxy._CHECK", "check inter 100ms rise 1 fall 2")
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        router = await enter(router_of(head))
        await until(lambda: succeeds(router.ask(METRICS_PATH)))

        async def shown(**expected):
            async def look():
                now = values((await router.ask(METRICS_PATH)).body.decode())
                return now.items() >= expected.items() and now

            return await until(look)

        assert set((await shown()).values()) == {0}
        assert (await router.generate()).status == 503
        await shown(refused_requests_total=1)
        await head.publish(host.STREAM, write_weights(root / "v1", 1))
        member, engine = await enter(member_of(head, root)), await enter(ContractSglang())
        client = await enter(AsyncClient(member.config.local.socket))
        starting = Registration(streams={host.STREAM: None}, problem="starting", restarting=True, ttl_s=600)
        await client.register_gateway("starting", starting)
        await enter(host.gateway(member.config.local.socket, engine_url=engine.url))
        await shown(serving=1, loading=1, unavailable=0)
        await engine.allow(0)
        requests = asyncio.gather(*(router.generate() for _ in range(3)))
        await shown(engine_running_requests=3, engine_waiting_requests=0)
        await engine.allow(None)
        assert {each.status for each in await requests} == {200}
        await shown(engine_running_requests=0)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
def test_the_chart_counts_each_request_once_and_wakes_an_empty_fleet(tmp_path):
    scaler = render(monitoring={"enabled": True}, autoscaling={"enabled": True})["ScaledObject", "run-serve"]
    reports = LoadReport(1, 80, 64, 16, 90), LoadReport(1, 10, 10, 0, 20)
    servers = tuple(ServerStats(name=str(number), id=number, report=each) for number, each in enumerate(reports))
    busy = [Stats(servers=servers, queued=queued) for queued in (100, 30)]
    assert values(render_metrics("qwen", busy[0], None, 2).decode())["busy_ratio"] == 0.6

    def case(routers, expected):
        """Each router has its counters at the first scrape, and at all later ones."""
        series = [
            {"series": f"patchswarm_route_queued_requests{{{other}}}", "values": "1000+0x9"}
            for other in ('namespace="rl",release="other"', 'namespace="other",release="run"')
        ]
        for number, times in enumerate(routers):
            target = {"instance": number, "namespace": "rl", "release": "run"}
            before, after = (samples_of(render_metrics("qwen", each, None, 2).decode()) for each in times)
            for old, new in zip(before, after, strict=True):
                labels = ",".join(f'{name}="{value}"' for name, value in (old.labels | target).items())
                series.append({"series": f"{old.name}{{{labels}}}", "values": f"{old.value} {new.value}+0x8"})
        query = scaler["spec"]["triggers"][0]["metadata"]["query"]
        check = {"expr": query, "eval_time": "1m", "exp_samples": [{"labels": "{}", "value": expected}]}
        return {"interval": "15s", "input_series": series, "promql_expr_test": [check]}

    cases = [
        case([(each, each) for each in busy], 90 + 100 + 30),
        case([(Stats(), Stats(refused=500))], 1),
        case([(Stats(refused=500), Stats(refused=500))], 0),
    ]
    (tmp_path / "test.json").write_text(json.dumps({"tests": cases}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.json"], check=True)
