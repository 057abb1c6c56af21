"""Real engines follow a host that rebuilds on demand. Run scripts/suites/engines; --short runs the dense case.

The last step leads to the checkpoint that the engine started on, so its first output is that of a fresh engine.
"""

import json

from engines.conftest import slot_files
from real_engines import models
from safetensors.torch import load_file, save_file

SETUPS = ("dense", "moe", "fp8")
STEPS = 20


def split(folder, count):
    """Spread a checkpoint's tensors over `count` files, beside a log whose size depends on that."""
    tensors = {}
    for file in sorted(folder.glob("*.safetensors")):
        tensors |= load_file(file)
        file.unlink()
    places = {name: f"model-{at % count}.safetensors" for at, name in enumerate(tensors)}
    for file in set(places.values()):
        save_file({name: tensors[name] for name in tensors if places[name] == file}, folder / file, {"format": "pt"})
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": places}))
    (folder / "metrics.json").write_text(json.dumps([0.5] * count))


async def test_relative_deltas_equal_a_fresh_engine_write_no_file_and_a_flip_is_repaired(
    rig, on_demand, setup, tmp_path
):
    checkpoints, oldest = rig.checkpoints, await rig.output(2)
    steps = [models.write_step(checkpoints.final, tmp_path / f"step-{seed}", seed=seed) for seed in (4, 5, 6)]
    for count, step in enumerate(steps[:2], 2):
        split(step, count)
    for step in (*steps, checkpoints.first):  # each kind of delta is checked once
        assert (await rig.update(step)).method == "delta"
    before, version = slot_files(on_demand), rig.gateway.status.applied.version + STEPS
    assert before
    assert (older := await rig.output(version - STEPS)) != rig.fresh

    path = [steps[number % len(steps)] for number in range(STEPS - 1)]
    for step in (*path, checkpoints.final):
        report = await rig.update(step)
        assert (report.method, report.relative, report.loads, report.files_reason) == ("delta", True, 1, ""), report
    assert await rig.output(version) == rig.fresh
    assert await rig.matches()
    assert slot_files(on_demand) == before
    if setup.endswith("moe"):  # nothing is reloaded in the pause; its length is a benchmark's matter
        assert report.reason == "the engine has the plugin"
    print(f"{setup}: paused for {report.paused_s:.3f} s, and for {on_demand.reload.paused_s:.3f} s in a reload")

    async def hold(number):
        answer = (await rig.ask("/patchswarm/hold", {"version": number, "wait_s": 240})).json()
        move = rig.gateway.status.moves[-1]
        assert (answer["reached"], move.method, move.relative, move.files_reason) == (True, "delta", True, "")
        assert await rig.matches()
        return await rig.output(answer["serving"])

    assert await hold(version - STEPS) == older
    assert await hold(version - 1) not in (older, rig.fresh)
    assert await hold(2) == oldest, "older than the slot, and across other splits into files"
    assert await hold(None) == rig.fresh

    flip = {"vllm": ("/collective_rpc", {"method": "flip"}), "sglang": ("/weights_checker", {"action": "flip"})}
    assert (await rig.ask_engine(*flip[rig.engine.kind])).status == 200
    assert not await rig.matches()
    await rig.until(lambda status: status.ready and status.moves[-1].method == "full")
    assert "differs from the signed sums" in rig.gateway.status.moves[-1].files_reason
    assert await rig.output(version) == rig.fresh
    assert await rig.matches()
    assert (await rig.update(steps[0])).relative
