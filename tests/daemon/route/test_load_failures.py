"""A trainer hears why hosts cannot load its version, whatever it waits for, and its run goes on."""

import asyncio
import gc
import logging
import threading
from types import SimpleNamespace

import pytest
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.route.routers import command
from hypothesis import given, strategies
from msgspec import structs, to_builtins
from support.timing import MS, PATIENCE_S, until

from daemon.route import reported, storing_fleet
from patchswarm import BarrierTimeoutError, Client, Publisher, Registration
from patchswarm.daemon.client import fleet as fleet_calls
from patchswarm.daemon.client import fleet_log
from patchswarm.daemon.node.service.gateway_registry import GatewayRegistry
from patchswarm.daemon.trainer import fleet_monitor
from patchswarm.protocol.text import shorten

fleet = storing_fleet.fleet
CAUSE = "Call to add_lora method failed: " + "in a worker: " * 30 + "LoRA rank 32 is greater than max_lora_rank 16."


@pytest.fixture
def heard(caplog, monkeypatch):
    for module, name in (fleet_log, "POLL_S"), (fleet_calls, "POLL_S"), (fleet_monitor, "_WATCH_S"):
        monkeypatch.setattr(module, name, 50 * MS)
    caplog.set_level(logging.WARNING, "patchswarm")
    return lambda: [each.message for each in caplog.records if each.name == "patchswarm" and "cannot" in each.message]


@pytest.fixture
async def sick(fleet, monkeypatch):
    """A host whose engine refuses the adapters that are in its `refused`, at length."""
    error = storing_fleet.StoringEngine._error
    monkeypatch.setattr(storing_fleet.StoringEngine, "_error", lambda _self, _text, *more: error(CAUSE, *more))
    gateway = await fleet.join(adapters={"a": "a"})
    await fleet.client.wait_fleet("a", 1, timeout_s=PATIENCE_S)
    gateway.engine.refused.add("a")
    return gateway


@pytest.fixture
def publisher(head):
    return Publisher("a", client=Client(head.config.local.socket))


@pytest.mark.extended
@pytest.mark.parametrize("waiter", ["publisher", "client", "async client"])
async def test_a_barrier_logs_the_cause_and_opens_once_that_is_gone(fleet, sick, publisher, heard, head, waiter):
    await fleet.publish("a", 2)
    barrier = asyncio.ensure_future(
        fleet.client.wait_fleet("a", 2)
        if waiter == "async client"
        else asyncio.to_thread(publisher.client.wait_fleet, "a", 2)
        if waiter == "client"
        else asyncio.to_thread(publisher.wait_fleet, 2, hosts="most")
    )
    await until(heard)
    (line,) = heard()
    assert line.startswith("stream a: ")
    assert f"answered 400: {CAUSE}" in line
    with pytest.raises(BarrierTimeoutError, match=CAUSE):
        await fleet.client.wait_fleet("a", 2, timeout_s=0)
    assert CAUSE in await command("fleet", "--stream", "a", "--socket", head.config.local.socket)
    (host,) = (await fleet.client.fleet("a")).hosts
    assert "max_lora_rank 16" in host.problem, "which is all that an older node sees"
    assert [each.failure for each in (await fleet.client.fleet("qwen")).hosts] == [""]

    sick.engine.refused.clear()
    assert (await barrier).reached == 1
    assert (heard(), (await fleet.client.fleet("a")).hosts[0].failure) == ([line], "")


@pytest.mark.extended
async def test_a_trainer_without_a_barrier_hears_of_one_sick_host_among_healthy_ones(fleet, sick, heard, head, root):
    def watchers():
        return {each for each in threading.enumerate() if each.name == "patchswarm-metrics"} - others

    others = {*threading.enumerate()}
    await fleet.join(tunneled=True, adapters={"a": "a"})
    publisher = Publisher("a", client=Client(head.config.local.socket))
    await asyncio.to_thread(publisher.publish, write_weights(root / "next", 2))
    await until(heard)
    assert CAUSE in heard()[0]
    result = await asyncio.to_thread(publisher.wait_fleet, hosts="most")
    assert (result.reached, "max_lora_rank 16" in result.stragglers[0].problem) == (1, True)

    assert watchers()
    del publisher
    gc.collect()
    await until(lambda: not watchers())


@pytest.fixture
def log(monkeypatch):
    state = SimpleNamespace(now=0, lines=[])
    monkeypatch.setattr(fleet_log, "time", SimpleNamespace(monotonic=lambda: state.now))
    state.log = fleet_log.FleetLog("s", state.lines.append)
    return state


def host(number, **fields):
    return structs.replace(reported.host(number), name=f"gpu-{number}", **fields)


def test_a_cause_is_logged_once_in_ten_minutes_whatever_its_hosts_and_versions(log):
    for version in range(11):
        log.now = 60 * version
        log.log.failures([host(each, failure=f"version {version} at /tmp/a{each}f: no\x1b") for each in (1, 2)])
    text = r"stream s: gpu-1 (1), gpu-2 (2) cannot load a version: version {} at /tmp/a1f: no\x1b"
    assert log.lines == [text.format(0), text.format(10)]


def test_only_failures_are_logged_also_those_of_older_hosts_and_of_one_that_has_just_given_up(log):
    log.log.failures(
        [
            host(1, problem="the engine is not available: starting vllm on version 3"),
            host(2, problem="stream s: no weights confirmed yet; the last update failed: old"),
            host(3, failure="just now", online=False, last_contact_s=5),
            host(4, failure="long ago", online=False, last_contact_s=500),
        ]
    )
    assert sorted(line.split()[2] for line in log.lines) == ["gpu-2", "gpu-3"]


def test_a_host_that_invents_causes_cannot_flood_the_log(log):
    for count in range(500):
        log.log.failures([host(1, failure="x" * count)])
    assert len(log.lines) == fleet_log._REMEMBERED


def test_a_long_barrier_says_less_and_less_often_what_it_waits_for(log):
    polled, times = log.log.barrier(), []
    for log.now in range(0, 1800, 2):
        polled(BarrierTimeoutError("timed out: 0 of 1 hosts", stragglers=to_builtins([host(1, problem="starting")])))
        times += [log.now] * (len(log.lines) - len(times))
    assert times == [60, 120, 240, 480, 960, 1560]
    assert log.lines[0].endswith(": 0 of 1 hosts")


def test_the_failure_of_a_gateway_that_has_gone_lasts_a_minute_or_until_another_runs():
    now = [0]
    registry = GatewayRegistry("gpu-7", lambda *_: None, lambda: now[0])
    registry.put("g", Registration(streams={"s": None}, failures={"s": "out of memory"}))
    registry.put("g", None)
    assert (registry.failure("s"), registry.failure("other")) == ("out of memory", "")
    registry.put("g", Registration(streams={"s": None}))
    assert registry.failure("s") == ""
    registry.put("g", None)
    now[0] = 60
    assert registry.failure("s") == ""


@given(strategies.text("ab ", max_size=80), strategies.integers(16, 60))
def test_a_shortened_text_fits_and_keeps_its_end(text, limit):
    assert len(short := shorten(text, limit)) <= limit
    assert short.endswith(text[-limit // 4 :])
    assert short == text or len(text) > limit
