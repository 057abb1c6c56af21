"""The SGLang plugin's hooks, on as much of SGLang as they call. tests/engines runs them in the real one."""

import contextlib
import importlib
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

torch = pytest.importorskip("torch")

from daemon.engines.sharded_model import Model, checkpoint, save  # noqa: E402

from patchswarm.daemon.engines import sglang_plugin  # noqa: E402
from patchswarm.daemon.engines.plugin_protocol import METHOD, Describe, Inspect, Loaded, Reply  # noqa: E402
from patchswarm.daemon.engines.sglang import pipeline, watchdog  # noqa: E402
from patchswarm.daemon.engines.sglang.derived import refreshers  # noqa: E402
from patchswarm.daemon.engines.sglang.reload import record_parameters, reload_problem  # noqa: E402

WORKER = "patchswarm.daemon.engines.sglang.worker"


@pytest.fixture
def peer():
    """What the other rank reports."""
    return SimpleNamespace(moved=False)


@pytest.fixture
def manager(monkeypatch, peer, tmp_path, request):
    modules = {
        "sglang": {"__version__": "test"},
        "sglang.srt.runtime_context": {
            "get_parallel": lambda: SimpleNamespace(pp_size=1, tp_rank=0),
            "is_control_broadcast_local": bool,
        },
        "sglang.srt.managers.io_struct": {
            "CheckWeightsReqOutput": dict,
            "UpdateWeightFromDiskReqOutput": SimpleNamespace,
        },
        "sglang.srt.distributed.communication_op": {
            "control_request_all_gather_object": lambda own: [own, (own[0], peer.moved) if type(own) is tuple else own]
        },
    }
    for name, members in modules.items():
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(__path__=[], __spec__=None, **members))
    importlib.import_module(WORKER)
    runner = Mock(model=Model(0, checkpoint(0)), server_args=SimpleNamespace(load_format="dummy"))
    runner.weight_updater.weight_scope = contextlib.nullcontext
    runner.weight_updater.load_rejection.return_value = None
    manager = SimpleNamespace(tp_worker=SimpleNamespace(model_runner=runner), offload_tags=set(), scheduler=Mock())
    setattr(manager, getattr(request, "param", "spec_worker"), None)
    manager.scheduler.patchswarm_feeder = watchdog.Feeder(Mock(), None, 300, 0)
    command = msgspec.json.encode(Inspect(str(save(tmp_path / "new", checkpoint(1))))).decode()
    reply = sglang_plugin._handle(None, manager, SimpleNamespace(action=METHOD, names=[command]))
    assert "error" not in reply["message"]
    yield manager
    del sys.modules[WORKER]


def reload(manager, path, load):
    def original(manager, request):
        load(manager.tp_worker.model_runner.model)
        return SimpleNamespace(success=True, message="")

    return sglang_plugin._check_reload(original, manager, SimpleNamespace(model_path=str(path)))


@pytest.mark.parametrize(("here", "elsewhere"), [(False, False), (True, False), (False, True)])
def test_all_ranks_capture_their_graphs_again_if_a_tensor_moved_on_one(manager, peer, tmp_path, here, elsewhere):
    def load(model):
        address = model.packed.weight.data
        model.reload(checkpoint(1))  # rebinds `packed`
        if not here:
            model.packed.weight.data = address.copy_(model.packed.weight)

    peer.moved = elsewhere
    assert reload(manager, tmp_path / "new", load).success
    runner = manager.tp_worker.model_runner
    assert (
        runner.recapture_decode_cuda_graph.call_count == runner.init_prefill_cuda_graph.call_count == here + elsewhere
    )


def test_a_reload_that_skips_a_module_fails_and_leaves_it_as_it_was(manager, tmp_path):
    tensors = {name: tensor for name, tensor in checkpoint(1).items() if name != "embed"}
    reply = reload(manager, tmp_path / "new", lambda model: model.reload(tensors))
    assert not reply.success
    assert "'embed'" in reply.message
    assert manager.tp_worker.model_runner.model.bits()["embed.weight"] == Model(0, checkpoint(0)).bits()["embed.weight"]


def test_a_reload_reaches_the_layers_under_lora_at_their_old_addresses(manager, tmp_path):
    model = manager.tp_worker.model_runner.model
    wrapper = type("WithLoRA", (torch.nn.Module,), {"__module__": "sglang.srt.lora.layers"})()
    wrapper.base_layer, model.packed = model.packed, wrapper
    kept = wrapper.base_layer.weight.data  # as by the wrapper's kernel
    del manager.tp_worker.patchswarm_worker
    assert not send(manager, Inspect(str(tmp_path / "new"))).error
    assert reload(manager, tmp_path / "new", lambda model: model.reload(checkpoint(1))).success
    assert model.packed is wrapper
    traced = manager.tp_worker.patchswarm_worker._inspected  # other threads use it between commands
    assert traced.parameters(["packed.weight"])[0] is wrapper.base_layer.weight
    assert torch.equal(kept, Model(0, checkpoint(1)).packed.weight)


