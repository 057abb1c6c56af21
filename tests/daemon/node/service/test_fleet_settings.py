"""What the listing, `status` and barriers make of the engines' settings."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.recorded import RecordedVllm
from daemon.single import head_of, member_of
from support.timing import MS, until

from daemon.gateway import host
from patchswarm import AsyncClient, BarrierTimeoutError, SettingsRefusedError, UnknownStreamError
from patchswarm.daemon.cli.monitoring.fleet import fleet
from patchswarm.daemon.cli.monitoring.status import status
from patchswarm.daemon.gateway.update.checks import engine_settings
from patchswarm.daemon.ipc.actual_settings import ActualSettings
from patchswarm.daemon.ipc.engine_settings import declaration_of
from patchswarm.daemon.node.service import fleet_service
from patchswarm.daemon.node.service.fleet_settings import FleetSettings, all_refuse, summary
from patchswarm.daemon.node.service.fleet_views import fleet_hosts
from patchswarm.protocol.gossip.fleet_table import HostState, Source
from patchswarm.protocol.wire.reports import GatewayReport, Role, SettingsReport, StreamReport, declaration_id
from patchswarm.protocol.wire.serialization import pack

REFUSED = SettingsReport(b"", "refused", "why", (1, 2))


async def lists(node, verdicts):
    async with AsyncClient(node.socket) as client:
        with contextlib.suppress(UnknownStreamError):
            hosts = (await client.fleet("qwen")).hosts
            return [each.settings for member in hosts for each in member.gateways] == verdicts


@pytest.mark.slow
async def test_training_goes_on_with_the_host_that_has_the_flag(root, monkeypatch):
    monkeypatch.setattr(engine_settings, "_SETTLE_S", 0.0)
    monkeypatch.setattr(fleet_service, "REFUSED_S", 200 * MS)
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        head = await enter(head_of(root))
        client = await enter(AsyncClient(head.config.local.socket))

        async def step(version, **declared):
            write_weights(root / str(version), version)
            await client.publish(root / str(version), stream="qwen", allow_incomplete=True, engine_settings=declared)

        async def printed(command, *words):
            line = [*words, "--socket", str(client.socket), "--home", str(head.home.root)]
            return (await asyncio.to_thread(CliRunner().invoke, command, line, catch_exceptions=False)).output

        await step(1)
        for name in "good", "odd":
            node, engine = await enter(member_of(head, root, name, site=name)), await enter(RecordedVllm())
            engine.processed = name == "good"
            gateway = await enter(host.gateway(node.config.local.socket, engine="vllm", engine_url=engine.url))
            await until(lambda gateway=gateway: gateway.updater.settings.actual)
        await step(2)
        await client.wait_fleet("qwen", 2, hosts=2)
        difference = "the engine has --logprobs-mode raw_logprobs, but 1 other has --logprobs-mode processed_logprobs"
        assert difference in await printed(status)
        assert difference in await printed(fleet, "--stream", "qwen")

        await step(3, logprobs_mode="processed_logprobs")
        for hosts in "all", "90%":
            result = await client.wait_fleet("qwen", 3, hosts=hosts)
            assert (result.reached, result.total, [each.site for each in result.refused]) == (1, 1, ["odd"])
        (row,) = (each for each in (await printed(fleet, "--stream", "qwen")).splitlines() if " odd " in each)
        assert (RecordedVllm.flag in row, "current" in row) == (True, False)
        assert await lists(head, ["match", "refused"])
        async with member_of(head, root, "router", sections={"streams": {"follow": ()}}) as router:
            await until(lambda: lists(router, ["match", "refused"]))
        with pytest.raises(BarrierTimeoutError, match=RecordedVllm.flag):
            await client.wait_fleet("qwen", 3, hosts=2, timeout_s=0)

        await step(4, dtype="float16")
        with pytest.raises(SettingsRefusedError, match="declares --dtype float16, but the engine has --dtype bfloat16"):
            await client.wait_fleet("qwen", 4, timeout_s=None)
        await step(5, dtype="bfloat16")
        assert (await client.wait_fleet("qwen", 5, hosts=2)).refused == []


def state(settings, number=0, away_s=0.0):
    gateway = GatewayReport("", (1, 1), settings=settings)
    role, field = (Role.WORKER, "aside") if gateway.is_aside else (Role.ROLLOUT, "gateways")
    report, record = StreamReport("s", role, **{field: (gateway,)}), SimpleNamespace(site="")
    return HostState(number.to_bytes(4), f"h{number}", record, report, Source.REPORT, not away_s, away_s)


def listed(reports, declared=""):
    hosts = [state(each, number) for number, each in enumerate(reports)]
    return fleet_hosts(hosts, [(1, 1)], (), FleetSettings(hosts, declared))


def having(**values):
    return SettingsReport(ActualSettings("vllm", values).encode())


def test_a_thousand_hosts_take_a_few_lines_and_no_report_takes_another_host_out_of_service():
    hosts = listed([having(dtype="float16")] * 10 + [having(dtype="bfloat16")] * 990)
    assert summary(hosts) == [
        "on h0, h1, h2 and 7 more: the engine has --dtype float16, but 990 others have --dtype bfloat16"
    ]
    malformed = [
        b"\xc1",
        pack([]),
        pack({"a": 1}),
        *(pack(["vllm", *[each] * 20]) for each in ("\x1b", float("nan"), 7)),
    ]
    malformed += [pack([engine, *[each] * 22]) for engine in ("vllm", "sglang", None) for each in ("x", True, False)]
    hosts = listed([*map(SettingsReport, malformed), *(having(max_model_len=each) for each in range(1000))])
    assert [each.isprintable() for each in summary(hosts)] == [True] * 6
    assert all(each.gateways[0].ready and not each.problem for each in hosts)


def test_an_older_host_is_unchecked_only_under_a_declaration():
    assert summary(listed([None])) == []
    (older,) = listed([None], declaration_of({"dtype": "float16"}).encode())
    assert (older.gateways[0].settings, older.gateways[0].ready, "0.4.0" in older.warning) == ("unchecked", True, True)


@pytest.mark.parametrize(
    ("verdict", "judged", "held_at", "shown"),
    [
        ("differs", "float16", None, "differs"),
        ("differs", "float32", None, ""),
        ("match", "float32", None, ""),
        ("differs", "float32", 1, "differs"),
        ("refused", "float32", None, "refused"),
    ],
)
def test_a_verdict_on_an_earlier_declaration_is_shown_only_while_it_applies(verdict, judged, held_at, shown):
    latest, judged = (declaration_of({"dtype": each}).encode() for each in ("float16", judged))
    report = SettingsReport(b"", verdict, "why", None, declaration_id(judged))
    gateway = GatewayReport("", (1, 1), settings=report, held_at=held_at)
    assert FleetSettings([], latest, is_latest=True).of(gateway) == (shown, shown and "why")
    assert FleetSettings().of(gateway) == (verdict, "why")


@pytest.mark.parametrize(
    ("others", "version", "gives_up"),
    [
        ([], 2, True),
        ([], 3, False),
        ([state(None)], 2, False),
        ([state(None, away_s=60)], 2, False),
        ([state(None, away_s=3600)], 2, True),
    ],
)
def test_a_barrier_gives_up_only_if_no_host_may_yet_serve_the_version(others, version, gives_up):
    assert all_refuse([state(REFUSED), *others], (1, version)) == gives_up
