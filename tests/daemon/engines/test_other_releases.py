"""The plugins leave an engine as it is if its release has other modules, attributes or signatures."""

import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from real_engines import interface

from patchswarm.daemon.engines import sglang_plugin, vllm_plugin
from patchswarm.daemon.engines.plugin_protocol import METHOD
from patchswarm.daemon.engines.vllm import releases
from patchswarm.daemon.gateway.drivers.sglang import SglangEngine


@pytest.mark.parametrize("is_first_rank", [True, False])
def test_mlas_warm_up_is_skipped_only_inside_an_update(monkeypatch, is_first_rank):
    mla = SimpleNamespace(tqdm=lambda items, **_: items, is_global_first_rank=lambda: is_first_rank)
    monkeypatch.setitem(sys.modules, releases._MLA, mla)

    def sizes(description="[Aiter Triton] Pre-compiling fp8 BMM kernel"):
        return list(mla.tqdm([1, 2], desc=description) if mla.is_global_first_rank() else [1, 2])

    with releases.without_warm_ups():
        assert (sizes(), sizes("Loading")) == ([], [1, 2])
    assert (sizes(), mla.is_global_first_rank()) == ([1, 2], is_first_rank)
    del mla.tqdm  # another release
    with releases.without_warm_ups():
        assert mla.is_global_first_rank() == is_first_rank


def sglang_hooks(monkeypatch, release):
    hooks = SimpleNamespace(HookRegistry=Mock(), HookType=SimpleNamespace(AROUND="around", BEFORE="before"))
    monkeypatch.setitem(sys.modules, "sglang", SimpleNamespace(__version__=release))
    monkeypatch.setitem(sys.modules, "sglang.srt.plugins.hook_registry", hooks)
    monkeypatch.setitem(sys.modules, "patchswarm.daemon.engines.sglang.reload", None)
    sglang_plugin.register()
    return [call.args for call in hooks.HookRegistry.register.call_args_list]


@pytest.mark.parametrize("arguments", [(), (SimpleNamespace(action=METHOD),), (1, 2, 3)])
@pytest.mark.parametrize(("release", "count"), [("0.5.23", 1), ("0.0.0.dev0", 11), ("2.0.0", 11)])
def test_every_sglang_hook_passes_a_call_on_that_it_does_not_understand(monkeypatch, release, count, arguments):
    hooks, owner = sglang_hooks(monkeypatch, release), object()
    assert len(hooks) == count
    for target, hook, kind in hooks:
        if kind == "before":
            assert hook(owner, *arguments, new=1) is None, target
        else:
            original = Mock()
            assert hook(original, owner, *arguments, new=1) is original.return_value, target
            original.assert_called_once_with(owner, *arguments, new=1)


def test_the_custom_loader_of_an_old_sglang_succeeds_only_if_all_ranks_confirm_it(monkeypatch):
    ((_, hook, _),) = sglang_hooks(monkeypatch, "0.5.23")
    call = Mock(return_value=(True, "")), Mock(custom_weight_loaders=()), [], sglang_plugin._LOADERS[0]
    assert hook(*call)[0] is False
    state = Mock()
    monkeypatch.setitem(sys.modules, "sglang.srt.distributed.parallel_state", state)
    for other in [(True, ""), (False, "rank 1 failed")]:
        state.get_tp_group().all_gather_object.return_value = [(True, ""), other]
        assert hook(*call) == other


async def test_the_gateway_sends_no_command_to_an_old_sglang():
    engine = SglangEngine("http://127.0.0.1:1", load_timeout_s=1)
    engine.optional_table, engine.call_plugin = AsyncMock(return_value={"version": "0.5.23"}), AsyncMock()
    assert await engine.probe_plugin() == "the plugin supports SGLang 1.0.1 or later, not 0.5.23"
    engine.call_plugin.assert_not_called()


@pytest.mark.parametrize(("release", "said"), [("0.24.0", "vLLM 0.33 to 0.36"), ("0.40.0", "does not support")])
async def test_vllms_own_calls_get_their_arguments_and_a_command_gets_an_error(monkeypatch, release, said):
    class Wrapper:
        worker = Mock(spec=["sleep", "discard", "wake_up"])

        def __getattr__(self, name):
            return getattr(self.worker, name)

        def reload_weights(self, path):
            return f"reloaded {path}"

    class Client:
        call_utility_all_async = AsyncMock(return_value=[[1], [2]])

        async def collective_rpc_async(self, method, *, new):
            return method, new

    for name, members in {
        "vllm": {"__version__": release},
        "vllm.v1.worker.worker_base": {"WorkerWrapperBase": Wrapper},
        "vllm.v1.engine.core_client": {"DPLBAsyncMPClient": Client},
        "vllm.distributed.weight_transfer.factory": {"WeightTransferEngineFactory": object},
        "patchswarm.daemon.engines.vllm.worker": {"VllmWorker": Mock(side_effect=TypeError)},
    }.items():
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(**members))
    vllm_plugin.register()
    wrapper = Wrapper()
    for name in ("sleep", "discard", "wake_up"):
        for arguments in [(), ("deep", 2), (7,)]:
            assert getattr(wrapper, name)(*arguments, new=1) is getattr(wrapper.worker, name).return_value
            getattr(wrapper.worker, name).assert_called_with(*arguments, new=1)
    assert wrapper.reload_weights("a") == "reloaded a"
    assert said in getattr(wrapper, METHOD)("{}")["error"]
    assert await Client().collective_rpc_async("other", new=1) == ("other", 1)
    assert await Client().collective_rpc_async(METHOD, 5, kwargs={"a": 1}) == [1, 2]
    Client.call_utility_all_async.assert_called_once_with("collective_rpc", METHOD, 5, (), {"a": 1})


@pytest.mark.parametrize(("package", "refused"), [("deepseek_v4.amd", True), ("deepseek_v4.nvidia", False)])
@pytest.mark.parametrize("is_old", [True, False])
def test_a_hook_that_vllm_does_not_repeat_rules_out_deltas_and_only_wrong_reloads(
    monkeypatch, package, refused, is_old
):
    monkeypatch.setattr(releases, "_finalizer", lambda: None if is_old else Mock())
    members = {"__module__": f"vllm.models.{package}.model", "process_weights_after_loading": Mock(), "modules": list}
    model = type("Model", (), members)()
    assert (bool(releases.hook_problem(model)), bool(releases.model_refusal(model))) == (is_old, is_old and refused)
    with_vision = SimpleNamespace(language_model=model, process_weights_after_loading=Mock(), modules=list)
    assert bool(releases.model_refusal(with_vision)) == (is_old and refused)


def test_the_check_of_a_wheel_follows_imports_and_bases_and_finds_what_is_missing(tmp_path):
    (tmp_path / "vllm").mkdir()
    (tmp_path / "vllm/__init__.py").write_text("from .a import Child as Public\n")
    (tmp_path / "vllm/a.py").write_text("class Base:\n def f(self):\n  self.x = y = 1\nclass Child(Base[int]): ...\n")
    used = interface.used_names("from vllm import Public, gone\nPublic.x, Public.y, Public.f()", "vllm")
    assert {name: interface.defines(tmp_path, name) for name in used} == {
        **dict.fromkeys(["vllm.Public", "vllm.Public.x", "vllm.Public.f"], True),
        **dict.fromkeys(["vllm.gone", "vllm.Public.y"], False),
    }
