"""A model that takes long to trace and calibrate keeps generating meanwhile."""

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import save, weights

from daemon.gateway import host
from patchswarm.daemon.engines import worker
from patchswarm.daemon.engines.placement.parameter_patcher import WeightMap
from patchswarm.daemon.engines.slices import breathe
from patchswarm.daemon.gateway.update import loader

pytestmark = pytest.mark.extended


@pytest.fixture
def calibrations(monkeypatch, vllm):
    """Make every slice as short as possible, and list whether the engine was paused when each calibration ended."""
    paused, calibrate = [], WeightMap.calibrate

    def slow(*args, **options):
        breathe()
        failed = calibrate(*args, **options)
        paused.append(vllm.paused)
        return failed

    monkeypatch.setattr(WeightMap, "calibrate", slow)
    monkeypatch.setattr(worker, "SLICE_S", 0)
    monkeypatch.setattr(loader, "_GENERATE_S", 0)
    return paused


async def test_calibration_continues_after_the_engine_has_resumed(serve, step, calibrations):
    async with serve() as gateway:
        reports = [await step(gateway, version) for version in (1, 2)]
        await gateway.until(lambda _: len(calibrations) == 4)
    assert [(each.method, each.checked) for each in reports] == [("full", False), ("delta", True)]
    assert calibrations == [False] * 4


async def test_after_a_late_failure_the_engine_stays_paused_for_the_next_calibration(
    serve, head, root, vllm, calibrations, monkeypatch
):
    slow, answers = WeightMap.calibrate, iter([["q"]])
    monkeypatch.setattr(WeightMap, "calibrate", lambda *args, **options: slow(*args, **options) or next(answers, []))
    await head.publish(host.STREAM, save(root / "1", weights(1)))
    async with serve() as gateway:
        status = await gateway.until(lambda status: len(status.moves) == 2)
    assert [each.method for each in status.moves] == ["full", "full"]
    assert (calibrations[0], calibrations[-2:]) == (False, [True, True])


@pytest.mark.parametrize("finder", ["calibration", "rank"])
async def test_prefixes_of_weights_that_were_found_wrong_are_flushed_before_the_reload(
    serve, head, root, vllm, calibrations, monkeypatch, finder
):
    """They are cached under the version that is loaded again, and the flush after a load may be refused."""
    slow, answers = WeightMap.calibrate, iter([["q"]] if finder == "calibration" else [])
    monkeypatch.setattr(WeightMap, "calibrate", lambda *args, **options: slow(*args, **options) or next(answers, []))
    await head.publish(host.STREAM, save(root / "1", weights(1)))
    async with serve() as gateway:
        if finder == "rank":
            await gateway.until(lambda status: status.layout is not None)
            vllm.workers[1].forget()
        await gateway.until(lambda status: len(status.moves) == 2)
    paths = [path for path, _ in vllm.calls if path in {"/pause", "/resume", "/reset_prefix_cache"}]
    assert paths[-5:-2] == ["/resume", "/reset_prefix_cache", "/pause"]
