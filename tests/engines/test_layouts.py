"""Deltas reach weights in the layouts of GPU kernels. Run these with scripts/test_engines, on a CPU.

The engines' own model classes, loaders and conversions run in one process, without a forward pass. The oracle is a
fresh load of the same version: every tensor that a module or its kernels hold. $LAYOUTS selects cases by a regex.
"""

import asyncio
import json
import os
import re
from pathlib import Path

import pytest
from engines.layouts.cases import CASES
from engines.layouts.checkpoints import write_versions
from real_engines.install import device, flashinfer_sources, install
from real_engines.launch import ROOT, engine_environment

from patchswarm.daemon.config.schema import Stream

SETUPS = ("layouts",)


def expectations(case):
    """Return what the worker must report for a case, and a part of its only cause of reloads."""
    expected = {"differing": [], "moved": [], "stale": [], "mismatched": [], "searches_each_delta": []}
    expected |= {"reads_whole_files": False, "keeps_tokens": bool(case.dispatcher), "fnuz": case.gpu == "mi300"}
    expected["reload_keeps_tokens"] = bool(case.dispatcher) and case.engine == "sglang"  # vLLM builds a new dispatcher
    if case.format == "fp8_online":
        return expected | {"reloaded": [pytest.approx(0.93, abs=0.01)] * 2}, "quantizes these weights while it loads"
    if case.format == "fp8_tensor":
        return expected | {"reloaded": [pytest.approx(0.84, abs=0.01)] * 2}, "Publish block scales"
    if case.format == "nvfp4_headroom":  # in version 2, vLLM multiplies two layers' block scales by another factor
        return expected | {"reloaded": [pytest.approx(0.03, abs=0.01), 0], "unchecked": 0}, None
    if case.format == "fp8_mixed":  # the first layer's `kv_b_proj` is patched beside a reload
        return expected | {"reloaded": [pytest.approx(0.62, abs=0.01)] * 2}, "Publish power-of-two FP8 scales"
    if case.engine == "sglang" and case.format in {"nvfp4", "nvfp4_recomputed", "nvfp4_unshared"}:
        # Gate and up load their input scales over each other.
        return expected | {"reloaded": [0, 0], "unchecked": 16}, "keep them the same"
    if case.format == "nvfp4_unshared":  # vLLM takes another branch, so the experts of one layer are reloaded
        return expected | {"reloaded": [pytest.approx(0.34, abs=0.01)] * 2, "unchecked": 24}, "keep them the same"
    if case.format == "int4":  # the dense layers' `weight_shape`
        return expected | {"reloaded": [0, 0], "unchecked": 8, "scales_changed": True}, None
    if (case.engine, case.family, case.gpu) == ("sglang", "deepseek_v3", "mi300"):  # a full reload replaces these
        expected["moved"] = [f"model.layers.{layer}.self_attn.w_scale" for layer in (0, 1)]
    if case.requantizes:
        return expected | {"reloaded": [pytest.approx(0.87, abs=0.01)] * 2}, "Publish power-of-two FP8 scales"
    return expected | {"reloaded": [0, 0], "unchecked": 0, "scales_changed": "bf16" not in case.format}, None


@pytest.mark.timeout(3600)
@pytest.mark.skipif(device() != "cpu", reason="on a GPU, the other tests run its layouts with a forward pass")
async def test_deltas_equal_fresh_loads(setup, head, tmp_path):
    engine = setup.split("-")[0]
    cases = [case for case in CASES if case.engine == engine and re.search(os.environ.get("LAYOUTS", ""), case.name)]
    streams = {(case.family, case.format): f"{case.family}-{case.format}" for case in (CASES[0], *cases)}
    for (family, number_format), stream in streams.items():
        folder = await asyncio.to_thread(write_versions, tmp_path / stream, family, number_format)
        head.config.stream[stream] = Stream(bands=1)  # relative deltas need one band
        for version, name in enumerate("123", 1):
            await head.publish(stream, folder / name)
            await head.node.service.lease(stream, version, 3600)
    plan = {
        "engine": engine,
        "socket": str(head.config.local.socket),
        "plain": str(tmp_path / next(iter(streams.values())) / "1"),
        "flashinfer": list(map(str, flashinfer_sources())),
        "cases": [(case, streams[case.family, case.format]) for case in cases],
    }
    (tmp_path / "plan.json").write_text(json.dumps(plan))
    paths = {"PYTHONPATH": f"{ROOT / '.tooling'}:{Path(__file__).parent}", "XDG_CACHE_HOME": str(tmp_path / "cache")}
    command = [install(engine) / "bin/python", "-m", "layouts.update", tmp_path / "plan.json"]
    process = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, env=engine_environment() | paths)
    try:
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
    results, failures = json.loads((tmp_path / "results.json").read_text()), []
    for case in cases:
        result, (expected, remedy) = results[case.name], expectations(case)
        texts = result.get("warnings", []) + result.get("causes", [])
        warned = [remedy in text for text in texts] == [True, True] if remedy else not texts
        if {key: result.get(key) for key in expected} != expected or not warned:
            failures.append(f"{case.name}: {result.get('error') or result}")
    assert not failures, "\n".join(failures)
