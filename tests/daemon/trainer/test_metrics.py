"""A trainer's metrics, on a virtual clock and beside a real head."""

import asyncio
import pickle
import threading
from types import SimpleNamespace

import numpy as np
import pytest
from daemon.single import head_of
from support.checkpoints import model, write
from support.timing import MS, PATIENCE_S

from patchswarm import (
    Client,
    FleetGateway,
    FleetHost,
    FleetStatus,
    NotRunningError,
    Publisher,
    Registration,
    ServedVersion,
    TrainerMetrics,
    VersionInfo,
)
from patchswarm.daemon.trainer import fleet_monitor, metrics, retry


def collect(source):
    return {name.removeprefix("patchswarm/"): value for name, value in source.collect().items()}


def host(name, serving, *, online=True, source="report", **engine):
    engines = [FleetGateway(**{"url": "", "ready": serving is not None, "serving": serving, "lag": 0} | engine)]
    engines *= source == "report"
    return FleetHost(
        name=name, node=name, site="", role="rollout", online=online, source=source, last_contact_s=0, gateways=engines
    )


@pytest.fixture
def run(monkeypatch):
    """Metrics whose clock and hosts the test sets. Without hosts, the daemon is down."""

    def fleet():
        if not (hosts := state.hosts):
            raise NotRunningError("down")
        return FleetStatus(stream="s", epoch=1, latest=9, hosts=hosts)

    def publish(version):
        with state.metrics.publishing():
            state.now += 2
            info = VersionInfo(stream="s", epoch=1, version=version, label="", manifest="", size_bytes=9, proven=True)
            state.metrics.recorder()(retry._recovered(info))

    state = SimpleNamespace(now=100, hosts=[], metrics=TrainerMetrics(fleet), publish=publish)
    for module in (metrics, fleet_monitor):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: state.now))
    monkeypatch.setattr(fleet_monitor, "_ANSWER_S", PATIENCE_S)
    state.metrics.watch()
    return state


def test_overlapping_times_count_once_and_unknown_values_are_left_out(run):
    assert collect(run.metrics) == {}
    with run.metrics.waiting(), run.metrics.waiting():
        run.now += 3
        run.publish(4)
    run.now += 50
    times = {"blocked_seconds": 5, "publish_seconds": 2, "wait_seconds": 3}
    assert collect(run.metrics) == times | {"version": 4, "first_version": 4}
    run.hosts = [host("old", None, source="record")]
    assert collect(run.metrics) == dict.fromkeys(times, 0)
    run.hosts = [host("a", 4)]
    assert "served_seconds" not in collect(run.metrics), "it was served at some time during the outage"


def test_a_version_is_served_once_all_hosts_that_take_rollouts_have_it(run):
    others = [host("held", 1, held_at=1), host("refused", None, settings="refused"), host("gone", 1, online=False)]
    others += [host("hidden", 1, reachable=False), host("joining", None, restarting=True), host("a", 3)]
    run.hosts = [*others, host("b", 1)]
    run.publish(2)
    run.publish(3)
    assert collect(run.metrics)["serving_hosts"] == 2
    run.hosts = [*others, host("b", None, restarting=True)]
    assert "served_seconds" not in collect(run.metrics)
    for version, seconds in ((2, 5), (3, 4)):
        run.now += 1
        run.hosts = [*others, host("b", version)]
        assert collect(run.metrics).items() >= {"served_version": version, "served_seconds": seconds}.items()
    assert "served_seconds" not in collect(run.metrics)


@pytest.mark.extended
def test_a_silent_daemon_delays_only_one_call_and_gets_only_one_query(monkeypatch):
    answers, queries = threading.Event(), []
    source = TrainerMetrics(lambda: queries.append(1) or (answers.wait() and None))
    assert source.collect() == {}
    monkeypatch.setattr(fleet_monitor, "_ANSWER_S", 3_600_000 * MS)
    assert source.collect() == {}
    assert len(queries) <= 1
    answers.set()


def test_a_logger_combines_the_values_of_other_processes(run):
    logger, sampler = TrainerMetrics(), pickle.loads(pickle.dumps(TrainerMetrics()))
    for version, samples in ((7, [7, "7", 7, None, "default"]), (8, [4])):
        run.publish(version)
        sampler.add_samples(samples, version)
        logger.merge(run.metrics.collect())
        logger.merge(sampler.collect())
    expected = {"version": 8, "blocked_seconds": 4, "samples": 4, "sample_lag_mean": 1, "sample_lag_max": 4}
    assert collect(logger).items() >= expected.items()


async def test_a_publisher_measures_its_own_calls(root, run, tmp_path):
    def train(client):
        publisher = Publisher("qwen", client=client, staging=tmp_path / "staging")  # so both calls use `client.publish`
        weights = {"w": np.ones(1000, np.float32)}

        def serve(version):
            served = ServedVersion(epoch=publisher.last.epoch, version=version)
            client.register_gateway("engine", Registration(streams={"qwen": served}, ttl_s=600))

        publisher.publish(write(tmp_path / "base", model(layers=1, width=16)), base=True)
        assert "changed_fraction" not in collect(publisher.metrics)
        serve(publisher.publish(iter(weights.items()), layout_change=True))
        collect(publisher.metrics)  # a late answer that lists no engine would end the timing of the next version
        send = client.publish

        def slowly(*args, **kwargs):
            training.wait()
            run.now += 3
            return send(*args, **kwargs)

        for publish, blocked_s in ((publisher.publish, 3), (publisher.publish_async, 0)):
            weights["w"][:10] += 1
            client.publish, training = slowly, threading.Event()
            if blocked_s:
                training.set()
            future = publish(iter(weights.items()))
            training.set()
            version = future if blocked_s else future.result()
            expected = {
                "blocked_seconds": blocked_s,
                "changed_fraction": publisher.last.changed_fraction,
                "serving_hosts": 1,
            }
            values = collect(publisher.metrics)
            assert {name: values[name] for name in expected} == expected
            assert values["patch_bytes"] == publisher.last.patch_bytes
            run.now += 1
            serve(version)
            assert collect(publisher.metrics).items() >= {"served_version": version, "served_seconds": 4}.items()

    async with head_of(root) as head:
        await asyncio.to_thread(train, Client(head.config.local.socket))
