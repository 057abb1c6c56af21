"""Delta updates and their fallbacks: a real daemon, and the plugin's real workers on two ranks of the stand-in."""

import asyncio
import json

import pytest

pytest.importorskip("torch")

from daemon.engines.sharded_model import Model, ModelWorker, checkpoint, save
from daemon.single import head_of

from daemon.gateway import host
from patchswarm import AsyncClient
from patchswarm.daemon.client.errors import BarrierTimeoutError
from patchswarm.daemon.gateway import loader


def weights(version):
    """Only version 3 changes the repacked tensors."""
    return checkpoint(version) | {name: checkpoint(version // 3)[name] for name in ("packed", "decay")}


@pytest.fixture
async def head(root, request):
    async with head_of(root, slots=getattr(request, "param", 2)) as running:
        yield running


@pytest.fixture
def serve(head, vllm):
    vllm.workers = [ModelWorker(Model(rank, checkpoint(9))) for rank in (0, 1)]
    return lambda **settings: host.gateway(head.config.local.socket, engine="vllm", engine_url=vllm.url, **settings)


@pytest.fixture
def step(head, vllm, root):
    async def publish(gateway, version):
        await head.publish(host.STREAM, save(root / str(version), weights(version)))
        status = await gateway.at(version)
        for rank, worker in enumerate(vllm.workers):
            assert worker.model.bits() == Model(rank, weights(version)).bits()
        return status.moves[-1]

    return publish


@pytest.mark.parametrize("head", [1, 2], indirect=True)
async def test_every_step_after_the_first_is_a_delta(serve, step, vllm):
    async with serve() as gateway:
        assert (await step(gateway, 1)).method == "full"
        for version, reloaded in [(2, []), (3, ["decay", "packed"]), (4, [])]:
            vllm.calls.clear()
            report = await step(gateway, version)
            assert report.method == "delta", report.reason
            assert [worker.reloaded for worker in vllm.workers] == [reloaded] * 2
            assert dict(vllm.calls)["/pause"].get("clear_cache") == (None if reloaded else "false")


async def test_a_half_applied_delta_is_reloaded_before_the_engine_resumes(serve, step, vllm):
    async with serve() as gateway:
        await step(gateway, 1)
        vllm.workers[1].refresh = lambda: 1 / 0
        vllm.calls.clear()
        report = await step(gateway, 2)
    assert (report.method, report.loads) == ("full", 2)
    assert "rank 1: ZeroDivisionError" in report.reason
    assert (vllm.count("/resume"), vllm.calls[-1][0]) == (1, "/resume")


@pytest.mark.parametrize("cause", ["too dense", "missing.sock"])
async def test_an_unavailable_delta_is_noticed_before_the_pause(serve, step, monkeypatch, root, cause):
    if cause == "too dense":
        monkeypatch.setattr(loader, "_SMALL_DELTA_BYTES", 0)
    else:
        monkeypatch.setenv("PATCHSWARM_SOCKET", str(root / cause))
    async with serve() as gateway:
        await step(gateway, 1)
        report = await step(gateway, 2)
    assert (report.method, report.loads) == ("full", 1)
    assert cause in report.reason


async def test_a_restarted_gateway_continues_with_deltas(serve, step):
    async with serve() as gateway:
        await step(gateway, 1)
    async with serve() as gateway:
        assert (await gateway.at(1)).moves == []
        assert (await step(gateway, 2)).method == "delta"


async def test_verify_finds_one_wrong_element_and_reloads(serve, step, vllm):
    async with serve() as gateway:
        await step(gateway, 1)
        vllm.workers[1].model.experts.weight[2, 11, 15] += 1
        result = (await gateway.ask("/patchswarm/verify", {})).json()
        assert [rank["mismatched"] for rank in result["ranks"]] == [[], ["experts"]]
        await gateway.until(lambda status: len(status.moves) == 2)
        assert (await gateway.ask("/patchswarm/verify", {})).json()["match"]


@pytest.mark.parametrize(
    ("engine", "mode", "reason"),
    [
        ({"workers": ()}, "delta", "does not have the patchswarm plugin"),
        ({"replicas": 2}, "delta", "data parallelism"),
        ({"workers": ()}, "auto", "corrupts MoE experts"),
    ],
)
async def test_an_update_that_needs_the_plugin_is_refused_without_it(serve, head, root, vllm, engine, mode, reason):
    vars(vllm).update(engine)
    await head.publish(host.STREAM, save(root / "1", {"mlp.experts.0.weight": checkpoint(0)["q"]}))
    async with serve(update=mode) as gateway:
        assert reason in (await gateway.until(lambda status: status.last_error)).last_error
    assert vllm.count("/pause") == 0


@pytest.mark.parametrize("plugin", [True, False])
async def test_a_changed_config_is_refused_and_reported_until_the_engine_restarts(serve, head, root, vllm, plugin):
    for version in (1, 2):
        folder = save(root / str(version), weights(version))
        (folder / "weights.txt").write_text(str(version))
        (folder / "config.json").write_text(json.dumps({"rope_theta": version}))
    vllm.model, vllm.workers = root / "1", vllm.workers if plugin else ()
    await head.publish(host.STREAM, root / "1")
    async with serve() as gateway, AsyncClient(head.config.local.socket) as client, asyncio.timeout(60):
        await gateway.at(1)
        await head.publish(host.STREAM, root / "2")
        while "rope_theta" not in (listed := (await client.fleet(host.STREAM)).hosts[0]).problem:
            pass
        assert [(each.ready, each.serving) for each in listed.gateways] == [(True, 1)]  # routers keep using it
        with pytest.raises(BarrierTimeoutError, match="changes rope_theta from 1 to 2; restart the engine"):
            await client.wait_fleet(host.STREAM, 2, timeout_s=0)
        vllm.model, vllm.label = root / "2", vllm.boot_label
        assert (await gateway.at(2)).streams[0].refusal == ""
