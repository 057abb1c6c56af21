"""What `serve` finds out about the releases in an engine's environment, and what it does about them."""

import sys

import pytest
from click.testing import CliRunner
from structlog.testing import capture_logs
from support.engines import stand_in_engine

from patchswarm.daemon.cli.app import main
from patchswarm.daemon.errors import BadInputError, Exit
from patchswarm.daemon.serve.engine_command import EngineCommand
from patchswarm.daemon.telemetry import logs


def installed(root, kind, release, plugin="0.4.0", *, routes="/weight_info /update_weight_version", arguments=()):
    """Return the command for an environment that has only the metadata and files that `serve` looks for."""
    files = {f"{kind}-1.dist-info/METADATA": f"Name: {kind}\nVersion: {release}\n"}
    files |= {f"{kind}/__init__.py": "raise SystemExit(1)", f"{kind}/entrypoints/routes.py": routes}
    if plugin:
        files["patchswarm-1.dist-info/METADATA"] = f"Name: patchswarm\nVersion: {plugin}\n"
        files["patchswarm-1.dist-info/entry_points.txt"] = "[vllm.general_plugins]\npatchswarm = a:b\n"
        files["patchswarm/protocol/codec/hashing/element_sum.py"] = ""
    if plugin >= "0.4":
        files["patchswarm/daemon/engines/release_range.py"] = ""
    files["bin/python3"] = f'#!/bin/sh\nPYTHONPATH={root} exec {sys.executable} -S "$@"\n'
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    (root / "bin/python3").chmod(0o755)
    return EngineCommand.of(kind, stand_in_engine.install(root), arguments, name="qwen", adapters=False)


@pytest.mark.parametrize(
    ("kind", "release", "plugin", "said"),
    [
        ("vllm", "0.33.0", "0.4.0", ""),
        ("vllm", "0.36.2rc1+cu130", "0.4.0", ""),
        ("vllm", "0.35.0", "0.2.0", ""),
        ("sglang", "1.10.0.post1", "0.4.0", ""),
        ("vllm", "0.32.9", "0.4.0", "vLLM 0.33 to 0.36, not 0.32.9, so every update will be a full reload"),
        ("vllm", "0.37.0", "0.4.0", "will try deltas"),
        ("vllm", "0.1.dev7+gabc", "0.4.0", "will try deltas"),
        ("sglang", "0.5.24.dev900+gabc", "0.4.0", "will try deltas"),
        ("vllm", "0.34.0", "0.2.0", "made for vLLM 0.35"),
        ("vllm", "0.36.0", "", "has no plugin"),
        ("sglang", "0.5.23", "0.4.0", "SGLang 1.0.1 or later, not 0.5.23"),
    ],
)
def test_a_host_counts_on_deltas_only_inside_the_range(tmp_path, kind, release, plugin, said):
    support = installed(tmp_path, kind, release, plugin).support()
    assert (support.release, support.plugin, support.deltas, support.updates) == (release, plugin, not said, True)
    assert said in support.notice
    assert bool(support.notice) == bool(said)


@pytest.mark.parametrize(("routes", "said"), [("", "no update can work"), ("/weight_info", "will be a full reload")])
def test_serve_says_what_will_work_before_it_joins(tmp_path, monkeypatch, routes, said):
    monkeypatch.setattr(logs, "configure", lambda *_: None)
    installed(tmp_path, "vllm", "0.24.0", routes=routes)
    line = ["serve", "--stream", "qwen", "--engine", "vllm", "--gateway-listen", "127.0.0.1:0"]
    with capture_logs() as events:
        result = CliRunner().invoke(main, [*line, "--engine-env", str(tmp_path), "--home", str(tmp_path / "home")])
    assert result.exit_code == (Exit.HOME if routes else Exit.BAD_INPUT)
    assert said in (str(events) if routes else result.output)


@pytest.mark.parametrize(("release", "added"), [("0.24.0", False), ("0.34.1", True), ("0.35.0", False)])
def test_vllm_gets_the_option_for_its_token_route_where_it_needs_one(tmp_path, release, added):
    assert ("--enable-scale-out" in installed(tmp_path, "vllm", release).allowing(60).arguments) == added


@pytest.mark.parametrize("option", ["--dcp-size=2", "--decode-context-parallel-size=2"])
def test_sglang_does_not_replicate_weights_for_decode_context_parallelism(tmp_path, option):
    assert (
        "--no-dcp-replicate-q-proj" in installed(tmp_path, "sglang", "1.0.1", arguments=[option]).allowing(60).arguments
    )
    with pytest.raises(BadInputError, match="--dcp-replicate-q-proj"):
        installed(tmp_path, "sglang", "1.0.1", arguments=[option, "--dcp-replicate-q-proj"])


@pytest.mark.parametrize(("value", "is_on"), [("On", True), ("yes", True), ("0", False), ("off", False)])
def test_aiter_is_on_for_the_values_that_turn_it_on_in_sglang(tmp_path, monkeypatch, value, is_on):
    monkeypatch.setenv("SGLANG_USE_AITER", value)
    assert ("--no-enable-dsa-fused-indexer" in installed(tmp_path, "sglang", "1.0.1").allowing(60).arguments) == is_on


