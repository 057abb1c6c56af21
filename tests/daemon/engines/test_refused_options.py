"""Options that keep weights where no update reaches, in the engines' configs and on `serve`'s command line."""

import json
import shlex
from dataclasses import make_dataclass

import pytest

from patchswarm.daemon.engines.refused_options import refused_option, vllm_options
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.serve.engine_command import EngineCommand


def as_objects(config):
    if not isinstance(config, dict):
        return config
    return make_dataclass("Config", config)(*map(as_objects, config.values()))


def offload(backend="auto", group=0, gigabytes=0):
    parts = {"prefetch": {"offload_group_size": group}, "uva": {"cpu_offload_gb": gigabytes}}
    return {"offload_config": {"offload_backend": backend, **parts}}


@pytest.mark.parametrize("form", [dict, as_objects])
@pytest.mark.parametrize(
    ("config", "option"),
    [
        (offload(group=4), "offload-group-size"),
        (offload("prefetch", group=1, gigabytes=8), "offload-group-size"),
        (offload("uva", group=4, gigabytes=8), ""),
        (offload(gigabytes=8), ""),
        ({"engram_config": {"cpu_offload": True, "disk_offload": False, "peer_group_size": 0}}, ""),
        ({"engram_config": {"disk_offload": True}}, "engram-config.disk_offload"),
        ({"engram_config": {"peer_group_size": 16}}, "engram-config.peer_group_size"),
        ({"load_config": {"load_format": "ipc_cache"}}, "load-format"),
        ({"load_config": {"load_format": "fastsafetensors"}, "engram_config": None}, ""),
        ({"parallel_config": {"enable_eplb": True}, "additional_config": {"enable_eplb": False}}, "enable-eplb"),
        ({"model_config": {"hf_config": {"disk_offload": True}}}, ""),
    ],
)
def test_every_part_of_vllms_config_is_searched(form, config, option):
    assert refused_option(vllm_options(form(config)).get) == option


@pytest.mark.parametrize(
    ("settings", "option"),
    [
        ({"offload_group_size": -1, "offload_mode": "cpu", "dwdp_size": 1, "dense_dwdp_size": None}, ""),
        ({"cpu_offload_gb": 10, "ple_offload_embedding": True, "weight_cache_mode": "off"}, ""),
        ({"offload_group_size": 1, "offload_mode": "cpu"}, "offload-group-size"),
        ({"dwdp_size": 2}, "dwdp-size"),
        ({"shared_experts_dwdp_size": 2}, "shared-experts-dwdp-size"),
        ({"enable_hi_engram": True}, "enable-hi-engram"),
        ({"load_format": "expert_pack"}, "load-format"),
    ],
)
def test_sglangs_defaults_are_not_taken_for_a_choice(settings, option):
    assert refused_option(settings.get) == option


@pytest.fixture
def serve(tmp_path):
    """Return why `serve` refuses these arguments, or a --config file with this text."""
    (program := tmp_path / "bin/vllm").parent.mkdir()
    program.touch(0o755)

    def refusal(line="", *, text=None):
        if text is not None:
            (tmp_path / "engine.yaml").write_text(text)
            line = f"--config {tmp_path}/engine.yaml"
        try:
            EngineCommand.of("vllm", tmp_path, shlex.split(line), name="policy", adapters=False)
        except BadInputError as error:
            return error.args[0].split()[3]
        return ""

    return refusal


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("--offload-group-size 4", "--offload-group-size"),
        ("--offload_group_size=4 --offload-mode shm_cpu", "--offload-group-size"),
        ("--offload-gr 4", "--offload-group-size"),
        ("--offload-group-size 0 --dwdp-size 1", ""),
        ("--offload-group-size -1 --offload-mode cpu", ""),
        ("--offload-group-size 4 --offload-backend uva", ""),
        ("--cpu-offload-gb 8 --kv-offloading-size 8 -dp 2 -dcp 2 --no-enable-eplb", ""),
        ("--engram-config.disk_offload true", "--engram-config.disk_offload"),
        ("--engram_config.peer_group_size=8", "--engram-config.peer_group_size"),
        ("--engram-config.disk_offload=false", ""),
        ("""--engram '{"use_thp": true, "disk_offload":true}'""", "--engram-config.disk_offload"),
        ("""--engram-config '{"disk_offload": false, "peer_group_size": 0}'""", ""),
        ("--load-format expert_pack", "--load-format"),
        ("--load-format safetensors", ""),
    ],
)
def test_serve_finds_an_option_in_every_spelling(serve, line, option):
    assert serve(line) == option


@pytest.mark.parametrize(
    ("text", "option"),
    [
        ("offload_group_size: 4  # of 48\n", "--offload-group-size"),
        ("  offload-group-size:\n    4\n", "--offload-group-size"),
        ("# offload-group-size: 4\ncpu-offload-gb: 8\n", ""),
        ("offload-group-size: -1\n", ""),
        ("engram-config:\n  use_thp: true\n  disk_offload: yes\n", "--engram-config.disk_offload"),
        ("engram-config:\n  disk_offload: false\n", ""),
        ("engram-config: {peer_group_size: 8}\n", "--engram-config.peer_group_size"),
        ("engram-config.peer_group_size: 8\n", "--engram-config.peer_group_size"),
        (json.dumps({"engram-config": json.dumps({"disk_offload": True})}), "--engram-config.disk_offload"),
    ],
)
def test_serve_finds_an_option_at_any_depth_of_a_config_file(serve, text, option):
    assert serve(text=text) == option
