"""What the plugin claims and remembers, also after one of its checks has failed."""

import asyncio
import functools

import msgspec
import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import DraftRank, Model, ModelWorker, checkpoint, new_workers, save, weights

from daemon.gateway import host
from patchswarm.daemon.engines import worker as worker_module
from patchswarm.daemon.engines.checks import delta_check
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.plugin_protocol import Commit, Compare, Describe, Loaded, Reload, Stage, Verify
from patchswarm.daemon.gateway.drivers.base import EngineGoneError, Load
from patchswarm.daemon.gateway.drivers.sglang import SglangEngine
from patchswarm.daemon.gateway.drivers.vllm import VllmEngine
from patchswarm.daemon.gateway.version_policy import Applied


def send(worker, command):
    return worker.handle(msgspec.json.encode(command).decode())


def load(worker, path, manifest="one"):
    send(worker, Reload(str(path)))
    assert send(worker, Loaded(str(path), manifest)).manifest == manifest


@pytest.fixture
async def staged(head, root, monkeypatch):
    """A worker that holds version 1 and has staged version 2, and that version's manifest."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(root / "cache"))
    worker, manifests = ModelWorker(Model(0, checkpoint(9))), []
    worker.identity = "build"
    for version in (1, 2):
        await head.publish(host.STREAM, save(root / str(version), weights(version)))
        await head.committed(host.STREAM, version)
        manifests.append((await head.node.service.lease(host.STREAM, version, 600)).manifest)
    load(worker, root / "1", manifests[0])
    ends = {"start": 1, "start_manifest": manifests[0], "end": 2, "manifest": manifests[1]}
    command = Stage(attempt="", socket=str(head.config.local.socket), stream=host.STREAM, path=str(root / "2"), **ends)
    while (reply := await asyncio.to_thread(send, worker, command)).pending:
        pass
    assert (reply.error, reply.check) == ("", True)
    return worker, manifests[1]


async def test_a_delta_that_was_staged_on_weights_found_wrong_is_dropped(staged, root):
    worker, manifest = staged
    worker.model.embed.weight[3, 3] += 1
    assert send(worker, Verify(str(root / "1"))).mismatched == ("embed",)
    assert "not staged" in send(worker, Commit(manifest, reload=False)).error
    assert send(worker, Describe()).manifest == ""


def test_a_pass_that_found_a_mismatch_does_not_end_clean_when_it_is_repeated(root):
    worker = ModelWorker(Model(0, checkpoint(9)))
    load(worker, save(root / "1", weights(1)))
    worker.model.embed.weight[3, 3] += 1
    for _ in range(2):
        while (reply := send(worker, Compare(str(root / "1"), "pass"))).pending and not reply.mismatched:
            pass
        assert reply.mismatched == ("embed",)


async def test_wrong_bytes_in_a_delta_check_are_refused_and_not_remembered_as_a_stale_module(staged, root):
    worker, manifest = staged
    wrong = weights(2)
    wrong["embed"][3, 3] += 1
    (save(root / "wrong", wrong) / "model.safetensors").replace(root / "2" / "model.safetensors")  # after the sample
    assert "'embed' differs" in send(worker, Commit(manifest, reload=False, check=True)).error
    reply = send(worker, Describe())
    assert (reply.manifest, reply.stale, list(root.glob("cache/**/*.json"))) == ("", (), [])


async def test_a_rank_that_fails_in_a_delta_check_still_joins_the_others_reload(staged):
    worker, manifest = staged
    worker.refresh = lambda: 1 / 0
    worker.reloaded = []
    assert "ZeroDivisionError" in send(worker, Commit(manifest, reload=False, check=True)).error
    assert (worker.reloaded, send(worker, Describe()).manifest) == (sorted(weights(2)), "")


def test_an_abandoned_calibration_takes_the_version_back(root, monkeypatch):
    monkeypatch.setattr(worker_module, "SLICE_S", 0)
    worker, path = ModelWorker(Model(0, weights(1))), str(save(root / "1", weights(1)))
    assert send(worker, Loaded(path, "one", sliced=True)).pending
    assert send(worker, Verify(path)).error
    assert send(worker, Describe()).manifest == ""


def test_a_draft_that_missed_a_reload_takes_the_version_back(root):
    worker = DraftRank(0, "/eagle", "fc")
    draft = save(save(root / "1", weights(1)) / "draft", {"fc": checkpoint(0)["q"]})
    load(worker, root / "1")
    (draft / "model.safetensors").write_bytes(b"")
    assert "draft model" in send(worker, Loaded(str(root / "1"), "one")).error
    assert send(worker, Describe()).manifest == ""


class Closing(Model):
    """Its post-processing keeps a copy of one weight in a closure."""

    def reload(self, tensors):
        super().reload(tensors)
        if "q" in tensors:
            absorbed = self.qkv.weight.view(torch.int16).t().clone()
            self.qkv.kernel = lambda: absorbed


@pytest.mark.extended
async def test_a_tensor_in_a_closure_follows_every_delta(serve, step, vllm):
    vllm.workers = [ModelWorker(Closing(rank, checkpoint(9))) for rank in (0, 1)]
    async with serve() as gateway:
        for version in range(1, 6):
            assert (await step(gateway, version)).method == ("full" if version == 1 else "delta")
            for rank, worker in enumerate(vllm.workers):
                assert torch.equal(worker.model.qkv.kernel(), Closing(rank, weights(version)).qkv.kernel())
        await gateway.until(lambda status: status.stale_modules == ["qkv"])


@pytest.fixture
def norm(root, monkeypatch):
    """A model with one vector, and its map."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(root / "cache"))
    model = torch.nn.Sequential(torch.nn.RMSNorm(4))
    model.load_weights = lambda tensors: [model[0].weight.data.copy_(tensor) for _, tensor in tensors]
    return model, WeightMap(model, {"norm": torch.ones(4)})