@pytest.mark.extended
def test_sglangs_defaults_that_forbid_updates_are_off_unless_the_user_sets_them(tmp_path, monkeypatch):
    monkeypatch.setenv("SGLANG_USE_AITER", "1")
    monkeypatch.setenv("SGLANG_OPT_DEEPGEMM_HC_PRENORM", "1")
    command = installed(tmp_path, "sglang", "1.0.1", arguments=["--weight-cache-mode", "off"]).allowing(60)
    variables = command.environment()
    assert (variables["SGLANG_K3_SHARDED_MOE"], variables["SGLANG_OPT_DEEPGEMM_HC_PRENORM"]) == ("0", "1")
    assert command.arguments[-1] == "--no-enable-dsa-fused-indexer"
    assert installed(tmp_path, "sglang", "0.5.9").allowing(60).arguments[-2:] == ("--watchdog-timeout", "1800")
    with pytest.raises(BadInputError, match="--weight-cache-mode"):
        installed(tmp_path, "sglang", "1.0.1", arguments=["--weight-cache-mode", "client"])


@pytest.mark.parametrize(
    ("scheme", "chooses", "own", "mode"),
    [
        ('"format": "pack-quantized"', False, None, "layerwise"),
        ('"quant_algo": "NVFP4"', False, None, "layerwise"),
        ('"quant_algo": "NVFP4"', False, "auto", "auto"),
        ('"quant_algo": "NVFP4"', True, None, None),
        ('"quant_method": "fp8"', False, None, None),
    ],
)
def test_four_bits_reload_layerwise_if_no_plugin_chooses_kernels(tmp_path, monkeypatch, scheme, chooses, own, mode):
    command = installed(tmp_path, "vllm", "0.36.0")
    (tmp_path / "config.json").write_text(f'{{"quantization_config": {{{scheme}}}}}')
    monkeypatch.setenv("PATH", str(tmp_path))  # without nvidia-smi
    if chooses:
        (tmp_path / "patchswarm/daemon/engines/vllm/kernel_choice").mkdir(parents=True)
    if own:
        monkeypatch.setenv("VLLM_RELOAD_MODE", own)
    with capture_logs() as lines:
        assert command.loading(tmp_path).declaring({}).environment().get("VLLM_RELOAD_MODE") == mode
    assert len(lines) == (mode == "layerwise")


@pytest.mark.parametrize(
    ("capability", "own", "mode"),
    [
        ("9.0", [], "layerwise"),
        ("9.0", ["--moe-backend=marlin", "--linear-backend=marlin"], None),
        ("10.0", [], None),
        ("10.0", ["--moe-backend=humming"], "layerwise"),
    ],
)
def test_the_direct_reload_stays_where_humming_does_not_run(tmp_path, monkeypatch, capability, own, mode):
    command = installed(tmp_path, "vllm", "0.36.0", arguments=own)
    (tmp_path / "hf_quant_config.json").write_text('{"quant_algo": "NVFP4"}')
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho {capability}\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert command.loading(tmp_path).environment().get("VLLM_RELOAD_MODE") == mode


@pytest.mark.parametrize(
    ("block", "own", "added"),
    [("null", [], True), ("[128, 128]", [], False), ("null", ["--moe-a2a=deepep"], False), ("not JSON", [], False)],
)
def test_sglang_gets_triton_for_fp8_experts_without_input_scales(tmp_path, block, own, added):
    scheme = f'"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": {block}'
    (tmp_path / "config.json").write_text(f'{{"num_experts": 4, "quantization_config": {{{scheme}}}}}')
    command = installed(tmp_path, "sglang", "1.0.1", arguments=own)
    assert command.loading(tmp_path).arguments == ("--moe-runner-backend", "triton") * added + command.arguments


@pytest.mark.parametrize(
    ("release", "architectures", "own", "added"),
    [
        ("0.35.0", '["Glm5NextForConditionalGeneration"]', [], True),
        ("0.36.0", '["Glm5NextForCausalLM"]', ["--tensor-parallel-size", "4"], True),
        ("0.36.0", '["Glm5NextForCausalLM"]', ["--additional_config.policy={}"], False),
        ("0.36.0", '["Glm5NextForCausalLM"]', ["--additional-config", "{}"], False),
        ("0.34.0", '["Glm5NextForCausalLM"]', [], False),
        ("0.36.0", '["KimiK3ForConditionalGeneration"]', [], False),
        ("0.36.0", "null", [], False),
    ],
)
def test_only_glm_gets_vllms_stock_decode(tmp_path, release, architectures, own, added):
    (tmp_path / "config.json").write_text(f'{{"architectures": {architectures}}}')
    command = installed(tmp_path, "vllm", release, arguments=own)
    stock = "--additional-config", '{"decode_backend": "stock"}'
    assert command.loading(tmp_path).arguments == stock * added + command.arguments


@pytest.mark.parametrize(
    ("release", "config", "own", "value"),
    [
        ("1.0.2", '{"text_config": {"num_experts": 4}}', None, "0"),
        ("1.0.2", '{"num_experts": 4}', "1", "1"),
        ("1.0.2", '{"hidden_size": 4}', None, None),
        ("1.0.2", "[]", None, None),
        ("1.0.1", '{"num_experts": 4}', None, None),
    ],
)
def test_only_experts_lose_flashinfers_deterministic_kernels(tmp_path, monkeypatch, release, config, own, value):
    variable = "SGLANG_ENABLE_DETERMINISTIC_FLASHINFER_BI_KERNELS"
    if own:
        monkeypatch.setenv(variable, own)
    (tmp_path / "config.json").write_text(config)
    assert installed(tmp_path, "sglang", release).loading(tmp_path).environment().get(variable) == value