def send(manager, command):
    request = SimpleNamespace(action=METHOD, names=[msgspec.json.encode(command).decode()])
    return msgspec.json.decode(sglang_plugin._handle(None, manager, request)["message"], type=list[Reply])[0]


@pytest.mark.parametrize("how", ["reset", "reload without a KV cache"])
def test_weights_that_change_unchecked_are_no_known_version(manager, tmp_path, how):
    assert reload(manager, tmp_path / "new", lambda model: model.reload(checkpoint(1))).success
    assert send(manager, Loaded(str(tmp_path / "new"), "one")).manifest == "one"
    if how == "reset":
        sglang_plugin._handle(Mock(), manager, SimpleNamespace(action="reset_tensors"))
    else:
        manager.offload_tags = {"kv_cache"}
        reload(manager, tmp_path / "other", lambda model: model.reload(checkpoint(2)))
    assert send(manager, Describe()).manifest == ""


def test_with_load_balancing_the_plugin_answers_and_refuses_every_version(manager, tmp_path):
    del manager.tp_worker.patchswarm_worker
    manager.tp_worker.model_runner.server_args.enable_eplb = True
    assert not send(manager, Describe()).error
    assert "--enable-eplb" in send(manager, Inspect(str(tmp_path / "new"))).error


def test_a_models_default_that_replicates_weights_is_refused(manager, tmp_path, monkeypatch):
    del manager.tp_worker.patchswarm_worker
    context = sys.modules["sglang.srt.runtime_context"]
    parallel = SimpleNamespace(**vars(context.get_parallel()), dcp_replicate_q_proj=True)
    monkeypatch.setattr(context, "get_parallel", lambda: parallel)
    assert "--no-dcp-replicate-q-proj" in send(manager, Inspect(str(tmp_path / "new"))).error


def test_an_optimization_that_forbids_reloads_is_named_before_the_first_load(manager, tmp_path):
    del manager.tp_worker.patchswarm_worker
    manager.tp_worker.model_runner.weight_updater.load_rejection.return_value = "Set SGLANG_K3_SHARDED_MOE=0."
    assert not send(manager, Describe()).error
    assert "SGLANG_K3_SHARDED_MOE=0" in send(manager, Inspect(str(tmp_path / "new"))).error


@pytest.mark.parametrize("manager", ["draft_worker", "spec_worker"], indirect=True)
def test_sglang_reloads_the_target_without_its_drafts(manager, tmp_path):
    (field,) = (name for name in vars(manager) if name in {"draft_worker", "spec_worker"})
    setattr(manager, field, drafts := object())
    seen = []

    def load(model):
        seen.append(getattr(manager, field))
        model.reload(checkpoint(1))

    assert reload(manager, tmp_path / "new", load).success
    assert (seen, getattr(manager, field)) == ([None], drafts)


def test_what_is_derived_from_the_weights_is_refreshed_once_they_have_changed(manager, tmp_path):
    model, seen = manager.tp_worker.model_runner.model, []

    def note(who):
        return lambda: seen.append((who, model.bits() == Model(0, checkpoint(1)).bits()))

    model.packed._refresh_after_direct_weight_update = note("module")
    manager.spec_worker = SimpleNamespace(weight_update_runners=tuple, refresh_weight_copies=note("drafts"))
    del manager.tp_worker.patchswarm_worker
    assert not send(manager, Inspect(str(tmp_path / "new"))).error
    assert reload(manager, tmp_path / "new", lambda model: model.reload(checkpoint(1))).success
    assert seen == [("module", True), ("drafts", True)]
    manager.tp_worker.patchswarm_worker.plan_refresh()()  # as after a delta
    assert seen[2:] == [("module", True)]


def test_copies_from_a_forward_pass_are_refilled_in_place():
    router, attention, topk = type("Gemma4Router", (torch.nn.Module,), {})(), torch.nn.Module(), torch.nn.Module()
    weight = torch.nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
    with torch.inference_mode():
        copies = [torch.ones(2) for _ in range(4)]
    router.scale, router.root_size, router._scale_fused = weight, torch.tensor(0.5), False
    router.norm = SimpleNamespace(weight=copies[0])
    attention.q_norm = attention.k_norm = SimpleNamespace(weight=weight)
    attention._hpc_q_norm_w_fp32 = attention._hpc_k_norm_w_fp32 = None
    topk.topk_config = SimpleNamespace(correction_bias=weight)
    hooks = refreshers(torch.nn.ModuleList([router, attention, topk]))

    def update(value):
        weight.data.fill_(value)
        for hook in hooks:
            hook()
        return [each[0].item() for each in copies]

    assert update(4) == [1, 1, 1, 1]  # nothing has run yet
    router._scale_fused = True
    attention._hpc_q_norm_w_fp32, attention._hpc_k_norm_w_fp32, topk.topk_config._correction_bias_dtype_cache = copies[
        1:
    ]
    assert update(6) == [3, 6, 6, 6]


