"""Deltas reach weights in the layouts of GPU kernels. Run these with scripts/suites/engines, on a CPU.

Each engine sees an imitated GPU and chooses its kernels. Its own model classes, loaders and conversions run, without a
forward pass. The oracle is a fresh load of the same version: every tensor that a module or its kernels hold.
$LAYOUTS selects cases by a regex, and $LAYOUTS_WRITE rewrites their cells in the manual.
"""

import asyncio
import importlib
import json
import os
import re
from pathlib import Path

import pytest
from engines.layouts import remedies, table
from engines.layouts.cases import Case, defaults
from engines.layouts.checkpoints import write_versions
from real_engines.install import device, install, library_sources
from real_engines.launch import ROOT, engine_environment

from patchswarm.daemon.config.schema import Stream

SETUPS = ("layouts",)


def cases_of(engine):
    return importlib.import_module(f"engines.layouts.{engine}_cases")


def problem(case, result):
    """Return how a result differs from what its case must report, if it does."""
    own, remedy = cases_of(case.engine).expectations(case)
    if "refused" in own:
        return None if own["refused"] in result.get("refused", "") else f"not refused as expected: {result}"
    if "patched" not in result:
        return result.get("error") or result["refused"]
    expected = {"differing": [], "moved": [], "stale": [], "mismatched": [], "searches_each_delta": []}
    expected |= {"reads_whole_files": False, "reloaded": [0, 0], "unchecked": 0, "keeps_tokens": bool(case.dispatcher)}
    expected |= own
    expected["reloaded"] = [pytest.approx(n, abs=0.01) if isinstance(n, float) else n for n in expected["reloaded"]]
    wrong = {key: result[key] for key in expected if result[key] != expected[key]}
    if case in defaults(case.engine) and case.gpu in ("h100", "b200") and result["patched"] < 0.99:
        wrong["patched"] = result["patched"]
    rescales = case.gpu == "b200" or (case.engine, case.gpu) == ("vllm", "h100")
    if rescales and result.get("rescaled_without_plugin") == []:
        wrong["rescaled_without_plugin"] = "nothing, so the case tests nothing"
    texts = result["warnings"] + result["causes"]
    parts = 2 * ((remedy,) if isinstance(remedy, str) else remedy or ())
    if len(texts) != len(parts) or not all(map(str.__contains__, texts, parts)):
        wrong["causes"] = texts
    return wrong


async def results_on(gpu, cases, plan, folder):
    """Run the cases of one GPU in a process of their own."""
    file, results = folder / f"{gpu}-plan.json", folder / f"{gpu}-results.json"
    own = {"gpu": gpu, "cases": [case for case in cases if case.gpu == gpu], "results": str(results)}
    file.write_text(json.dumps(plan | own))
    paths = {"PYTHONPATH": f"{ROOT / '.tooling'}:{Path(__file__).parent}", "XDG_CACHE_HOME": str(folder / "cache")}
    command = [install(plan["engine"]) / "bin/python", "-m", "layouts.update", file]
    process = await asyncio.create_subprocess_exec(*command, cwd=folder, env=engine_environment() | paths)
    try:
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
    return json.loads(results.read_text())


@pytest.mark.timeout(3600)
@pytest.mark.skipif(device() != "cpu", reason="on a GPU, the other tests run its layouts with a forward pass")
async def test_deltas_equal_fresh_loads(setup, head, tmp_path):
    engine = setup.split("-")[0]
    cases = [case for case in cases_of(engine).CASES if re.search(os.environ.get("LAYOUTS", ""), case.name)]
    if not cases:
        pytest.skip(f"$LAYOUTS matches no case of {engine}")
    plain = Case(engine, "bf16")
    for stream, case in {case.stream: case for case in (plain, *cases)}.items():
        folder = await asyncio.to_thread(write_versions, tmp_path / stream, case.family, case.format)
        head.config.stream[stream] = Stream(bands=1)  # relative deltas need one band
        for version, name in enumerate("123", 1):
            await head.publish(stream, folder / name)
            await head.node.service.lease(stream, version, 3600)
    plan = {"engine": engine, "socket": str(head.config.local.socket), "checkpoints": str(tmp_path)}
    plan |= {"plain": str(tmp_path / plain.stream / "1"), **library_sources()}
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(results_on(gpu, cases, plan, tmp_path)) for gpu in {case.gpu for case in cases}]
    results = {name: result for task in tasks for name, result in task.result().items()}
    failures = [f"{case.name}: {found}" for case in cases if (found := problem(case, results[case.name]))]
    failures += remedies.problems(cases_of(engine).CASES, results)
    assert not failures, "\n".join(failures)
    table.check(engine, results)
