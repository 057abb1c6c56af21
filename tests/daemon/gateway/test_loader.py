"""Delta updates and their fallbacks: a real daemon, and the plugin's real workers on two ranks of the stand-in."""

import json
import re

import pytest
from daemon.single import EACH_STEP

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import Deriving, Model, ModelWorker, checkpoint, new_workers, save, weights
from support.timing import MS, until

from daemon.gateway import host
from patchswarm import AsyncClient
from patchswarm.daemon.gateway.core import profile
from patchswarm.daemon.ipc.errors import BarrierTimeoutError


@pytest.mark.extended
@pytest.mark.parametrize("chosen_storage", [{}, EACH_STEP], ids=["default", "each_step"])
async def test_every_step_after_the_first_is_a_delta(serve, step, vllm):
    async with serve(delta_check=False) as gateway:
        assert (await step(gateway, 1)).method == "full"
        for version, reloaded in [(2, []), (3, ["decay", "packed"]), (4, [])]:
            vllm.calls.clear()
            report = await step(gateway, version)
            assert report.method == "delta", report.reason
            assert [worker.reloaded for worker in vllm.workers] == [reloaded] * 2
            assert dict(vllm.calls)["/pause"].get("clear_cache") == (None if reloaded else "false")


@pytest.mark.extended
async def test_each_kind_of_delta_is_compared_with_a_full_reload_once(serve, step, vllm):
    async with serve() as gateway:
        assert [(await step(gateway, version)).checked for version in range(1, 7)] == [0, 1, 1, 0, 0, 0]
        assert gateway.status.stale_modules == []


@pytest.mark.extended
async def test_a_stale_derived_tensor_is_found_and_reloaded_from_then_on(serve, step, vllm, root, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(root / "cache"))

    def start(identity):
        vllm.workers, vllm.label = [ModelWorker(Deriving(rank, checkpoint(9))) for rank in (0, 1)], None
        for worker in vllm.workers:
            worker.identity = identity

    async def checked(gateway, version):
        report = await step(gateway, version)
        assert report.method == "delta"
        for rank, worker in enumerate(vllm.workers):
            assert torch.equal(worker.model.qkv.kernel.absorbed, Deriving(rank, weights(version)).qkv.kernel.absorbed)
        return report.checked

    start("build 1")
    async with serve() as gateway:
        await step(gateway, 1)
        assert [await checked(gateway, version) for version in (2, 3, 4)] == [True, True, False]
        assert vllm.workers[0].reloaded == ["decay", "kv", "packed", "q"]
        await gateway.until(lambda status: status.stale_modules == ["qkv.kernel"])
    for version, identity, compared in [(5, "build 1", False), (6, "build 2", True)]:
        start(identity)
        async with serve() as gateway:
            await gateway.at(version - 1)
            assert await checked(gateway, version) is compared


class Skipping(ModelWorker):
    """Reports success, and does not load one tensor."""

    skipped = "packed"

    def reload(self, path, names):
        super().reload(path, (names or set(checkpoint(0))) - {self.skipped})


@pytest.mark.parametrize("skipped", ["packed", "decay", "experts"])
async def test_a_first_load_that_skips_a_changed_module_fails_and_names_it(serve, head, root, vllm, skipped):
    vllm.workers[1] = worker = Skipping(Model(1, checkpoint(9)), str(save(root / "origin", checkpoint(9))))
    worker.skipped = skipped
    await head.publish(host.STREAM, save(root / "1", weights(1)))
    async with serve() as gateway:
        status = await gateway.until(lambda status: status.last_error)
    assert f"module {skipped!r}" in status.last_error
    assert (status.ready, status.applied, vllm.label) == (False, None, None)
    assert worker.model.bits()[f"{skipped}.weight"] == Model(1, checkpoint(9)).bits()[f"{skipped}.weight"]