@pytest.mark.parametrize(
    ("name", "value", "remedy"),
    [
        ("quant_method", SimpleNamespace(_bi_state=object()), "FLASHINFER_BI_KERNELS=0"),
        ("_tlx_decode_moe", object(), "unset SGLANG_USE_TLX_TP_MOE"),
        ("_fused_hc_ok", True, "uninstall flydsl"),
        ("_fused_qkv_index", object(), "MiniMax-M3"),
    ],
)
def test_kernels_with_state_that_no_update_reaches_are_refused(manager, tmp_path, name, value, remedy):
    del manager.tp_worker.patchswarm_worker
    setattr(manager.tp_worker.model_runner.model.packed, name, value)
    assert remedy in send(manager, Inspect(str(tmp_path / "new"))).error


@pytest.mark.parametrize(("precision", "is_refused"), [("FP8", True), ("nvfp4", True), ("bf16", False)])
def test_a_checkpoint_with_row_scales_takes_no_deltas(manager, precision, is_refused):
    del manager.tp_worker.patchswarm_worker
    manager.tp_worker.model_runner.model_config.hf_config.ora_precision = precision
    assert ("row scales" in send(manager, Describe()).relative_problem) == is_refused


@pytest.mark.parametrize("with_bias", [False, True])
def test_experts_whose_biases_marlin_has_dropped_are_refused(with_bias):
    experts = torch.nn.Module()
    experts.quant_method = SimpleNamespace(use_marlin=True, with_bias=with_bias)
    experts.w2_weight_bias = torch.nn.Parameter(torch.zeros(2, 4))
    record_parameters(experts)
    assert reload_problem(experts) == ""
    del experts.w2_weight_bias
    assert ("all zero" in reload_problem(experts)) == with_bias


def test_a_model_with_a_decision_readout_takes_no_deltas(manager):
    del manager.tp_worker.patchswarm_worker
    manager.tp_worker.model_runner.model_config.decision_config = {"format_version": 1}
    assert "outside the checkpoint's index" in send(manager, Describe()).relative_problem


def test_a_scheduler_that_lacks_a_method_keeps_its_own_reload(manager, tmp_path):
    del manager.tp_worker.patchswarm_worker, manager.scheduler.wait_for_launched_forward
    assert "does not support this SGLang" in send(manager, Describe()).error
    assert reload(manager, tmp_path / "new", lambda model: model.reload(checkpoint(1))).success


def test_the_first_stage_answers_once_all_have_replied_and_names_one_that_never_does(monkeypatch):
    store, answers = torch.distributed.HashStore(), []
    stages = [pipeline.StageReplies(store, 0, stage, 3) for stage in range(3)]
    for number, stage in enumerate(stages):
        assert answers == []
        stage.submit([Reply(checked=number)], answers.append)
        stages[0].poll()
    assert [[reply.checked for reply in answer] for answer in answers] == [[0, 1, 2]]
    assert (store.num_keys(), stages[0].waiting) == (0, False)
    monkeypatch.setattr(pipeline, "PATIENCE_S", 0)
    for stage in stages[:2]:
        stage.submit([Reply()], answers.append)
    stages[0].poll()
    assert "stage 2 did not reply" in answers[1][-1].error


@pytest.mark.parametrize(("start_s", "limit_s"), [(60, 3600), (1800, 7200)])
def test_all_watchdogs_are_fed_while_one_rank_works_but_not_for_ever(monkeypatch, start_s, limit_s):
    clock, store, feeds = SimpleNamespace(monotonic=lambda: 1), torch.distributed.HashStore(), [Mock(), Mock()]
    monkeypatch.setattr(watchdog, "time", clock)
    ranks = [watchdog.Feeder(feed, store, 300, start_s) for feed in feeds]

    def fed_at(now_s):
        clock.monotonic = lambda: now_s
        for feed, rank in zip(feeds, ranks, strict=True):
            feed.reset_mock()
            rank.tick()
        return [feed.called for feed in feeds]

    assert fed_at(1) == [False, False]
    with ranks[0].working():
        assert fed_at(limit_s - 1) == [True, True]
        with ranks[0].working():
            assert fed_at(limit_s + 2) == [False, False]
    with ranks[0].working():
        assert fed_at(limit_s + 3) == [True, True]
    assert fed_at(limit_s + 4) == [False, False]


@pytest.mark.parametrize("paused", [False, True])
def test_the_loop_feeds_the_watchdog_only_in_a_pause(paused):
    scheduler = SimpleNamespace(pause_state=SimpleNamespace(paused=paused), feed_watchdog=Mock())
    sglang_plugin._each_iteration(scheduler, [])
    assert scheduler.feed_watchdog.called == paused