def test_a_vector_gets_its_own_check_once_its_module_has_derived_a_tensor(norm):
    model, _ = norm
    check = delta_check.DeltaCheck(*norm, "build", delta_check.derived_tensors(*norm))
    assert check.uncompared(["norm"], reload=False) == {"patch "}
    model[0].kernel = functools.partial(torch.mul, 1 + model[0].weight)  # as a first forward pass would
    check.record({"patch "}, (), delta_check.derived_tensors(*norm))
    assert delta_check.DeltaCheck(*norm, "build", set()).uncompared(["norm"], reload=False) == {"patch norm"}


def test_a_pass_is_trusted_only_by_the_code_that_made_it(norm, monkeypatch):
    delta_check.DeltaCheck(*norm, "build", set()).record({"patch "}, (), set())
    assert not delta_check.DeltaCheck(*norm, "build", set()).uncompared([], reload=False)
    monkeypatch.setattr(delta_check, "_CODE", "another release")
    assert delta_check.DeltaCheck(*norm, "build", set()).uncompared([], reload=False)


class Caching(Model):
    """It copies one weight at its first call, until that is reloaded."""

    def reload(self, tensors):
        super().reload(tensors)
        if "q" in tensors:
            self.qkv.kernel = functools.cache(lambda: self.qkv.weight.view(torch.int16).clone())


@pytest.mark.extended
async def test_a_check_that_passed_before_any_request_is_repeated_once_the_caches_are_filled(serve, step, vllm):
    vllm.workers = [ModelWorker(Caching(rank, checkpoint(9))) for rank in (0, 1)]

    def generate():
        return all(torch.equal(w.model.qkv.kernel(), w.model.qkv.weight.view(torch.int16)) for w in vllm.workers)

    assert generate()  # the engine's warm-up
    async with serve() as gateway:
        assert [(await step(gateway, version)).checked for version in range(1, 5)] == [False, True, True, False]
        for version, checked in [(5, True), (6, True), (7, False)]:
            assert generate()
            assert (await step(gateway, version)).checked is checked
        assert generate()


@pytest.mark.extended
async def test_a_cache_that_is_first_filled_while_a_delta_is_staged_leads_to_a_reload(serve, step, vllm):
    worker = ModelWorker(Caching(0, checkpoint(9)))
    worker.model.qkv.kernel()
    vllm.workers[0] = worker
    async with serve() as gateway:
        for version in (1, 2, 3):
            await step(gateway, version)
        worker.refresh = worker.model.qkv.kernel  # after the staging, as a running request would
        assert "has cached tensors" in (await step(gateway, 4)).reason


@pytest.mark.extended
@pytest.mark.parametrize("plugin", [True, False])
@pytest.mark.parametrize("option", ["enable-eplb", "enable-elastic-ep"])
async def test_vllm_with_moving_experts_is_refused_until_it_restarts_without(serve, step, vllm, option, plugin):
    workers, vllm.workers = vllm.workers, vllm.workers if plugin else ()
    vllm.parallel = {"enable_eplb": True, option.replace("-", "_"): True}
    async with serve() as gateway:
        assert not (await gateway.until(lambda status: f"--{option}" in str(status.reasons))).ready
        assert vllm.count("/pause") == 0
        vllm.workers, vllm.parallel = workers, {"enable_eplb": False}
        await step(gateway, 1)