@pytest.mark.extended
@pytest.mark.parametrize("mode", ["auto", "full"])
async def test_a_skipped_module_is_tolerated_until_its_tensors_change(serve, step, head, root, vllm, mode):
    vllm.workers[1] = Skipping(Model(1, weights(0)), str(save(root / "origin", weights(0))))
    async with serve(update=mode) as gateway:
        for version in (1, 2):
            assert (await step(gateway, version)).loads == 1
        await head.publish(host.STREAM, save(root / "3", weights(3)))
        status = await gateway.until(lambda status: status.last_error)
    assert "module 'packed'" in status.last_error
    assert not status.ready


@pytest.mark.extended
@pytest.mark.parametrize("plugin", [True, False])
@pytest.mark.parametrize("state", ["paused", "sleeping"])
async def test_a_suspended_engine_is_not_ready_and_updates_wait(serve, head, root, vllm, state, plugin):
    vllm.workers = vllm.workers if plugin else ()
    for version in (1, 2):
        (save(root / str(version), weights(version)) / "weights.txt").write_text(str(version))
    await head.publish(host.STREAM, root / "1")
    async with serve() as gateway:
        await gateway.at(1)
        setattr(vllm, state, True)
        await gateway.until(lambda status: ("paused" if state == "paused" else "asleep") in str(status.reasons))
        await head.publish(host.STREAM, root / "2")
        await gateway.until(lambda status: status.state == "fetching" and status.streams[0].held[-1] == 2)
        assert (await gateway.ask("/v1/completions", {})).status == 503
        assert (vllm.count("/pause"), vllm.count("/resume")) == (1, 1)
        setattr(vllm, state, False)
        assert (await gateway.at(2)).moves[-1].method == ("delta" if plugin else "full")


@pytest.mark.extended
async def test_discarded_weights_are_reloaded_although_the_label_is_unchanged(serve, step, vllm):
    async with serve() as gateway:
        await step(gateway, 1)
        vllm.workers[0].model.embed.weight.zero_()
        vllm.workers[0].forget(discarded=True)
        await gateway.until(lambda status: len(status.moves) == 2)
    assert vllm.workers[0].model.bits() == Model(0, weights(1)).bits()


@pytest.mark.parametrize("balancing", ["data_parallel_external_lb", "data_parallel_hybrid_lb"])
async def test_a_part_of_a_data_parallel_moe_is_refused_before_any_version(serve, vllm, balancing):
    vllm.replicas, vllm.parallel = 2, {balancing: True, "is_moe_model": True}
    async with serve() as gateway:
        assert not (await gateway.until(lambda status: "--headless" in str(status.reasons))).ready


@pytest.mark.extended
@pytest.mark.parametrize(
    ("replicas", "parallel"),
    [(2, {"is_moe_model": True}), (3, {"data_parallel_hybrid_lb": True, "is_moe_model": False})],
)
async def test_replicas_switch_together_and_all_reload_if_one_fails(serve, step, vllm, replicas, parallel):
    vllm.replicas, vllm.parallel = replicas, parallel | {"data_parallel_size_local": 2}
    vllm.workers += new_workers()
    async with serve(delta_check=False) as gateway:
        await step(gateway, 1)
        assert (await step(gateway, 2)).method == "delta"
        await step(gateway, 3)
        vllm.workers[3].refresh = lambda: 1 / 0
        assert "rank 3: ZeroDivisionError" in (await step(gateway, 4)).reason


@pytest.mark.extended
async def test_no_version_is_served_after_a_replica_has_not_answered_a_commit(
    serve, step, head, root, vllm, monkeypatch
):
    async with serve() as gateway:
        await step(gateway, 1)
    async with serve(load_timeout_s=500 * MS) as gateway:
        await gateway.at(1)
        # A stall of this process must neither end the staging nor raise the commit's limit.
        monkeypatch.setattr(gateway.updater.context.loader, "_timeout_s", 60.0)
        monkeypatch.setattr(gateway.updater.limits, "measured", lambda _: None)
        gateway.updater.limits.longest_s = 0.0
        vllm.silent_after = "Commit"
        await head.publish(host.STREAM, save(root / "2", weights(2)))
        status = await gateway.until(lambda status: status.last_error)
        assert "did not answer" in status.last_error
        assert (status.applied, vllm.label, (await gateway.ask("/v1/completions", {})).status) == (None, "1", 503)


