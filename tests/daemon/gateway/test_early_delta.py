"""A gateway on a rollout host takes a step's delta before the daemon has written or hashed the version's files."""

import threading

import pytest
from daemon.single import EACH_STEP

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import Model, checkpoint
from daemon.gateway.plugin_host import PluginHost
from support.timing import PATIENCE_S, until

from daemon.gateway import host
from patchswarm.daemon.node.replica.building.builder import VersionBuilder

pytestmark = pytest.mark.extended


def weights(version):
    """Only version 5 changes the tensors that cannot be patched."""
    return checkpoint(version) | {name: checkpoint(version // 5)[name] for name in ("packed", "decay")}


@pytest.fixture
async def fleet(root, vllm, request):
    """An engine that has had a full load and a first delta, and whose gateway waits for the next."""
    async with PluginHost.running(
        root, vllm, EACH_STEP | {"slots": 1, "verify": getattr(request, "param", "background")}
    ) as made:
        made.weights = weights
        await made.start()
        assert [(await made.step(version)).method for version in (1, 2)] == ["full", "delta"]
        await made.member.settled(host.STREAM, 2)  # or `go` could hold back this commit too
        await until(lambda: made.replica.deltas._stage_until_s)
        yield made


@pytest.fixture
def go(monkeypatch):
    """Hold back commits while the event is clear."""
    event, rebuild = threading.Event(), VersionBuilder.rebuild
    event.set()
    monkeypatch.setattr(VersionBuilder, "rebuild", lambda *given: event.wait(PATIENCE_S) and rebuild(*given))
    yield event
    event.set()


async def test_the_engine_serves_a_version_before_its_commit(fleet, go):
    go.clear()
    assert (await fleet.step(3)).method == "delta"
    assert fleet.replica.current().version == 2
    go.set()
    assert (await fleet.member.committed(host.STREAM, 3)).proven
    assert (await fleet.step(4)).method == "delta"


@pytest.mark.parametrize("fleet", ["on_read"], indirect=True)
async def test_only_an_update_that_reads_files_has_them_hashed(fleet):
    for version in (3, 4):
        assert (await fleet.step(version)).method == "delta"
        assert not (await fleet.member.committed(host.STREAM, version)).proven
    assert "reloaded" in (await fleet.step(5)).reason
    assert fleet.replica.current().proven


async def test_a_failed_early_delta_is_followed_by_a_reload_of_the_committed_files(fleet, go, monkeypatch):
    def failing(_command):
        go.set()
        raise RuntimeError("out of memory")

    go.clear()
    monkeypatch.setattr(fleet.vllm.workers[1], "_commit", failing)
    report = await fleet.step(3)
    assert (report.method, report.loads) == ("full", 2)


async def test_a_changed_config_is_still_refused(fleet):
    await fleet.publish(3, {"rms_norm_eps": 0.2})
    status = await fleet.gateway.until(lambda status: status.last_error)
    assert "rms_norm_eps" in status.last_error
    assert fleet.vllm.workers[0].model.bits() == Model(0, weights(2)).bits()