async def test_a_single_vllm_rank_that_offloads_layers_is_refused(open_gateway, node, vllm):
    vllm.world, vllm.config = 1, {"offload_config": {"prefetch": {"offload_group_size": 4}}}
    await node.commit(1)
    gateway = await open_gateway(vllm)
    assert not (await gateway.until(lambda status: "--offload-group-size" in str(status.reasons))).ready
    assert vllm.count("/pause") == 0


@pytest.mark.parametrize(
    "config",
    [{"kernel_config": {"monokernel": True}}, {"additional_config": {"decode_backend": "latency_specialized"}}],
)
async def test_vllms_monokernel_is_not_reloaded_without_the_plugin(serve, head, root, vllm, config):
    vllm.workers, vllm.config = (), config
    await head.publish(host.STREAM, save(root / "1", weights(1)))
    async with serve() as gateway:
        assert "--monokernel" in (await gateway.until(lambda status: status.last_error)).last_error
    assert vllm.count("/pause") == 0


@pytest.mark.parametrize("option", ["enable-eplb", "elastic-ep-backend", "kt-weight-path", "offload-group-size"])
async def test_sglang_with_experts_that_updates_miss_is_refused(open_gateway, node, sglang, option):
    sglang.options = {option.replace("-", "_"): "given"}
    await node.commit(1)
    gateway = await open_gateway(sglang)
    assert not (await gateway.until(lambda status: f"--{option}" in str(status.reasons))).ready
    assert sglang.count("/update_weights_from_disk") == 0


@pytest.mark.parametrize(
    ("targets", "tensor", "is_refused"),
    [
        (["all"], "mlp.experts.0.up_proj.weight", True),
        (["o_proj"], "mlp.experts.0.up_proj.weight", False),
        (["o_proj"], "self_attn.o_proj.weight_scale_inv", True),
        (["all"], "mlp.up_proj.weight", False),
    ],
)
async def test_without_the_plugin_sglang_reloads_nothing_that_lora_hides(sglang, targets, tensor, is_refused):
    sglang.options = {"enable_lora": True, "lora_target_modules": targets}
    async with SglangEngine(sglang.url, load_timeout_s=5, keys=(sglang.key,)) as engine:
        assert ("--enable-lora" in await engine.reload_problem([f"model.layers.0.{tensor}"])) == is_refused


async def test_moving_experts_are_allowed_if_only_adapters_are_updated(open_gateway, node, sglang):
    sglang.options = {"enable_eplb": True}
    await node.commit(11, stream="poet")
    gateway = await open_gateway(sglang, stream="", adapters={"poet": "poet"})
    await gateway.until(lambda status: status.ready)
    assert [name.partition("@")[0] for name in sglang.adapters] == ["poet"]


@pytest.mark.parametrize(("kind", "remedy"), [("vllm", "--enable-lora-embedding-modules"), ("sglang", "every_steps")])
async def test_an_adapter_that_the_engine_would_serve_wrongly_is_refused(
    open_gateway, node, vllm, sglang, kind, remedy
):
    engine = {"vllm": vllm, "sglang": sglang}[kind]
    vllm.config = {"lora_config": {"enable_embedding_modules": False}}
    await node.commit(11, stream="poet")
    folder = save(node.slots / "poet/new", {"base_model.model.model.embed_tokens.lora_embedding_A": torch.ones(2, 4)})
    (folder / "model.safetensors").rename(node.slots / "poet/v11/adapter_model.safetensors")
    (node.slots / "poet/v11/adapter_config.json").write_text('{"peft_type": "LORA", "r": 2, "use_rslora": true}')
    gateway = await open_gateway(engine, stream="", adapters={"poet": "poet"})
    assert remedy in (await gateway.until(lambda status: status.last_error)).last_error
    assert not engine.adapters


async def test_the_plugin_refuses_what_the_engine_does_not_reveal(serve, head, root, vllm):
    vllm.workers[1].refusal = "the engine was started with --enable-eplb"
    await head.publish(host.STREAM, save(root / "1", weights(1)))
    async with serve() as gateway:
        assert "--enable-eplb" in (await gateway.until(lambda status: status.last_error)).last_error
    assert vllm.count("/pause") == 0


async def test_a_reload_after_a_failed_connection_still_goes_through_the_plugin(vllm, root):
    vllm.workers = new_workers()
    async with VllmEngine(vllm.url, load_timeout_s=60) as engine:
        await engine.probe_plugin()
        await vllm.stop()
        with pytest.raises(EngineGoneError):
            await engine.running()
        await vllm.start()
        await engine.load(Load("", str(save(root / "1", weights(1))), Applied(1, 1, "one", ""), None), full=False)
    assert vllm.workers[0].model.bits() == Model(0, weights(1)).bits()