async def test_gpt_oss_is_refused_without_the_plugin(serve, head, root, vllm):
    vllm.workers, vllm.device = (), "cuda"
    tensors = {f"mlp.experts.{name}": checkpoint(0)["q"] for name in ("gate_up_proj", "gate_up_proj_bias")}
    await head.publish(host.STREAM, save(root / "1", tensors))
    async with serve() as gateway:
        assert "gpt-oss" in (await gateway.until(lambda status: status.last_error)).last_error
    assert vllm.count("/pause") == 0


@pytest.mark.extended
async def test_a_half_applied_delta_is_reloaded_before_the_engine_resumes(serve, step, vllm):
    async with serve() as gateway:
        await step(gateway, 1)
        vllm.workers[1].refresh = lambda: 1 / 0
        vllm.calls.clear()
        report = await step(gateway, 2)
    assert (report.method, report.loads) == ("full", 2)
    assert "rank 1: ZeroDivisionError" in report.reason
    changes = [path for path, body in vllm.calls if not re.search("Describe|__dir__", str(body))]  # polls and pings
    assert (vllm.count("/resume"), changes[-1]) == (1, "/resume")


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["too dense", "missing.sock"])
async def test_an_unavailable_delta_is_noticed_before_the_pause(serve, step, monkeypatch, root, cause):
    if cause == "too dense":
        monkeypatch.setattr(profile, "_SMALL_DELTA_BYTES", 0)
    else:
        monkeypatch.setenv("PATCHSWARM_SOCKET", str(root / cause))
    async with serve() as gateway:
        await step(gateway, 1)
        report = await step(gateway, 2)
    assert (report.method, report.loads) == ("full", 1)
    assert cause in report.reason


@pytest.mark.extended
async def test_a_restarted_gateway_continues_with_deltas(serve, step):
    async with serve() as gateway:
        await step(gateway, 1)
    async with serve() as gateway:
        assert (await gateway.at(1)).moves == []
        assert (await step(gateway, 2)).method == "delta"


@pytest.mark.extended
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
        ({"workers": ()}, "delta", "patchswarm plugin"),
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


@pytest.mark.extended
@pytest.mark.parametrize("plugin", [True, False])
async def test_a_changed_config_is_refused_and_reported_until_the_engine_restarts(serve, head, root, vllm, plugin):
    for version in (1, 2):
        folder = save(root / str(version), weights(version))
        (folder / "weights.txt").write_text(str(version))
        (folder / "config.json").write_text(json.dumps({"rope_theta": version}))
    vllm.model, vllm.workers = root / "1", vllm.workers if plugin else ()
    await head.publish(host.STREAM, root / "1")
    async with serve() as gateway, AsyncClient(head.config.local.socket) as client:
        await gateway.at(1)
        await head.publish(host.STREAM, root / "2")

        async def refusing_host():
            first = (await client.fleet(host.STREAM)).hosts[0]
            return "rope_theta" in first.problem and first

        listed = await until(refusing_host)
        assert [(each.ready, each.serving) for each in listed.gateways] == [(True, 1)]  # routers keep using it
        with pytest.raises(BarrierTimeoutError, match=r"rope_theta.* 1 to 2.*restart"):
            await client.wait_fleet(host.STREAM, 2, timeout_s=0)
        vllm.model, vllm.label = root / "2", vllm.boot_label
        assert (await gateway.at(2)).streams[0].refusal == ""


@pytest.mark.extended
async def test_a_version_that_was_published_while_no_gateway_ran_is_a_delta(serve, step, head, root):
    async with serve() as gateway:
        await step(gateway, 1)
    await head.publish(host.STREAM, save(root / "2", weights(2)))
    await head.committed(host.STREAM, 2)
    async with serve() as gateway:
        assert [move.method for move in (await gateway.at(2)).moves] == ["delta"]
