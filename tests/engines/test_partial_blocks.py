"""vLLM serves and patches the 576-row FP8 projections that `fp8_block` writes beside a base like DeepSeek's."""

import os
from types import SimpleNamespace

import pytest
from engines.conftest import KEY, REAL, first_output
from real_engines.launch import RealEngine

from patchswarm.daemon.trainer.export.model_export import ModelExporter

SETUPS = ("blockfp8",)
PARTIAL = "model.layers.0.self_attn.kv_a_proj_with_mqa.weight"

pytestmark = pytest.mark.skipif(not REAL, reason="needs scripts/suites/engines")


@pytest.fixture
def started(setup, tmp_path):
    """An engine on `final`, which differs from `first` only in the rows of the partial block."""
    models, families = (pytest.importorskip(f"real_engines.{name}") for name in ("models", "families"))
    bf16 = families.write_family(tmp_path / "bf16", "deepseek_v3", first_k_dense_replace=2)
    exporter = ModelExporter(models.write_block_fp8(bf16, tmp_path / "base", "_proj"))
    weights, checkpoints = models.read_tensors(bf16), {}
    for name in ("first", "final"):
        weights[PARTIAL][512:] *= -3
        export = exporter.export(weights, fp8_block=128)
        tensors = {key: tensor.clone() for key, tensor in export.tensors()}
        assert (tensors[PARTIAL].shape[0], tensors[f"{PARTIAL}_scale_inv"].shape[0]) == (576, 5)
        checkpoints[name] = models.write_variant(bf16, tmp_path / name, tensors)
        (tmp_path / name / "config.json").write_bytes(export.side_files["config.json"])
    environment = {"XDG_CACHE_HOME": os.fspath(tmp_path / "cache")}
    with RealEngine("vllm", checkpoints["final"], tmp_path, key=KEY, environment=environment) as engine:
        yield engine, SimpleNamespace(**checkpoints), first_output(engine, setup)


async def test_a_delta_in_the_partial_block_equals_a_fresh_engine(rig):
    assert await rig.output(1) != rig.fresh
    report = await rig.update(rig.checkpoints.final)
    assert report.method == "delta", report
    assert await rig.output(2) == rig.fresh
    assert (await rig.ask("/patchswarm/verify", {})).json()["match"]
