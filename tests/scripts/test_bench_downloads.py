"""The benchmarks that need vLLM, ARC or a downloaded model run at a tiny size: scripts/suites/benchmarks."""

import os
import subprocess
from pathlib import Path

import pytest
from benchmarks.models.catalog import MODELS, Model
from real_engines.launch import quick_start
from support.running import tiny_runs
from workloads import codec_data

pytestmark = [
    pytest.mark.skipif(not os.environ.get("PATCHSWARM_TEST_BENCHMARKS"), reason="run by scripts/suites/benchmarks"),
    pytest.mark.timeout(1200),  # the first run installs the engine and the frameworks
]

BENCH = Path(__file__).parents[2] / "scripts/bench"


@pytest.fixture(autouse=True)
def _quick_engines(monkeypatch):
    for name, value in quick_start().items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "figures.json"


@pytest.fixture
def tiny_model(tmp_path):
    from real_engines.models import write_model

    return write_model(tmp_path / "model")


def script(name, arguments, file):
    done = subprocess.run(
        [BENCH, name, *arguments.split(), "--json", file], stdout=subprocess.PIPE, text=True, check=False
    )
    return tiny_runs.checked(done.returncode, done.stdout, file)


def test_engine_pause(tiny_model, file):
    (found,) = script("pause", f"--steps 1 --model {tiny_model}", file)["steps"]
    assert found["changed_percent"] > 0


def test_end_to_end_beside_sparse_disk(file):
    found = script("end_to_end", "--only dense --size 1MiB --rounds 1", file)["figures"]
    assert 0 < found["dense, patchswarm: patch, MB"] < found["dense, sparse_disk: patch, MB"]


def test_the_script_of_the_sharded_benchmark_starts():
    if subprocess.run(["unshare", "--map-root-user", "--net", "true"], check=False).returncode:
        pytest.skip("network namespaces are not allowed here")
    assert "--trainers" in subprocess.check_output([BENCH, "sharded", "--help"], text=True)


def test_codec_on_training_steps(monkeypatch, file):
    steps = codec_data.last_transition(1e-5, 1)
    first_layer = [{name: each for name, each in weights.items() if ".layer.0." in name} for weights in steps]
    monkeypatch.setattr(codec_data, "last_transition", lambda *_: first_layer)
    found = tiny_runs.run("benchmarks.codec", "--quick --only real", file)["MiniLM lr 1e-05 BF16"]
    assert 0 < found["bands 4"]["bytes"] < found["total"]


def test_codec_beside_arc(tiny_model, monkeypatch, file):
    monkeypatch.setattr("benchmarks.codec_arc.MODEL", str(tiny_model))
    monkeypatch.setattr("benchmarks.codec_arc.WARM_UP_STEPS", 1)
    report = tiny_runs.run("benchmarks.codec", "--quick --only arc", file)
    found = report["SmolLM2 step-2"]
    assert found.keys() > {"fp8", "mxfp8", "nvfp4", "nvfp4_recomputed", "mxfp4", "int4"}
    assert found["nvfp4"]["patchswarm"]["rescaled share"] == 0
    assert 0 < report["recomputed global scales"]["chance"] < 0.01
    assert list(found["BF16"]) == ["patchswarm", "four bands", "arc_v2", "arc_v3", "xor_zstd"]


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_an_expert_parallel_rank_reloads_no_experts(engine, monkeypatch, file):
    narrow = {"hidden_size": 256, "vocab_size": 1024, "intermediate_size": 512, "n_routed_experts": 16}
    monkeypatch.setitem(MODELS, "glm-5", Model(MODELS["glm-5"].settings | narrow | {"moe_intermediate_size": 256}, 2))
    monkeypatch.setattr("benchmarks.models.command.isolate", lambda: None)  # its process group opens no socket
    found = tiny_runs.run("benchmarks.models.command", f"--models glm-5 --only {engine} --layers 3", file)
    indexer = [f"model.layers.self_attn.indexer.wk.{name}" for name in ("weight", "weight_scale_inv")]
    assert found["models"]["glm-5"][engine]["reloaded"] == {"vllm": indexer, "sglang": []}[engine]
