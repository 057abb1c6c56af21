"""Real engines forget weights, and prefixes, that came from a damaged slot. Run them with scripts/test_engines."""

SETUPS = ("dense",)


async def test_an_engine_that_loaded_a_damaged_slot_is_reloaded_after_the_repair(rig, monkeypatch):
    await rig.stack.aclose()
    await rig.head.publish("qwen", rig.checkpoints.final)
    slots = rig.head.node.replicas["qwen"].slots
    # On a disk, the write below changes a timestamp. A memory error would not.
    monkeypatch.setattr(slots._directories, "audit", lambda _slot: False)
    names = [region.name for file in slots.current().layout.files for region in file.regions]
    with slots.hold(slots.current()) as files:
        files.resolve(names.index("model.norm.weight"), 0, 64)[1::2] ^= 0x80
    await rig.restart_gateway(update="full")
    await rig.until(lambda status: status.moves)
    await rig.restart_gateway()
    await rig.until(lambda status: status.ready)
    assert await rig.output(2, cache_salt="one session") != rig.fresh

    await rig.head.node.service.verify("qwen", repair=True)
    await rig.until(lambda status: status.moves)
    assert await rig.output(2, cache_salt="one session") == rig.fresh
    for checkpoint in (rig.checkpoints.middle, rig.checkpoints.final):
        report = await rig.update(checkpoint)
        assert (report.method, report.loads) == ("delta", 1), report
    assert await rig.output(4) == rig.fresh
